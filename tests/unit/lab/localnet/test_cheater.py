"""A run with --cheater succeeds only after a failed audit, an ejection and a full rollback."""

from dataclasses import replace
from pathlib import Path

import pytest
from lab.attacks.catalogue import Attack, read_attack
from lab.localnet.network import LocalNetwork
from lab.localnet.outcome import Outcome, check_confirmation, evaluate_run
from lab.localnet.peer import Peer
from lab.localnet.plan import Plan, identity_of, make_run_config
from lab.localnet.summary import describe_training, describe_verification

from psyche_p2p.common import events
from psyche_p2p.config import load_run_config
from psyche_p2p.node.founding import is_announced, locate_owner_key
from psyche_p2p.node.storage.home import Home

FOUNDER, SECOND, CHEATER = (identity_of(0, number).peer_id for number in range(3))
AUDIT = events.Audited(CHEATER, 1, "update", 2.0, 0.2, "fail", 1.0)
LOG = events.LogSummarized(
    schema_hash="5c" * 32,
    since_round=0,
    rounds=3,
    param_round=3,
    roots=("aa",),
    passed=0,
    unaudited=2,
    convicted=(CHEATER,),
    ejected=(CHEATER,),
    ejected_names=("peer 2",),
    rewound_in=(2,),
    rewound_to=(0,),
)


@pytest.fixture
def network(tmp_path: Path) -> LocalNetwork:
    plan = Plan((0, 1), cheater=Attack.NEGATED)
    config = make_run_config(load_run_config(Path("nano")), plan, 1, ())
    network = LocalNetwork(plan, config, tmp_path, None)
    network.assemble()
    return network


def tell(peer: Peer, *told: events.Event) -> None:
    for event in told:
        peer.tally.on_event(events.Recorded(0, event))


def play(network: LocalNetwork, *consequences: events.Event) -> Outcome:
    """Evaluate a run of two rounds with the cheater, these events, and a round without it."""
    for peer in network.honest:
        for number in (0, 1):
            tell(peer, events.Trained(number, 0, 1, 3.0, 100, 1.0))
            tell(peer, events.RoundClosed(number, number, 3, 3, (FOUNDER, SECOND, CHEATER), (), 1))
        tell(peer, *consequences)
        tell(peer, events.Trained(3, 0, 1, 5.0, 100, 1.0))
        tell(peer, events.RoundClosed(3, 3, 2, 2, (FOUNDER, SECOND), (), 1))
        tell(peer, events.Applied(4, ("bb",), 0.1))
    return evaluate_run(network.peers, [], 1, 1.0, is_interrupted=False)


def test_cheater_is_an_invited_trainer_that_the_first_round_awaits(network: LocalNetwork) -> None:
    attacks = [read_attack(peer.home) for peer in network.peers]
    assert attacks == [Attack.NONE, Attack.NONE, Attack.NEGATED]
    members = network.config.members
    assert CHEATER in members.allowlist
    assert members.init_min_members == 3


def test_first_peer_is_the_owners(network: LocalNetwork) -> None:
    assert locate_owner_key(network.config, Home(network.peers[0].home), None) is not None
    assert is_announced(network.config)


def test_network_without_faults_must_end_confirmed_without_a_recount(network: LocalNetwork) -> None:
    plan = Plan((0, 1))
    founder = network.peers[0]
    tell(founder, LOG)
    assert list(check_confirmation(plan, network.honest)) == []
    signed = replace(
        LOG, unconfirmed_places=(0,), unconfirmed_rounds=(2,), unconfirmed_signers=((SECOND,),)
    )
    tell(founder, signed)
    founder.log_path.write_text("12:00:00 recomputing the weights tier=0")
    assert list(check_confirmation(plan, network.honest)) == [
        "the weights are not confirmed from round 2 on",
        "the run needed a recount: peer 0 recomputed the weights",
    ]
    for excused in (replace(plan, kill_every_s=5), Plan((1, 0))):
        assert list(check_confirmation(excused, network.honest)) == []


def test_summary_shows_the_conviction_and_what_was_verified(network: LocalNetwork) -> None:
    rewound = events.Rewound(2, 0, 0)
    outcome = play(
        network, AUDIT, events.MemberChanged(CHEATER, "ejected", "a reason"), rewound, LOG
    )
    assert outcome.ok
    assert "4 rounds (1 kept after rollbacks)" in next(describe_training(outcome))
    assert list(describe_verification(outcome, network)) == [
        "failed audit    peer 0 replayed round 1 of peer 2: relative error 2.00",
        "failed audit    peer 1 replayed round 1 of peer 2: relative error 2.00",
        "ejected         peer 2: a reason",
        "rollback        rounds 0 to 1 undone, including 2 of the cheater's 2 updates",
        "schema hash     5c5c5c5c5c5c5c5c",
        "attested        8 updates in 4 rounds, each by a quorum",
        "audits          0 passed, 2 failed, 0 abstained, summed over the peers",
        "parameters      the same on every honest peer, root bb, confirmed",
    ]


@pytest.mark.parametrize(
    ("consequences", "problem"),
    [
        ([replace(AUDIT, verdict="abstain"), LOG], "the cheater did not fail any audit"),
        ([replace(AUDIT, peer=SECOND), LOG], "the cheater did not fail any audit"),
        (
            [AUDIT, replace(LOG, ejected=(), ejected_names=())],
            "peer 0 did not see the cheater ejected",
        ),
        ([AUDIT, replace(LOG, rewound_in=(), rewound_to=())], "peer 0 saw no rollback"),
        (
            [AUDIT, replace(LOG, rewound_to=(1,))],
            "peer 0 saw no rollback of the cheater's update of round 0",
        ),
    ],
)
def test_each_missing_step_fails_the_run(
    network: LocalNetwork, consequences: list[events.Event], problem: str
) -> None:
    outcome = play(network, *consequences)
    assert not outcome.ok
    assert outcome.problems[0] == problem


@pytest.mark.parametrize(("count", "is_ok"), [(4, False), (8, True)])
def test_only_a_cheater_among_many_needs_no_rollback(
    network: LocalNetwork, count: int, is_ok: bool
) -> None:
    trainers = tuple(identity_of(0, number).peer_id for number in range(count))
    closed = events.RoundClosed(2, 2, count, count, trainers, (), 1)
    log = replace(LOG, rewound_in=(), rewound_to=(), kept_peers=(CHEATER,), kept_rounds=(0,))
    assert play(network, closed, AUDIT, log).ok is is_ok


@pytest.mark.parametrize(("number", "is_ok"), [(1, False), (2, True)])
def test_only_honest_peers_must_agree(network: LocalNetwork, number: int, is_ok: bool) -> None:
    tell(network.peers[number], events.RootAgreed(4, ("cc",)))
    assert play(network, AUDIT, LOG).ok is is_ok


@pytest.mark.parametrize(
    ("number", "line", "is_ok"),
    [
        (2, "error: this peer was ejected", True),
        (0, '12:00:00 ERROR a trainer failed its audit peer="peer 2" round=1', True),
        (0, '12:00:00 ERROR a trainer failed its audit peer="peer 1" round=1', False),
        (0, '12:00:00 ERROR something else peer="peer 2"', False),
    ],
)
def test_only_the_errors_of_a_conviction_are_expected(
    network: LocalNetwork, number: int, line: str, is_ok: bool
) -> None:
    network.peers[number].log_path.write_text(line)
    assert play(network, AUDIT, LOG).ok is is_ok


def test_losses_and_tokens_leave_out_the_undone_rounds(network: LocalNetwork) -> None:
    outcome = play(network, AUDIT, LOG)
    assert (outcome.loss_first, outcome.loss_leap) == (5.0, 0.0)
    assert outcome.peers[0]["accepted_tokens"] == 100
