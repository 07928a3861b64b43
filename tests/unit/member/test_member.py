"""Whole members in an in-memory run: whatever binds a peer is persisted before it is sent."""

from typing import Any

import pytest

from psyche_p2p.consensus import Persist
from psyche_p2p.coordinator import State
from psyche_p2p.member.effects import (
    AppendBlock,
    FetchUpdate,
    PersistCommitments,
    Send,
    Train,
)
from psyche_p2p.wire import Attestation, Commitment, Phase, Proposal, Vote
from psyche_p2p.wire.messages import WarmupDone
from tests.support.coordinator.world import make_config
from tests.support.member.follower import of_kind
from tests.support.member.small_run import SmallRun

ROUNDS = 6
LIMIT_MS = 120_000


@pytest.fixture(scope="module")
def finished() -> SmallRun:
    """A distilling run of four, one of them a student, from its genesis to its end."""
    distillation = {"enabled": True}
    config = make_config(run={"total_rounds": ROUNDS}, distillation=distillation)
    run = SmallRun(config, {1: 0, 2: 0, 3: 0, 4: 1})
    run.run(LIMIT_MS)
    return run


def test_vote_is_persisted_before_it_is_sent(finished: SmallRun) -> None:
    for me, place in finished.places.items():
        written, count = set(), 0
        for effect in place.effects:
            if isinstance(effect, Persist):
                written.add(effect.record.own.id)
            elif isinstance(effect, Send) and effect.envelope.sender == me:
                is_vote = isinstance(effect.envelope.message, (Vote, Proposal))
                assert not is_vote or effect.envelope.id in written
                count += is_vote
        assert count > ROUNDS


def test_commitment_is_persisted_before_it_is_sent(finished: SmallRun) -> None:
    for me, place in finished.places.items():
        written: tuple[Commitment, ...] = ()
        committed = set()
        for effect in place.effects:
            if isinstance(effect, PersistCommitments):
                written = effect.commitments
            elif isinstance(effect, Send) and effect.envelope.sender == me:
                message = effect.envelope.message
                if isinstance(message, Commitment):
                    assert message in written
                    committed.add(message)
        assert len(committed) >= ROUNDS
        assert len({(commitment.round, commitment.batch) for commitment in committed}) == len(
            committed
        )


def test_block_is_stored_before_any_statement_that_depends_on_it(
    finished: SmallRun,
) -> None:
    kinds = set()
    for me, place in finished.places.items():
        state = finished.genesis
        for effect in place.effects:
            if isinstance(effect, AppendBlock):
                assert effect.before == state, "every block, in its order"
                state = effect.after
            elif isinstance(effect, Send) and effect.envelope.sender == me:
                assert follows_from(state, effect.envelope.message)
                kinds.add(type(effect.envelope.message))
        assert state.phase is Phase.FINISHED
    assert kinds >= {Vote, Proposal, Commitment, Attestation, WarmupDone}


def follows_from(state: State, message: Any) -> bool:
    """Return True if a peer whose stored log ends at this state may send this message."""
    match message:
        case Vote() | Proposal():
            return bool(message.height == state.height + 1)
        case Commitment():
            return message.round in {opened.round for opened in state.open_rounds}
        case Attestation():
            is_final = state.phase is Phase.COOLDOWN and message.round == state.next_round
            return is_final or message.round in {opened.round for opened in state.open_rounds}
        case WarmupDone():
            return state.phase is Phase.WARMUP and message.epoch == state.epoch
        case _:
            return True


def test_member_never_fetches_its_own_work_or_trains_a_batch_twice(finished: SmallRun) -> None:
    for me, place in finished.places.items():
        fetched = [fetch.signed for fetch in of_kind(FetchUpdate, place.effects)]
        assert me not in {signed.sender for signed in fetched}
        assert len(set(fetched)) == len(fetched)
        assert len(fetched) == 3 * ROUNDS
        trained = [train.opened.round for train in of_kind(Train, place.effects)]
        assert sorted(trained) == list(range(ROUNDS))


def test_a_students_targets_are_here_before_it_trains(finished: SmallRun) -> None:
    taught = [
        train
        for place in finished.places.values()
        for train in of_kind(Train, place.effects)
        if train.slot.tier > 0
    ]
    assert len(taught) == ROUNDS
    assert all(train.targets_commitment is not None for train in taught)
