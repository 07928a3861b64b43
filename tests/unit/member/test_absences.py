"""When a voter reports another as absent."""

from psyche_p2p.member.inputs import CallFailed, ChunkReceived
from psyche_p2p.wire import Phase
from psyche_p2p.wire.messages import Absence
from tests.support.coordinator.world import World, identity, make_config
from tests.support.member.follower import Follower, published

CONFIG = make_config(rounds={"max_round_train_s": 7200.0, "epoch_s": 14400.0})
ME, SLEEPER, OTHER = (identity(index).peer_id for index in (1, 2, 3))


def start() -> Follower:
    world = World.start(CONFIG, 4)
    world.run_until(Phase.TRAIN)
    peer = Follower(world, CONFIG, ME)
    peer.start()
    peer.wait(120_000)
    return peer


def list_reported(peer: Follower, wait_s: int) -> list[str]:
    return [absence.peer for absence in published(Absence, peer.wait(1000 * wait_s))]


def test_voter_is_reported_from_a_minute_after_a_failed_call_until_it_answers() -> None:
    peer = start()
    peer.handle(CallFailed(SLEEPER))
    assert list_reported(peer, 59) == []
    assert list_reported(peer, 6) == [SLEEPER]
    assert list_reported(peer, 30) == [SLEEPER, SLEEPER]
    peer.handle(ChunkReceived(SLEEPER))
    assert list_reported(peer, 120) == []


def test_minute_starts_over_once_a_quorum_is_back() -> None:
    peer = start()
    peer.handle(CallFailed(SLEEPER))
    peer.handle(CallFailed(OTHER))
    assert list_reported(peer, 600) == []
    peer.handle(ChunkReceived(OTHER))
    assert list_reported(peer, 54) == []
    assert list_reported(peer, 11) == [SLEEPER]
