"""A member's param roots: attesting them, and resyncing when the log contradicts them."""

from collections.abc import Sequence

import pytest

from psyche_p2p.common import events
from psyche_p2p.common.ids import RoundIndex, Tier
from psyche_p2p.member.effects import (
    ApplyRounds,
    Effect,
    Evaluate,
    ReplaceParameters,
    Report,
    StoreParameters,
)
from psyche_p2p.member.inputs import BlobHeld, ParametersChanged
from psyche_p2p.member.rounds import ATTEST_TIMEOUT_MS
from psyche_p2p.wire import Attestation, Phase, Role
from psyche_p2p.wire.records import OpenRound
from tests.support.coordinator.closing import head
from tests.support.coordinator.world import (
    World,
    identity,
    make_commitment,
    make_config,
    make_join,
    param_roots,
)
from tests.support.member.follower import Follower, in_training, of_kind, published

CONFIG = make_config(run={"total_rounds": 4})
ME = identity(1).peer_id
OTHERS = param_roots(99)


def member_of(roles: Sequence[Role] = (Role.TRAINER, Role.WITNESS)) -> Follower:
    world = in_training(CONFIG, {1: 0, 2: 0, 3: 0, 4: 0})
    return Follower(world, CONFIG, ME, roles=roles)


def hold_everything(member: Follower) -> list[Effect]:
    """Deliver every update of the head round."""
    return hold_all(member, head(member.world))


def hold_all(member: Follower, opened: OpenRound) -> list[Effect]:
    effects = []
    for slot in opened.slots:
        made = make_commitment(member.world.state, opened, slot)
        effects += member.handle(BlobHeld(member.world.sign(slot.trainer, made)))
    return effects


def test_diverged_weights_are_resynced_once_and_not_attested() -> None:
    member = member_of()
    member.start()
    assert of_kind(ReplaceParameters, member.follow()) == []
    assert of_kind(ReplaceParameters, member.have(1, OTHERS)) == [], "the log does not say yet"
    effects = member.follow()
    assert member.world.state.param_round == 1
    (diverged,) = of_kind(Report, effects)
    assert diverged.event == events.Diverged(1, OTHERS[0].hex(), param_roots(1)[0].hex())
    assert of_kind(ReplaceParameters, effects) == [ReplaceParameters()]
    later = [*hold_everything(member), *member.wait(3 * ATTEST_TIMEOUT_MS), *member.follow()]
    later += hold_everything(member)
    assert of_kind(ReplaceParameters, later) == []
    assert published(Attestation, later) == []
    effects = member.catch_up()
    assert len(published(Attestation, effects)) == 1
    assert of_kind(ReplaceParameters, effects) == []


def test_nothing_is_attested_while_weights_are_resynced() -> None:
    member = member_of()
    member.start()
    member.handle(ParametersChanged(RoundIndex(0), {}))
    assert (
        published(Attestation, [*hold_everything(member), *member.wait(3 * ATTEST_TIMEOUT_MS)])
        == []
    )
    assert len(published(Attestation, member.catch_up())) == 1


def test_witness_attests_no_roots() -> None:
    witness = member_of([Role.WITNESS])
    witness.start(is_loaded=False)
    (attestation,) = published(Attestation, hold_everything(witness))
    assert (attestation.param_round, attestation.param_roots) == (0, ())


def test_every_closed_round_is_applied_and_final_weights_are_stored_and_evaluated() -> None:
    member = member_of()
    member.start()
    effects = member.follow_until(Phase.FINISHED)
    kinds = (ApplyRounds, StoreParameters, Evaluate)
    requests = [effect for effect in effects if isinstance(effect, kinds)]
    kept = StoreParameters(frozenset([Tier(0)]))
    assert requests == [*[ApplyRounds()] * 4, kept, Evaluate(is_last=True)]
    assert member.member.is_finished


def test_member_started_during_warmup_stores_its_weights_for_the_others() -> None:
    """The first peer may be the only one with the initial weights, and the last to see WARMUP."""
    world = World.start(CONFIG, {index: make_join() for index in range(1, 5)})
    world.run_until(Phase.WARMUP)
    effects = Follower(world, CONFIG, ME).start()
    assert of_kind(StoreParameters, effects) == [StoreParameters(frozenset([Tier(0)]))]


@pytest.mark.slow
@pytest.mark.parametrize("is_right", [True, False])
def test_divergence_at_an_epochs_end_resyncs_before_evaluation(
    is_right: bool,
) -> None:
    """Otherwise it would evaluate weights that no other peer has."""
    member = member_of()
    member.start()
    member.follow_until(Phase.COOLDOWN)
    member.have(4, member.world.roots_of(ME) if is_right else OTHERS)
    effects = member.follow_until(Phase.FINISHED)
    kinds = [
        type(effect) for effect in effects if isinstance(effect, (ReplaceParameters, Evaluate))
    ]
    assert kinds == ([Evaluate] if is_right else [ReplaceParameters, Evaluate])
