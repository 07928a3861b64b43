"""A witness waits for a script that evaluates or saves, for as long as its machine answers."""

from __future__ import annotations

import pytest

from psyche_p2p.common.ids import Height
from psyche_p2p.member.effects import Effect
from psyche_p2p.member.inputs import CallFailed, HeightReported, UpdateTrained
from psyche_p2p.wire import Attestation
from tests.support.coordinator.closing import head
from tests.support.coordinator.scripted import make_script_config
from tests.support.coordinator.world import make_commitment
from tests.support.member.follower import Follower, in_training, published


class Pair:
    """A member that has made its update, and the other trainer, whose update is missing."""

    def __init__(self) -> None:
        config = make_script_config()
        self.world = in_training(config, {1: 0, 2: 0})
        opened = head(self.world)
        mine, other = opened.slots
        self.other = other.trainer
        self.member = Follower(self.world, config, mine.trainer)
        self.member.start()
        self.member.handle(UpdateTrained(make_commitment(self.world.state, opened, mine)))

    def wait_with_answers(self, seconds: int) -> list[Effect]:
        effects = []
        for _ in range(0, seconds, 2):
            self.member.handle(HeightReported(self.other, Height(self.world.state.height + 1)))
            effects += self.member.wait(2000)
        return effects


def test_round_is_not_attested_until_the_missing_machine_falls_silent() -> None:
    pair = Pair()
    assert published(Attestation, pair.wait_with_answers(120)) == []
    assert published(Attestation, pair.member.wait(60_000))


def test_machine_that_was_never_called_has_not_deserted() -> None:
    config = make_script_config()
    world = in_training(config, {1: 0, 2: 0, 3: 0})
    mine, *others = head(world).slots
    member = Follower(world, config, mine.trainer)
    member.start()
    member.handle(UpdateTrained(make_commitment(world.state, head(world), mine)))
    for other in others:
        assert not any(said.is_deserted for said in published(Attestation, member.wait(60_000)))
        member.handle(CallFailed(other.trainer))
    assert published(Attestation, member.wait(60_000))[-1].is_deserted


@pytest.mark.slow
def test_hanging_script_is_given_up_after_ten_minutes() -> None:
    pair = Pair()
    assert published(Attestation, pair.wait_with_answers(590)) == []
    assert published(Attestation, pair.wait_with_answers(120))
