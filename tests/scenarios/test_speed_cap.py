"""A stated speed counts only as far as others can audit it, and the end waits for real work."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.scenes import tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events

_BATCH = 28
_SAMPLE_TOKENS = 32
_TOKENS_PER_S = 40
"""One machine would need 22 s for a round, whose deadline is 6 s.

Those are a hundredth of the times of `fineweb-124m` on RTX 4090s.
"""


def start_at_speeds(
    world: World, speeds: Sequence[int], rounds: int, *changes: str
) -> list[Machine]:
    """Start a run of trainers with these relative speeds, whose last one can attack."""
    machines = [world.add() for _ in speeds]
    for machine, speed in zip(machines, speeds, strict=True):
        machine.device.tokens_per_s = speed * _TOKENS_PER_S
        machine.device.evaluation_share = 0.01
    machines[-1].turn_byzantine()
    budget = f"run.total_tokens={rounds * _BATCH * _SAMPLE_TOKENS}"
    size = f"rounds.global_batch_size={_BATCH}"
    deadline = ("rounds.max_round_train_s=6", "distillation.targets_wait_s=3")
    world.start_run(tiny_run(budget, size, *deadline, *changes))
    return machines


def lie_until_end(world: World, founder: Machine, liar: Machine, first_round: int) -> list[int]:
    """Attack from a round on. Return the forged rounds that stay in the founder's result."""
    world.until_round(first_round - 2)
    forged = []

    def note(machine: Machine, event: events.Event) -> None:
        if machine is liar and isinstance(event, events.Trained) and event.round >= first_round:
            forged.append(event.round)

    world.until(lambda: liar.seen(events.Trained, round=first_round - 1))
    world.listeners.append(note)
    liar.attack(Attack.FALSE_SPEED)

    def has_ended() -> bool:
        if liar.process is not None and liar.process.done():
            liar.process.exception()  # it exits once it is ejected
            liar.kill()
        return bool(founder.seen(events.Finished))

    world.until(has_ended, 3000)
    accepted = [index for index in forged if liar.id in world.rounds[index].trainers]
    assert accepted, "the attack has had no effect"
    rewinds = founder.seen(events.Rewound)
    return [i for i in accepted if not any(r.to_round <= i < r.round for r in rewinds)]


@pytest.mark.ci_cases("late")
@pytest.mark.parametrize("first_round", [2, 5], ids=["early", "late"])
def test_liar_among_seven_equal_trainers_is_ejected_and_undone(
    world: World, first_round: int
) -> None:
    founder, *_, liar = start_at_speeds(world, [1] * 7, 8)
    assert lie_until_end(world, founder, liar, first_round) == []
    assert founder.seen(events.MemberChanged, peer=liar.id, what="ejected")
