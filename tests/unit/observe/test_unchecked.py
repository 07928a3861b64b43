"""Which trainers a result names, with what share, and what the owner is told."""

from dataclasses import replace

import pytest

from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.state.ledger import Ledger
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.node.status.reporting import summarize_log
from psyche_p2p.observe.run_history import RunHistory
from psyche_p2p.observe.unchecked import describe_unchecked, review_work
from psyche_p2p.wire import Phase
from psyche_p2p.wire.records import Account, RewindRound
from tests.support.coordinator.closing import in_training

ANNA, BEN = (Identity.from_seed(bytes([number]) * 32).peer_id for number in range(2))
NAMES = {ANNA: "anna", BEN: "ben"}


def make_account(peer: PeerId, samples: int) -> Account:
    account = Account(peer, 0, 0, 0, is_banned=False, has_passed_audits=True, name=NAMES[peer])
    return replace(account, first_round=RoundIndex(0), samples_since=(samples,))


@pytest.fixture(scope="module")
def state() -> State:
    """A run of two audited trainers."""
    running = in_training().state
    accounts = Ledger.of([make_account(ANNA, 75), make_account(BEN, 25)])
    rules = replace(running.rules, audit_permille=50)
    return replace(running, rules=rules, accounts=accounts, trained_samples=100)


def test_an_accusation_counts_after_the_log_has_forgotten_it(state: State) -> None:
    seen = RunHistory()
    log = summarize_log(state)
    for event in (replace(log, accused_peers=(BEN,), accused_rounds=(7,)), log):
        seen.on_event(0, event, ANNA)
    seen.on_event(0, review_work(state, seen, ()), ANNA)
    accused, unfinished = describe_unchecked(seen)
    assert accused.text.startswith("ben (25.0% of the samples) failed an audit according to")
    assert accused.remedy.endswith(f"psyche-peer run ban {BEN} --failed-round 7")
    assert not unfinished.is_failure


@pytest.mark.parametrize(("left", "named"), [((), ()), ((25,), (BEN,))])
def test_a_convict_is_named_unless_all_its_work_was_rolled_back(
    state: State, left: tuple[int, ...], named: tuple[PeerId, ...]
) -> None:
    convict = replace(make_account(BEN, 25), is_banned=True, failed_round=RoundIndex(3))
    accounts = state.accounts.updated({BEN: replace(convict, samples_since=left)})
    review = review_work(replace(state, accounts=accounts), RunHistory(), ())
    assert review.peers == named
    assert not any(review.remedies)


def test_a_convict_keeps_its_share_until_the_rollback_is_final(state: State) -> None:
    """A peer that leaves meanwhile may save the weights from before."""
    convict = replace(make_account(BEN, 25), is_banned=True, failed_round=RoundIndex(3))
    rewinding = replace(
        state,
        phase=Phase.COOLDOWN,
        accounts=state.accounts.updated({BEN: convict}),
        open_rounds=(),
        next_round=RoundIndex(6),
        rewinds=(RewindRound(RoundIndex(5), RoundIndex(0)),),
        trained_samples=0,
    )
    review = review_work(rewinding, RunHistory(), ())
    assert (review.peers, review.shares) == ((BEN,), (0.25,))


def test_only_a_peer_that_saw_the_end_names_trainers_for_their_last_audit(state: State) -> None:
    finished = replace(state, phase=Phase.FINISHED)
    assert review_work(finished, RunHistory(), (BEN,)).findings == ("no last pass",)
    assert review_work(state, RunHistory(), (BEN,)).peers == ()
    missed = review_work(finished, RunHistory(), None)
    assert (missed.coverage, missed.peers) == ("missed", ())
