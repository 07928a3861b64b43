"""Runs of many short epochs, and fake peers that serve their pruned logs."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from random import Random

from psyche_p2p.common.ids import Height, PeerId
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import State
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.wire import DecidedBlock, Join, decode
from psyche_p2p.wire.messages import Anchor
from tests.support.coordinator.recorded import JOINS, Recorded, certify_last
from tests.support.coordinator.world import World, identity, make_config


def make_short_epochs(seats: int = 0) -> RunConfig:
    """Return a run whose epochs have four rounds, at one block a second."""
    return make_config(
        run={"total_rounds": 1000},
        members={"vesting_epochs": 0, "min_members": seats or 1, "init_min_members": seats or 1},
        rounds={"epoch_s": 3.0, "warmup_s": 2.0, "cooldown_s": 1.0, "max_round_train_s": 2.5},
        committee={"audit_fraction": 0.0, "witness_nodes": seats},
    )


class Epochs:
    """A run that is played epoch by epoch, with every state and certified block."""

    def __init__(self, config: RunConfig, joins: dict[int, Join] = JOINS) -> None:
        self.head = Recorded(config, joins).head
        self.world = World.start(config, joins)
        self.states = [self.world.state]
        self.decided: list[DecidedBlock] = []

    def play(self, epoch: int, blocks: int = 3) -> Epochs:
        """Play until this epoch has begun, and has so many blocks."""
        world = self.world
        while sum(state.epoch >= epoch for state in self.states) <= blocks:
            world.wait(1)
            if world.step():
                self.decided.append(certify_last(world, self.states[-1]))
                self.states.append(world.state)
        return self

    def start_of(self, epoch: int) -> State:
        return next(state for state in self.states if state.epoch == epoch)

    def write(self, path: Path, kept_blocks: int = 0, height: int | None = None) -> BlockLog:
        """Store the log as a member does."""
        path.parent.mkdir(parents=True, exist_ok=True)
        log = BlockLog.create(path, self.head)
        for decided, state in zip(self.decided[:height], self.states[1:], strict=False):
            log.append(decided)
            log.on_state(state)
        if kept_blocks:
            log.prune(kept_blocks)
        return log


def read_anchors(log: BlockLog) -> list[Anchor]:
    return [decode(Anchor, data) for data in log.anchors(Height(0))]


@dataclass(frozen=True, eq=False)
class Source:
    """A peer that serves a stored log. It is its own contact, and a client of all sources."""

    entropy = Random(0)
    stored: BlockLog
    number: int = 0
    tamper: Callable[[Anchor], Anchor] = lambda anchor: anchor
    sent_heights: list[int] = field(default_factory=list)

    @property
    def peer(self) -> PeerId:
        return identity(100 + self.number).peer_id

    @staticmethod
    async def log(source: Source, first: Height, count: int) -> Sequence[DecidedBlock]:
        blocks = source.stored.blocks(first, count)
        source.sent_heights.extend(decided.block.height for decided in blocks)
        return blocks

    @staticmethod
    async def anchors(source: Source, first: Height, count: int) -> list[Anchor]:
        found = islice(source.stored.anchors(first), count)
        return [source.tamper(decode(Anchor, data)) for data in found]
