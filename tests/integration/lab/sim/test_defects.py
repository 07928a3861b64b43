"""Mutation tests: each deliberate defect must fail a check that the sound code passes."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.network import LinkModel
from lab.sim.schedule import Fault, FaultKind, OrderKind, Schedule, random_schedule
from lab.sim.world import World

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import RoundIndex, View
from psyche_p2p.consensus import agreement, certificates, rules, run_application
from psyche_p2p.consensus.effects import reject
from psyche_p2p.consensus.height import HeightState, Tally
from psyche_p2p.consensus.wal import WalState
from psyche_p2p.coordinator import (
    State,
    audits,
    epochs,
    max_faulty,
    membership,
    proposal,
    rewinds,
    tally,
    transition,
)
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.state import faults, payouts, roots
from psyche_p2p.coordinator.state import replicated as state
from psyche_p2p.coordinator.state.signed import require_signed
from psyche_p2p.wire import Attestation
from tests.unit.consensus import test_agreement, test_chain, test_recovery


def _simulate(seeds: int = 6, **changes: Any) -> None:
    """Simulate several seeds; raise AssertionError if any violates an invariant."""
    for seed in range(seeds):
        schedule = replace(Schedule(seed=seed, peers=4, rounds=4, links=LinkModel()), **changes)
        assert World(schedule).run(60_000).violations == ()


def _simulate_early_conviction(peers: int) -> None:
    """The run outlasts the conviction: one in the last audits is always rolled back."""
    cheater = (1, (Attack.FALSE_WORK,))
    _simulate(seeds=1, peers=peers, rounds=48, optimizer="muloco", byzantine=(cheater,))


@cache
def _simulate_attacker(*attacks: Attack) -> Callable[[], None]:
    """Return a check in which each peer attacks in turn, since some attacks need the proposer."""

    def check() -> None:
        for attacker in range(4):
            _simulate(seeds=3, rounds=8, byzantine=((attacker, attacks),))

    return check


def _simulate_crashes() -> None:
    """Restart all peers in turn, repeatedly, in the middle of voting."""
    for after in (1, 3):
        faults = tuple(
            Fault(FaultKind.CRASH, 600 + 300 * wave + 40 * peer, 60, (peer,), after)
            for wave in range(12)
            for peer in range(4)
        )
        links = LinkModel(latency_ms=120, jitter_ms=50)
        _simulate(seeds=2, faults=faults, links=links)


def _simulate_damaged_disks() -> None:
    """Run random schedules in which a peer loses records of a height that it has voted at."""
    for seed in (45, 91, 324):
        assert World(random_schedule(seed)).run(12_000).violations == ()


def _locking(name: str) -> Callable[[], None]:
    def check() -> None:
        case = test_agreement.TestLocking()
        case.setup_method()
        getattr(case, name)()

    return check


def _every_crash() -> None:
    for crash_after in range(test_recovery.EFFECT_COUNT + 1):
        test_recovery.test_no_crash_makes_a_peer_equivocate(crash_after)


def _without_memory() -> None:
    case = test_recovery.TestWithoutWal()
    case.setup_method()
    case.test_it_votes_two_heights_above_what_a_quorum_was_deciding()


def _count_twice(votes: Tally, voter: Any, block_hash: Any, envelope: Any) -> None:
    known = votes.by_value.setdefault(block_hash, {})
    again = voter + "'" * len(known) if voter in known else voter
    known[again] = votes.voters[again] = envelope


def _ignore_view(state: HeightState, _view: Any, step: Any, block_hash: Any) -> bool:
    counts = (state.votes.tally(view, step).count(block_hash) for view in map(View, range(10)))
    return sum(counts) >= state.committee.quorum


def _accept_stale(verify: Any, run_id: Any, sender: Any, message: Any, signature: bytes) -> None:
    """Attestations of any round are taken for attestations of this one."""
    try:
        require_signed(verify, run_id, sender, message, signature)
    except Rejected:
        if not isinstance(message, Attestation):
            raise


def _unbound_seed(run_id: bytes, _height: int, _previous: bytes) -> bytes:
    return run_id


@dataclass(frozen=True)
class Defect:
    """A mutation, and the check that must catch it."""

    name: str
    patches: tuple[tuple[Any, str, Any], ...]
    check: Callable[[], None]


def _pay() -> None:
    kinds = (OrderKind.AMEND, OrderKind.PAY, OrderKind.REPEAT) * 4
    orders = tuple((1000 * second, kind) for second, kind in enumerate(kinds, 1))
    _simulate(seeds=1, rounds=12, orders=orders, audit_fraction=0.0)


def _rewind() -> None:
    _simulate(seeds=1, peers=1, rounds=48, batch_ms=500, orders=((20_000, OrderKind.REWIND),))


def _rewind_once(settled: State) -> State:
    is_due = settled.closed_count == 2 and not settled.rewinds
    return state.note_enough(rewinds.order_rewind(settled, RoundIndex(0)) if is_due else settled)


def _vest_at_once(state: State, _held: object) -> State:
    hasty = replace(state, rules=replace(state.rules, vesting_epochs=0))
    return replace(membership.vest_points(hasty), rules=state.rules)


DEFECTS = (
    Defect(
        "quorum off by one",
        ((run_application, "compute_quorum", lambda size: max(1, 2 * size // 3)),),
        _simulate_attacker(Attack.DOUBLE_VOTER),
    ),
    Defect(
        "lock dropped",
        ((rules, "is_lock_satisfied", lambda _state, _held: True),),
        _locking("test_locked_peer_prevotes_nil_for_another_new_block"),
    ),
    Defect(
        "lock yields to an older quorum",
        ((rules, "is_lock_satisfied", lambda _s, held: held.proposal.valid_view is not None),),
        _locking("test_a_lock_does_not_yield_to_an_earlier_quorum"),
    ),
    Defect(
        "write-ahead log not replayed",
        ((agreement, "restore_statements", lambda _state, _records, _app: False),),
        _every_crash,
    ),
    Defect(
        "write-ahead log not replayed, in the simulator",
        ((agreement, "restore_statements", lambda _state, _records, _app: False),),
        _simulate_crashes,
    ),
    Defect(
        "vote counted twice",
        (
            (Tally, "has_counted", lambda _tally, _voter, _hash: False),
            (Tally, "add", _count_twice),
        ),
        _locking("test_duplicate_vote_counts_once"),
    ),
    Defect(
        "view not checked",
        ((HeightState, "has_quorum", _ignore_view),),
        _locking("test_votes_of_different_views_do_not_add_up"),
    ),
    Defect(
        "evidence ignored",
        ((agreement, "_accuse", lambda _state, _known, _envelope: reject("")),),
        _locking("test_two_votes_of_one_voter_are_evidence_once"),
    ),
    Defect(
        "evidence kept from the log",
        ((Mempool, "accuse", lambda _mempool, _peer, _command: None),),
        _simulate_attacker(Attack.DOUBLE_VOTER),
    ),
    Defect(
        "stale attestation accepted",
        ((tally, "require_signed", _accept_stale),),
        _simulate_attacker(Attack.STALE_CLOSER),
    ),
    Defect(
        "seed not bound to its height",
        ((transition, "seed_message", _unbound_seed), (proposal, "seed_message", _unbound_seed)),
        _simulate_attacker(Attack.SEED_BORROWER),
    ),
    Defect(
        "a root settled without a quorum of its tier",
        ((roots, "is_settling", lambda _state, signers, _holders: len(signers) == 1),),
        _simulate_attacker(Attack.FALSE_PARAMETERS),
    ),
    Defect(
        "departures lower the fault bound",
        ((faults, "count_attackers", lambda state: max_faulty(len(state.voters))),),
        lambda: _simulate(
            seeds=1,
            peers=7,
            rounds=10,
            tiers=(0, 0, 0, 1, 1, 1, 1),
            byzantine=tuple((index, (Attack.FALSE_FULL_MODEL,)) for index in (1, 2)),
            faults=(Fault(FaultKind.WITHDRAW, 1000, 8000, (6,)),),
        ),
    ),
    Defect(
        "an accusation taken for a proof",
        ((audits, "is_convicting", lambda _state, _verdict, _signers: True),),
        lambda: _simulate(seeds=1, byzantine=((1, (Attack.FALSE_ACCUSER,)),)),
    ),
    Defect(
        "a conviction undoes nothing",
        ((audits, "order_rewind", lambda state, _target: state),),
        lambda: _simulate(seeds=1, byzantine=((1, (Attack.FALSE_WORK,)),)),
    ),
    Defect(
        "a heavy cheater is only ejected",
        ((audits, "_MAX_UNDONE_PER_SAMPLE", 1),),
        lambda: _simulate_early_conviction(peers=4),
    ),
    Defect(
        "a light cheater undoes the run",
        ((audits, "_MAX_UNDONE_PER_SAMPLE", 100),),
        lambda: _simulate_early_conviction(peers=9),
    ),
    Defect(
        "a rewind without a cause",
        ((transition, "note_enough", _rewind_once),),
        _rewind,
    ),
    Defect(
        "a rewind skips the samples that were in flight",
        ((rewinds, "trim_returned", lambda state: replace(state, returned_batches=())),),
        _rewind,
    ),
    Defect(
        "certificates not checked",
        (
            (
                certificates,
                "find_certificate_fault",
                lambda _certificate, _committee, _checker: None,
            ),
        ),
        test_chain.test_a_certificate_short_of_a_quorum_proves_nothing,
    ),
    Defect(
        "a peer without its WAL votes at once",
        ((WalState, "may_vote_at", lambda _memory, _height: True),),
        _without_memory,
    ),
    Defect(
        "a peer votes despite lost records, in the simulator",
        ((WalState, "may_vote_at", lambda _memory, _height: True),),
        _simulate_damaged_disks,
    ),
    Defect(
        "points made from nothing",
        (
            (
                membership,
                "replace",
                lambda value, **changes: replace(
                    value, **{k: v for k, v in changes.items() if k != "points_issued"}
                ),
            ),
        ),
        _simulate,
    ),
    Defect("points vest at once", ((epochs, "vest_points", _vest_at_once),), _pay),
    Defect("a statement is paid twice", ((payouts, "get_paid_epoch", lambda _: 0),), _pay),
)


@cache
def _require_sound(check: Callable[[], None]) -> None:
    """Sound code passes a check, which several defects may share."""
    check()


@pytest.mark.nightly
@pytest.mark.parametrize("defect", DEFECTS, ids=lambda defect: defect.name)
def test_a_defect_is_caught(defect: Defect, monkeypatch: pytest.MonkeyPatch) -> None:
    _require_sound(defect.check)
    for owner, name, broken in defect.patches:
        monkeypatch.setattr(owner, name, broken)
    with pytest.raises((AssertionError, pytest.fail.Exception)):
        defect.check()
