"""The rollouts per second of one and of seven students, on virtual peers with simulated compute.

A tiny run stands for a student of 1B parameters with LoRA and a teacher of 8B, with prompts of 128
and rollouts of 512 tokens. The times were estimated from their kernels, for an RTX 4090. Protocol,
shares and audits are the shipped ones. A shared server is a queue that serves one batch after
another; the traffic of its scores is left out.
"""

from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from lab.bench.figures import Result
from lab.virtual.machine import Machine
from lab.virtual.scaled import EVEN_MODEL, scale_up
from lab.virtual.scenes import ADAMW, tiny_run
from lab.virtual.world import World, open_world
from psyche_p2p.common import events
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.data.load import load_samples, pin_data
from psyche_p2p.data.tokens import READ_ONLY
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state

_SAMPLING_S = {8: 7.17, 16: 7.18, 32: 7.21, 64: 7.28, 128: 7.45, 256: 8.68}
"""By the number of rollouts that are sampled together."""
_SCORING_S = 0.096
_GRADIENT_S = 0.049
_CHECKING_S = _GRADIENT_S / 3
"""The forward pass in which an audit checks a rollout's tokens."""
_ADAPTER_PARAMETERS = 5.8e6
_PROMPTS = 64
"""For each student: what `run create` plans for these times."""
_LENGTH = 8
_SAMPLES = 1 << 15
_FAST_MBIT = 1e5
_HOME_MBIT = 20.0
_ROUNDS = 32


@dataclass
class _Costs:
    """The simulated compute of a run's machines, and the queue at any server of theirs."""

    world: World
    has_server: bool
    server_free_s: float = 0.0

    def time_round(self, machine: Machine, rollouts: int) -> None:
        """Set a machine's speed to what it reaches in the round that it begins now."""
        now_s = self.world.now_s
        sampled_s = now_s + float(
            np.interp(rollouts, list(_SAMPLING_S), list(_SAMPLING_S.values()))
        )
        scored_s = sampled_s + rollouts * _SCORING_S
        if self.has_server:
            scored_s = self._queue(sampled_s, rollouts)
        rollout_s = (scored_s - now_s) / rollouts + _GRADIENT_S
        machine.device.tokens_per_s = _LENGTH / rollout_s
        machine.device.replay_factor = (_CHECKING_S + _SCORING_S + _GRADIENT_S) / rollout_s

    def on_event(self, _machine: Machine, event: events.Event) -> None:
        if isinstance(event, events.Audited):  # it has taken the server's time too
            self._queue(self.world.now_s, _PROMPTS)

    def _queue(self, asked_s: float, rollouts: int) -> float:
        self.server_free_s = max(self.server_free_s, asked_s) + rollouts * _SCORING_S
        return self.server_free_s


def play(students: int, *, has_server: bool, is_at_home: bool) -> Result:
    """Return the accepted rollouts per second, from round 0 to the end of any last audits.

    A run at home has audits, and uplinks of 20 Mbit/s.
    """
    with open_world(0) as world:
        config = _write_run(world.folder, students)
        if not is_at_home:
            config = with_changes(config, {"committee.audit_fraction": 0.0})
        costs = _Costs(world, has_server)
        world.listeners.append(costs.on_event)
        with scale_up(world, config, _ADAPTER_PARAMETERS) as scaled:
            for _ in range(students):
                machine = scaled.add(
                    tokens_per_s=_LENGTH
                    / (_SAMPLING_S[_PROMPTS] / _PROMPTS + _SCORING_S + _GRADIENT_S),
                    up_mbit=_HOME_MBIT if is_at_home else _FAST_MBIT,
                    down_mbit=5 * _HOME_MBIT if is_at_home else _FAST_MBIT,
                    data_dir=world.folder,
                    teacher=str(world.folder / "teacher"),
                )
                machine.device.before_round = partial(costs.time_round, machine)
            world.start_run(config)
            founder = world.machines[0]
            world.until(lambda: founder.seen(events.PhaseEntered, phase="FINISHED"))
        rollouts = world.rounds[world.last_round].tokens / _LENGTH
        seconds = _find_phase_s(world, "FINISHED") - _find_phase_s(world, "TRAIN")
        audits = sum(len(machine.seen(events.Audited)) for machine in world.machines)
        return {"rollouts_per_s": rollouts / seconds, "audits": audits}


def _find_phase_s(world: World, phase: str) -> float:
    """Return the time at which the first machine entered a phase."""
    entered = (
        (at_s, event) for at_s, _, event in world.trace if isinstance(event, events.PhaseEntered)
    )
    return next(at_s for at_s, event in entered if event.phase == phase)


def _write_run(folder: Path, students: int) -> RunConfig:
    """Write a teacher and prompts of random tokens, and return the run."""
    changes = {
        "run.total_tokens": _ROUNDS * students * _PROMPTS * _LENGTH,
        "objective.name": "opd",
        "objective.num_generations": 1,
        "objective.max_completion_length": 2,
        "data.provider": "tokens",
        "data.files": ["prompts.bin"],
        "data.token_bytes": 4,
        "data.sequence_length": _LENGTH,
        "rounds.global_batch_size": students * _PROMPTS,
        "rounds.max_round_train_s": 300.0,
        "rounds.epoch_s": 3600.0,
        "checkpoint.every_rounds": 0,
    }
    config = with_changes(tiny_run(*ADAMW, *EVEN_MODEL), changes)
    tokens_bt = np.random.default_rng(0).integers(config.model.vocab_size, size=(_SAMPLES, _LENGTH))
    tokens_bt[:, : _LENGTH // 2] += READ_ONLY  # the prompt
    tokens_bt.astype("<u4").tofile(folder / "prompts.bin")
    write_checkpoint(folder / "teacher", config.model, initial_state(config.model, 1))
    return pin_data(config, load_samples(config, folder))
