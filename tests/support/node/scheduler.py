"""A trainer's scheduler whose collaborators are recording fakes."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from psyche_p2p.blobs import BlobStore
from psyche_p2p.common import events
from psyche_p2p.common.clock import SYSTEM_ENTROPY
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import BlobHash, RoundIndex, Tier
from psyche_p2p.coordinator import State
from psyche_p2p.member.effects import (
    MakeTargets,
    Train,
)
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import (
    Input,
)
from psyche_p2p.node.jobs.checkpoints import Checkpoints
from psyche_p2p.node.jobs.evaluation import Evaluator
from psyche_p2p.node.jobs.scheduler import ParameterWork, TrainerScheduler
from psyche_p2p.node.jobs.speed import SpeedRecord
from psyche_p2p.node.jobs.trainer_client import TrainerLost
from psyche_p2p.training.ipc import messages
from psyche_p2p.wire import Commitment
from psyche_p2p.wire.records import ClosedRound
from psyche_p2p.wire.requests import ParameterOffer
from tests.support.coordinator.closing import head, in_training
from tests.support.coordinator.world import make_config, make_join, param_roots
from tests.support.training.messages import make_ready

CONFIG = make_config(run={"total_rounds": 100})
BLOB, PAYLOAD = BlobHash(b"b" * 32), BlobHash(b"p" * 32)

FIXED_RESPONSES: dict[type, messages.TrainerEvent] = {
    messages.Evaluate: messages.Evaluated((0,), (4.0,), 10, (4.0,)),
    messages.Generate: messages.Generated("a", "b"),
    messages.Measure: messages.Measured(0.2, 3.0),
}


def commit(command: messages.ComputeUpdate | MakeTargets) -> Commitment:
    return Commitment(command.epoch, command.round, command.batch, BLOB, 1000, PAYLOAD, 0)


class Harness:
    """A scheduler, and recording fakes of all its collaborators."""

    def __init__(
        self, folder: Path, closed: int = 0, fetched: int = 0, *, heldout: int = 0
    ) -> None:
        self.world = in_training(run={"total_rounds": 100})
        self.history = RoundHistory()
        self.history.on_state(self.world.state)
        self.close_rounds(closed)
        self.commands: list[messages.TrainerCommand] = []
        self.dispatched: list[Input | events.Event] = []
        self.errors: list[Exception | None] = []
        """Errors to raise instead of the trainer's next responses; None for a normal one."""
        self.restarts = 0
        self.entropy, self.store = SYSTEM_ENTROPY, BlobStore.open(folder / "store", 1 << 20)
        self.wants_updates, self.updates_come = asyncio.Event(), asyncio.Event()
        self.updates_come.set()
        self.is_slow = False
        """If True, training ends only after a round was applied concurrently."""
        self.trains, self.has_applied = asyncio.Event(), asyncio.Event()
        self.replays = asyncio.Event()
        self.seen: dict[str, Any] = {}
        """Extra fields of the trainer's response to an update."""
        self.blob = BLOB
        """The hash of the trainer's updates."""
        self.snapshot_s = 0.0
        self.apply_s = 0.5
        self.disk_is_free = asyncio.Event()
        self.disk_is_free.set()
        self.wanted: frozenset[Tier] = frozenset()
        self.snapshots: list[ParameterOffer] = []
        self._fetched = fetched
        self._applied = 0
        checkpoints = Checkpoints(folder, CONFIG, Tier(0), self.history, BlobHash(bytes(32)))
        self.peer = me = max(member.peer for member in self.world.state.members)  # the last sample
        self.workload = make_join()
        evaluator = Evaluator(
            CONFIG, me, Tier(0), heldout, self.history, checkpoints, self.dispatched.append
        )
        fake: Any = self
        self.scheduler = TrainerScheduler(
            fake,
            fake,
            fake,
            fake,
            fake,
            checkpoints,
            evaluator,
            SpeedRecord(folder / "speed"),
            self.dispatched.append,
        )

    def close_rounds(self, count: int, *, is_disputed: bool = False) -> None:
        """Close `count` more rounds; if `is_disputed`, without agreeing on their roots."""
        agreed = self.world.state.param_round
        until = self.world.state.closed_count + count
        while self.world.state.closed_count < until:
            assert self.world.step()
            state = self.world.state
            self.history.on_state(replace(state, param_round=agreed) if is_disputed else state)

    def work(self, *effects: ParameterWork) -> None:
        """Restore the weights, perform these effects, and drain the queue."""

        async def act() -> None:
            for effect in effects:
                self.scheduler.perform(effect)

        self.play(act)

    def play(self, act: Callable[[], Awaitable[None]]) -> None:
        async def scenario() -> None:
            working = asyncio.create_task(self.scheduler.run())
            await self.scheduler.drain()
            await act()
            await self.scheduler.drain()
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)

        asyncio.run(scenario())

    def command_types(self) -> list[type]:
        return [type(command) for command in self.commands]

    # The trainer

    @property
    def ready(self) -> messages.Ready:
        return make_ready(roots=param_roots(0))

    async def ask(
        self,
        command: messages.TrainerCommand,
        on_computed: Callable[[messages.Computed], None] | None = None,
    ) -> messages.TrainerEvent:
        self.commands.append(command)
        failure = self.errors.pop(0) if self.errors else None
        if failure is not None:
            self.restarts += isinstance(failure, TrainerLost)
            raise failure
        match command:
            case messages.Load():
                self._applied = self._fetched
                return messages.Loaded(RoundIndex(self._applied), param_roots(self._applied))
            case messages.Apply(ClosedRound(round=index)):
                self._applied = index + 1
                self.has_applied.set()
                return messages.RoundApplied(index, param_roots(self._applied), self.apply_s)
            case messages.ComputeUpdate():
                assert on_computed is not None
                return await self._train(command, on_computed)
            case MakeTargets():
                return messages.TargetsStored(commit(command))
            case messages.Rebuild():
                return messages.Rebuilt(is_done=True)
            case messages.Reexecute():
                self.replays.set()
                await asyncio.sleep(0)
                return messages.Suspended(0.0, is_confirming=False)
            case messages.Evaluate() | messages.Generate() | messages.Measure():
                return FIXED_RESPONSES[type(command)]
            case messages.Save():
                return messages.Saved(param_roots(self._applied)[-1])
            case messages.Snapshot(param_round, tier):
                await self.disk_is_free.wait()
                offer = ParameterOffer(Tier(tier), RoundIndex(param_round), BLOB, 1)
                return messages.Snapshotted(offer, self.snapshot_s)
            case _:
                raise AssertionError(command)

    async def _train(
        self, command: messages.ComputeUpdate, on_computed: Callable[[messages.Computed], None]
    ) -> messages.TrainerEvent:
        if self._applied < command.round and command.local_steps > 1:
            return messages.Paused()
        self.trains.set()
        if self.is_slow:
            await self.has_applied.wait()
        on_computed(messages.Computed(needs_previous=command.previous is not None))
        made = replace(commit(command), blob_hash=self.blob)
        speed = messages.Measured(400.0, 0.5)
        return messages.UpdateStored(made, 2.5, 600, 2.0, speed, **self.seen)

    # The member, the contributions, the snapshots, and the others' parameters

    @property
    def state(self) -> State:
        return self.world.state

    is_finished = False
    is_behind = False
    is_resting = False
    config = CONFIG

    def is_open(self, index: RoundIndex) -> bool:
        return index in {opened.round for opened in self.world.state.open_rounds}

    def is_worth_beginning(self, _index: RoundIndex) -> bool:
        return True

    async def fetch_work(self, _closed: object, _update: object, _as_of: int = 0) -> None:
        """Do nothing: there are no students."""

    def distrust_disk(self) -> None:
        pass

    async def fetch_accepted(self, _: ClosedRound, _as_of: int = 0) -> None:
        """Succeed as soon as `updates_come` is set."""
        self.wants_updates.set()
        await self.updates_come.wait()

    def prefetch_accepted(self, _: ClosedRound) -> None:
        """Do nothing: `fetch_accepted` decides when updates come."""

    async def keep_in_thread(self, _blob: BlobHash, _index: RoundIndex) -> bool:
        return True

    def release_pieces(self, *_: object) -> None:
        """Do nothing: there are no shards."""

    async def fetch_past(self, _max_round: int) -> ParameterOffer:
        raise Unavailable("no peer has one")

    async def fetch(self, min_round: int = 0, *, may_request: bool = True) -> ParameterOffer:
        """Return another peer's snapshot."""
        if not min_round <= self._fetched <= self.history.closed_count:
            raise Unavailable("no peer has one")
        return ParameterOffer(Tier(0), RoundIndex(self._fetched), BLOB, 1)

    def find_fault(self, _offer: ParameterOffer) -> str | None:
        return None

    def keep_own(self, commitment: Commitment) -> None:
        self.keep(commitment.blob_hash, commitment.round)

    def keep(self, blob: BlobHash, _index: RoundIndex) -> bool:
        assert blob == self.blob
        return True

    tier = Tier(0)
    own: tuple[ParameterOffer, ...] = ()
    oldest_round, has_initial = None, True

    def wanted_tiers(self) -> frozenset[Tier]:
        return self.wanted

    def has(self, param_round: RoundIndex, tier: Tier) -> bool:
        """Return True for the initial weights too, so that no test begins with their snapshot."""
        taken = ParameterOffer(tier, param_round, BLOB, 1) in self.snapshots
        return taken or (param_round == 0 and self.has_initial)

    def add(self, offer: ParameterOffer, _points: object) -> None:
        self.snapshots.append(offer)

    def find_last(self, tier: Tier) -> ParameterOffer | None:
        return next((offer for offer in reversed(self.snapshots) if offer.tier == tier), None)

    def check(self, _offer: ParameterOffer) -> bool:
        return True

    def make_room(self, _points: object) -> None:
        """Do nothing: no snapshot is pinned."""

    def forget_lost(self) -> None:
        """Do nothing: no snapshot is damaged."""

    def forget(self, offer: ParameterOffer) -> None:
        self.snapshots.remove(offer)


def train(harness: Harness) -> Train:
    opened = head(harness.world)
    return Train(harness.world.state.epoch, opened, opened.slots[0], None)
