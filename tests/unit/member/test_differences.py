"""Which reports of small differences a member shows, and whose versions they quote."""

from dataclasses import replace

import pytest

from psyche_p2p.common.events import DifferenceReported
from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.config.schema import ObjectiveConfig
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.member.differences import MAX_REPORTS
from psyche_p2p.member.effects import Report
from psyche_p2p.wire import Join, Phase
from psyche_p2p.wire.messages import Difference, DifferenceKind
from tests.support.coordinator.world import World, identity, make_config
from tests.support.member.follower import Follower, of_kind, published

CONFIG = make_config()
ME, LIAR, *OTHERS = (identity(number).peer_id for number in range(1, 8))
OUTSIDER = identity(30).peer_id


@pytest.fixture
def peer() -> Follower:
    world = World.start(CONFIG, 7)
    world.run_until(Phase.TRAIN, rounds=3)
    follower = Follower(world, CONFIG, ME)
    follower.start()
    return follower


def is_shown(
    peer: Follower,
    by: PeerId,
    about: PeerId,
    index: int = 2,
    distance: float = 0.3,
    kind: DifferenceKind = DifferenceKind.SMALL,
) -> bool:
    effects = peer.receive(
        peer.world.sign(by, Difference(about, RoundIndex(index), distance, kind))
    )
    return any(isinstance(report.event, DifferenceReported) for report in of_kind(Report, effects))


def test_a_pair_is_shown_once_whichever_of_them_reports(peer: Follower) -> None:
    assert is_shown(peer, LIAR, OTHERS[0])
    assert not is_shown(peer, LIAR, OTHERS[0], index=1)
    assert not is_shown(peer, OTHERS[0], LIAR)


def test_a_flood_shows_few_reports_and_silences_no_other_member(peer: Follower) -> None:
    before = peer.member.mempool.statements()
    shown = [is_shown(peer, LIAR, other, index) for other in OTHERS for index in range(3)]
    assert sum(shown) == MAX_REPORTS
    assert peer.member.mempool.statements() == before, "nothing for a block"
    assert is_shown(peer, OTHERS[-1], LIAR)


def test_a_member_that_differs_from_all_is_shown_a_few_times(peer: Follower) -> None:
    assert sum(is_shown(peer, other, LIAR) for other in OTHERS) == MAX_REPORTS


def test_implausible_reports_are_ignored(peer: Follower) -> None:
    assert not is_shown(peer, OUTSIDER, LIAR)
    assert not is_shown(peer, LIAR, OUTSIDER)
    assert not is_shown(peer, LIAR, LIAR)
    assert not is_shown(peer, LIAR, ME, index=1000)
    assert not is_shown(peer, LIAR, ME, distance=1e300)
    assert not is_shown(peer, LIAR, ME, distance=-0.3)
    assert is_shown(peer, LIAR, ME)


def is_disputed(peer: Follower, by: PeerId, about: PeerId) -> bool:
    return is_shown(peer, by, about, distance=7.0, kind=DifferenceKind.SCORES)


def test_colluders_cannot_crowd_out_a_dispute_of_scores(peer: Follower) -> None:
    assert not is_disputed(peer, OTHERS[0], LIAR), "this run has no teacher"
    distilling = CONFIG.model_copy(update={"objective": ObjectiveConfig(name="opd")})
    peer = Follower(peer.world, distilling, ME)
    peer.start()
    honest, *colluders = OTHERS
    assert sum(is_shown(peer, colluder, LIAR) for colluder in colluders) == MAX_REPORTS
    assert is_disputed(peer, LIAR, honest)
    assert not is_disputed(peer, OUTSIDER, LIAR)
    assert all(is_disputed(peer, honest, liar) for liar in (LIAR, *colluders))
    assert not is_disputed(peer, honest, LIAR), "it is shown once"


def test_a_forger_cannot_keep_an_unexplained_difference_from_being_shown(peer: Follower) -> None:
    """It accuses its auditor first, and its colluders use up the reports of another kind."""
    honest, *colluders = OTHERS
    kind = DifferenceKind.UNEXPLAINED
    assert sum(is_shown(peer, colluder, LIAR) for colluder in colluders) == MAX_REPORTS
    assert is_shown(peer, LIAR, honest, kind=kind)
    assert not is_shown(peer, honest, LIAR, distance=1e300, kind=kind)
    assert is_shown(peer, honest, LIAR, distance=0.0, kind=kind), "a coarser grid has no distance"
    assert not is_shown(peer, honest, LIAR, index=1, kind=kind), "it is shown once"


def test_a_member_that_restarts_with_other_versions_restates_them(peer: Follower) -> None:
    world = peer.world
    assert not published(Join, Follower(world, CONFIG, ME).start())
    member = world.state.find_member(ME)
    assert member is not None
    now = member.join.capabilities
    before = replace(member.join, capabilities=replace(now, environment="PyTorch 1.0"))
    world.state = with_members(world.state, {ME: replace(member, join=before)})
    (join,) = published(Join, Follower(world, CONFIG, ME).start())
    assert join.capabilities == now
