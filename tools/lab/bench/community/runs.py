"""The runs that `tools/bench community` compares."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import click
import torch

from lab.bench.community import scene
from lab.bench.community.scene import Act, Volunteer
from lab.bench.figures import Result
from lab.dense import RIVAL_MUON
from lab.simulate_training import Setting, Simulation, train_dense
from lab.virtual.machine import Machine
from lab.virtual.scaled import Scaled, scale_up
from lab.virtual.world import World, open_world
from psyche_p2p.common import events
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.sizes import find_max_growth
from psyche_p2p.data.load import load_samples

_HELDOUT_SAMPLES = 2048
_STALL_S = 1500.0
_ACT_WITHIN_S = 15.0


class CommunityRun:
    """A run of volunteers in a world, which fails at a second root or a false accusation."""

    def __init__(self, world: World, config: RunConfig, folder: Path) -> None:
        self.world = world
        self.machines: list[Machine] = []
        self.progress: list[tuple[float, int]] = []
        """The time and the run's tokens, when training began and as each round closed."""
        self._config = config
        self._folder = folder
        self._acts: list[tuple[float, Act, Machine]] = []

    @property
    def organizer(self) -> Machine:
        return self.machines[0]

    @property
    def tokens(self) -> int:
        return self.progress[-1][1]

    @property
    def seconds(self) -> float:
        """The time from the opening of the first round to the close of the latest."""
        return self.progress[-1][0] - self.progress[0][0]

    @property
    def is_finished(self) -> bool:
        return bool(self.organizer.seen(events.Finished))

    def start(self, scaled: Scaled, volunteers: Sequence[Volunteer]) -> None:
        """Start all machines of the first round, and pass time until they train."""
        early = []
        for volunteer in volunteers:
            machine = scaled.add(
                helper=volunteer.helper,
                tokens_per_s=volunteer.speed * scene.FASTEST_TOKENS_PER_S,
                up_mbit=volunteer.uplink_mbit,
                uplink_mbit=volunteer.uplink_mbit,
                data_dir=self._folder,
            )
            machine.device.step_s = scene.FASTEST_STEP_S / volunteer.speed
            machine.device.start_s = scene.START_S
            self.machines.append(machine)
            self._acts += [(share, act, machine) for share, act in volunteer.acts]
            if not volunteer.joins_mid_run:
                early.append(machine)
        self._acts.sort(key=lambda planned: planned[0])
        self.world.listeners.append(self._on_event)
        template = with_changes(self._config, {"members.init_min_members": len(early)})
        self.world.create_run(template, self.organizer)
        self.organizer.start()
        for machine in early[1:]:
            self.world.join(machine)
        self.world.until(lambda: self.progress, _STALL_S)

    def _play(self) -> None:
        """Play the churn until the run is finished."""
        while not self.is_finished:
            if self._acts and self.tokens >= self._acts[0][0] * self._config.run.total_tokens:
                _, act, machine = self._acts.pop(0)
                # Not just as a round opens, when a fault would cost the least work.
                self._pass_time(self.world.rng.uniform(0, _ACT_WITHIN_S))
                self._perform(act, machine)
            self._pass_time(1.0)
            if self.world.now_s > self.progress[-1][0] + _STALL_S:
                raise TimeoutError(f"no round has closed for {_STALL_S:g} s")

    def finish(self) -> Result:
        """Play the run until all peers have exited, and return its figures."""
        self._play()
        closing_s = self.world.now_s - self.progress[-1][0]
        remaining = [m for m in self.machines if m.is_running or m.seen(events.Finished)]
        for machine in remaining:
            if machine.is_running:
                self.world.until_exit(machine)
        final = self.organizer.seen(events.RootAgreed)[-1].roots
        held = [machine.seen(events.Applied)[-1].roots for machine in remaining]
        return {
            **self._count_work(),
            **self._count_audits(),
            "loss": self._measure_loss(),
            "closing_s": closing_s,
            "finishers": len(remaining),
            "other_roots": sum(roots != final for roots in held),
        }

    def _pass_time(self, seconds: float) -> None:
        """Wait, and switch off the machines whose peers exit."""
        end_s = self.world.now_s + seconds

        def list_exited() -> list[Machine]:
            return [m for m in self.machines if m.process is not None and m.process.done()]

        self.world.until(lambda: list_exited() or self.world.now_s >= end_s, seconds)
        for machine in list_exited():
            self.world.until_exit(machine)

    def _perform(self, act: Act, machine: Machine) -> None:
        self._tell(f"{machine} {act}")
        match act:
            case "joins":
                self.world.join(machine)
            case "crashes":
                machine.kill()
            case "restarts":
                machine.start()
            case "sleeps":
                machine.close_lid()
            case "wakes":
                machine.open_lid()
            case "leaves":
                machine.interrupt()

    def _on_event(self, machine: Machine, event: events.Event) -> None:
        if machine is not self.organizer:
            return
        match event:
            case events.PhaseEntered(phase="TRAIN") if not self.progress:
                self.progress.append((self.world.now_s, 0))
            case events.RoundClosed():
                self.progress.append((self.world.now_s, event.tokens))
                updates = f"{event.accepted} of {event.slots} updates in {event.shards} shards"
                self._tell(f"round {event.round}: {updates}, {event.tokens:,} tokens")

    def _tell(self, text: str) -> None:
        click.echo(f"{self.world.now_s:7.0f} s  {text}", err=True)

    def _count_work(self) -> Result:
        rounds = self.world.rounds.values()
        capacity = self.seconds * sum(machine.device.tokens_per_s for machine in self.machines)
        return {
            "seconds": self.seconds,
            "tokens": self.tokens,
            "utilization": self.tokens / capacity,
            "rounds": len(rounds),
            "sharded_rounds": sum(closed.shards > 1 for closed in rounds),
            "void_shards": sum(len(closed.void_shards) for closed in rounds),
            "updates": sum(closed.accepted for closed in rounds),
            "missed_updates": sum(len(closed.missed) for closed in rounds),
            "trainers": len({peer for closed in rounds for peer in closed.trainers}),
            "most_sent_gb": max(machine.link.sent_bytes for machine in self.machines) / 1e9,
        }

    def _count_audits(self) -> Result:
        verdicts = Counter(e.verdict for m in self.machines for e in m.seen(events.Audited))
        return {
            "audits_passed": verdicts["pass"],
            "audits_abstained": verdicts["abstain"],
            "audits_failed": verdicts["fail"] + verdicts["differ"],
            "ejected": len(self.organizer.seen(events.MemberChanged, what="ejected")),
        }

    def _measure_loss(self) -> float:
        arrays = self.organizer.replica.weights
        weights = {name: torch.from_numpy(array) for name, array in arrays.items()}
        samples = load_samples(self._config, self._folder)
        setting = Setting(self._config, samples, (1,), pretrained=weights)
        return setting.measure(setting.make_model(), _HELDOUT_SAMPLES)[0]


@contextmanager
def open_run(
    config: RunConfig, volunteers: Sequence[Volunteer], folder: Path
) -> Iterator[CommunityRun]:
    """Yield a run that has begun to train. Its peers' logs end up in `folder`."""
    with (
        open_world(config.run.seed) as world,
        scale_up(world, config, scene.SIMULATED_PARAMETERS) as scaled,
    ):
        run = CommunityRun(world, config, folder)
        try:
            run.start(scaled, volunteers)
            yield run
        finally:
            lines = (f"{machine} {line}\n" for machine in run.machines for line in machine.log)
            (folder / f"peers-{len(volunteers)}-{world.seed}.log").write_text("".join(lines))


def train_peers(config: RunConfig, volunteers: Sequence[Volunteer], folder: Path) -> Result:
    with open_run(config, volunteers, folder) as run:
        return run.finish()


def train_in_one_process(
    config: RunConfig, volunteers: Sequence[Volunteer], folder: Path
) -> Result:
    """Train in the largest rounds that the run allows, without a network, audits or churn.

    That takes under half of the CPU time, and suffices to compare learning rates.
    """
    growth = find_max_growth(rules_of(config))
    per_speed = growth * scene.BATCH_SIZE / sum(volunteer.speed for volunteer in volunteers)
    setting = Setting(
        with_changes(config, {"optimizer.local_steps": growth * scene.LOCAL_STEPS}),
        load_samples(config, folder),
        tuple(round(per_speed * volunteer.speed) for volunteer in volunteers),
        helper_percents=tuple(each.percent if each.helper else 0 for each in volunteers),
    )
    return {"loss": setting.measure(Simulation(setting).run(), _HELDOUT_SAMPLES)[0]}


def train_single(config: RunConfig, batch: int, folder: Path) -> Result:
    """Train on the fastest machine with dense Muon. Only its passes take time."""
    setting = Setting(config, load_samples(config, folder), (batch,))
    loss = setting.measure(train_dense(setting, RIVAL_MUON), _HELDOUT_SAMPLES)[0]
    return {"seconds": config.run.total_tokens / scene.FASTEST_TOKENS_PER_S, "loss": loss}
