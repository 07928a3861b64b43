"""Overlapping rounds of minutes on home connections: slowdowns and recoveries waste no work."""

from collections.abc import Iterator
from contextlib import ExitStack
from itertools import pairwise

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scaled import EVEN_MODEL, merge_steps, scale_up
from lab.virtual.scenes import list_dropped, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events

PARAMETERS = 120e6
SAMPLES = 64
TOKENS_PER_S = 11
"""A trainer's samples then take 186 s, about as long as in `fineweb-124m` on RTX 4090s."""
NIGHT_S = 1500


class Community:
    """A run of equal trainers with the timeouts of a large preset, and a record of its rounds."""

    def __init__(self, world: World, stack: ExitStack) -> None:
        self.world = world
        self._stack = stack
        self.closed_s: dict[int, float] = {}
        """The time at which each round closed."""
        world.listeners.append(self._listen)

    def _listen(self, _machine: Machine, event: events.Event) -> None:
        if isinstance(event, events.RoundClosed):
            self.closed_s.setdefault(event.round, self.world.now_s)

    def start(
        self,
        peers: int,
        *,
        relayed: int = 0,
        parameters: float = PARAMETERS,
        chunk_mib: float = 3,
        steps: int = 4,
    ) -> list[Machine]:
        config = tiny_run(
            *EVEN_MODEL,
            "optimizer.bits=2",
            f"optimizer.local_steps={steps}",
            f"rounds.global_batch_size={SAMPLES * peers}",
            "rounds.max_batch_growth=1",
            "rounds.max_round_train_s=600",
            "rounds.warmup_s=600",
            "rounds.epoch_s=40000",
            "committee.audit_fraction=0",
        )
        scaled = self._stack.enter_context(scale_up(self.world, config, parameters, chunk_mib))
        machines = [scaled.add(tokens_per_s=TOKENS_PER_S, micro_batch=256) for _ in range(peers)]
        for machine in machines:
            machine.device.evaluation_share = 0.0
        for machine in machines[peers - relayed :]:
            machine.link.hub = machines[0].link
        self.world.start_run(config)
        return machines

    def list_durations_s(self) -> list[float]:
        """Return the duration of each round from the second on."""
        return [later - earlier for earlier, later in pairwise(self.closed_s.values())]

    def list_missed(self, first_round: int = 0) -> list[Machine]:
        """Return the trainer of each update that is missing from this round on."""
        by_id = {machine.id: machine for machine in self.world.machines}
        rounds = (closed for closed in self.world.rounds.values() if closed.round >= first_round)
        return [by_id[peer] for closed in rounds for peer in closed.missed]


@pytest.fixture
def run(world: World) -> Iterator[Community]:
    with ExitStack() as stack, merge_steps():
        yield Community(world, stack)


@pytest.mark.ci_cases("50")
@pytest.mark.parametrize("after_s", [10, 50, 110, 150, 175])
def test_game_on_one_gpu_loses_no_update_and_delays_no_round(run: Community, after_s: int) -> None:
    """The exchange varies by more than 5%, so this compares the times of the updates."""
    first, *_, gamer = run.start(8, parameters=PARAMETERS / 2, steps=32)
    world = run.world
    trained_s: dict[tuple[Machine, int], float] = {}

    def listen(machine: Machine, event: events.Event) -> None:
        if isinstance(event, events.Trained):
            trained_s[machine, event.round] = world.now_s

    world.listeners.append(listen)
    world.until_round(3)
    usual_s = run.list_durations_s()[-1]
    world.wait(after_s)
    gamer.device.slowdown = 3
    world.pass_rounds(5)
    assert not run.list_missed()
    for index in range(4, world.last_round + 1):
        assert trained_s[gamer, index] - trained_s[first, index] <= 0.05 * usual_s


def test_slowdown_of_all_gpus_loses_no_update(run: Community) -> None:
    machines = run.start(3, parameters=PARAMETERS / 10)
    run.world.until_round(0)
    for machine in machines:
        machine.device.slowdown = 1.7
    run.world.pass_rounds(3)
    assert not run.list_missed()


def test_sleeper_abandons_the_round_that_has_closed_and_counts_in_the_next(run: Community) -> None:
    *_, sleeper = run.start(3, parameters=PARAMETERS / 10)
    world = run.world
    world.wait(220)  # so late that it is not yet absent when the next round opens
    sleeper.close_lid()
    world.until_round(0)
    world.wait(10)  # so it finishes after the others, and the round does not expect it
    sleeper.open_lid()
    world.until_round(1)
    assert not sleeper.seen(events.Trained, round=0)
    assert sleeper.id in world.rounds[1].trainers


def test_absent_sleeper_gets_no_samples_and_no_advice_about_that(run: Community) -> None:
    *_, sleeper = run.start(3, parameters=PARAMETERS / 10)
    world = run.world
    world.wait(100)
    sleeper.close_lid()
    world.until_round(0)
    sleeper.open_lid()
    world.until_round(2)
    assert not world.rounds[1].missed
    assert sleeper.id in world.rounds[2].trainers
    assert not sleeper.seen(events.Idle)


def test_nobody_waits_for_a_trainer_whose_early_steps_were_lost_with_its_update(
    run: Community,
) -> None:
    *_, unlucky = run.start(5)
    world = run.world
    world.until(lambda: unlucky.seen(events.Trained, round=4))
    world.partition(unlucky)
    world.until_round(4)
    world.partition()
    world.until_round(6)
    # The rounds differ in size, so their times per token are compared.
    tokens = [later.tokens - earlier.tokens for earlier, later in pairwise(world.rounds.values())]
    paces = [each_s / count for each_s, count in zip(run.list_durations_s(), tokens, strict=True)]
    assert max(paces[4:]) <= 1.25 * paces[2]
    assert run.list_missed() == [unlucky]
    assert not list_dropped(world)


def test_one_trainers_miss_does_not_cut_off_the_next_upload_of_another(run: Community) -> None:
    *_, straggler, late = run.start(4, parameters=PARAMETERS / 10)
    world = run.world

    def drop_chunks(method: str, data: bytes) -> bytes | None:
        return None if method == "Fetch" else data

    world.until_round(1)
    usual_s = run.list_durations_s()[-1]
    straggler.link.tamper = drop_chunks
    world.until_round(2)
    straggler.link.tamper = None
    late.link.tamper = drop_chunks
    world.wait(1.6 * usual_s)  # witnesses wait for two rounds
    late.link.tamper = None
    world.until_round(3)
    assert run.list_missed() == [straggler]


@pytest.mark.nightly
def test_two_returners_downloads_cost_the_members_no_update(run: Community) -> None:
    """Each returner fetches many updates at once, and even their yielded chunks fill the links."""
    machines = run.start(6)
    stayers, returners = machines[:4], machines[4:]
    world = run.world
    for machine in machines:
        machine.device.tokens_per_s = 3 * TOKENS_PER_S
    for machine in returners:
        world.pass_rounds(2)
        machine.close_lid()
    world.pass_rounds(7)
    for machine in returners:
        machine.open_lid()
    world.pass_rounds(3)
    assert set(run.list_missed()).isdisjoint(stayers)


@pytest.mark.nightly
def test_four_suspensions_within_five_minutes_lose_one_update_at_most(run: Community) -> None:
    """They halt the run. An update counts as lost if its trainer was awake for all of its round."""
    sleepers = run.start(8)[1::2]
    world = run.world
    world.until_round(1)
    bedtime_s = world.now_s + world.rng.uniform(0, 200)
    asleep_s = {machine: bedtime_s + world.rng.uniform(0, 300) for machine in sleepers}
    sleepers.sort(key=asleep_s.__getitem__)
    for machine in sleepers:
        world.wait(asleep_s[machine] - world.now_s)
        machine.close_lid()
    dropped_asleep = set()
    for machine in sleepers:
        world.wait(asleep_s[machine] + NIGHT_S - world.now_s)
        if machine in list_dropped(world):
            dropped_asleep.add(machine)
        machine.open_lid()
    world.pass_rounds(4)

    def was_awake(machine: Machine, index: int) -> bool:
        if machine not in asleep_s or run.closed_s[index] < asleep_s[machine]:
            return True
        return run.closed_s[index - 1] > asleep_s[machine] + NIGHT_S

    assert max(run.list_durations_s()) > NIGHT_S / 2, "the run has halted"
    lost = [
        (m, i)
        for i, closed in world.rounds.items()
        for m in world.machines
        if m.id in closed.missed and was_awake(m, i)
    ]
    assert len(lost) <= 1
    assert set(list_dropped(world)) == dropped_asleep
    assert world.rounds[world.last_round].accepted == 8


def test_first_round_with_three_relayed_peers_loses_no_update(run: Community) -> None:
    """No peer has stated yet that it is relayed, so all of them reduce, through one uplink."""
    run.start(8, relayed=3, chunk_mib=1)
    run.world.until_round(0)
    assert not run.list_missed()


@pytest.mark.nightly
@pytest.mark.parametrize("after_s", [20, 230, 320], ids=["training", "uploading", "reducing"])
def test_reboot_of_the_hub_loses_only_its_own_unfinished_update(
    run: Community, after_s: int
) -> None:
    hub, *_ = run.start(8, relayed=3, chunk_mib=1)
    world = run.world
    world.until_round(0)
    world.wait(after_s)
    was_training = not hub.seen(events.Trained, round=1)
    hub.kill()
    world.wait(180)
    hub.start()
    world.until_round(3)
    assert set(run.list_missed()) <= ({hub} if was_training else set())
    assert not list_dropped(world)
    assert not any(closed.void_shards for closed in world.rounds.values())
