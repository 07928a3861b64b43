"""A finished run with a certificate for every block, as a member stores it."""

from functools import cached_property
from pathlib import Path

from psyche_p2p.common.ids import BlockHash, Height, PeerId, View
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import State, committee_at, compute_block_hash
from psyche_p2p.coordinator.log_format import encode_log_entry, encode_log_head
from psyche_p2p.wire import Certificate, DecidedBlock, Join, Phase, Vote, VoteSignature, VoteStep
from tests.support.coordinator.world import World, make_head, make_join, quorum_at

JOINS = {index: make_join() for index in range(1, 5)}


class Recorded:
    """The run of a configuration with four voters, from genesis to its end.

    It is played lazily, because every test worker imports the test modules.
    """

    def __init__(self, config: RunConfig, joins: dict[int, Join] = JOINS) -> None:
        self._world = World.start(config, joins)
        self.head = make_head(config, joins)

    @property
    def world(self) -> World:
        """The world at the end of the run."""
        assert self.decided, "it is over"
        return self._world

    @cached_property
    def decided(self) -> list[DecidedBlock]:
        """All decided blocks."""
        world, decided = self._world, []
        while world.state.phase is not Phase.FINISHED:
            before = world.state
            if world.step():
                decided.append(certify_last(world, before))
            else:
                world.wait(1)
        return decided

    def write(self, path: Path, decided: list[DecidedBlock] | None = None) -> Path:
        entries = self.decided if decided is None else decided
        frames = [encode_log_head(self.head), *map(encode_log_entry, entries)]
        path.write_bytes(b"".join(frames))
        return path


def certify_last(world: World, before: State) -> DecidedBlock:
    """Certify a world's last block with a quorum of the committee of the state before it."""
    voters = sorted(committee_at(before))[: quorum_at(before)]
    block = world.blocks[-1]
    certificate = certify(world, block.height, block.view, compute_block_hash(block), voters)
    return DecidedBlock(block, certificate)


def certify(
    world: World, height: Height, view: View, of: BlockHash, voters: list[PeerId]
) -> Certificate:
    """Build a certificate from these voters' precommits."""
    vote = Vote(height, view, VoteStep.PRECOMMIT, of)
    signatures = tuple(VoteSignature(peer, world.sign(peer, vote).signature) for peer in voters)
    return Certificate(height, view, of, signatures)
