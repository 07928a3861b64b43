"""Weight snapshots in the blob store, from which this peer restarts and others sync.

A snapshot is taken at each of the log's rewind points, on another peer's request, and when a
restart would take long without one. The newest of the peer's own tier are listed on disk and pinned
together with every later update, so after a crash it replays those rounds instead of downloading
the model. Older rewind points stay while there is room, for audits and rewinds. Requests can also
be for higher tiers, which are smaller models.

There are two kinds of pin. Every snapshot is pinned to its round, and is released with that round.
A lasting snapshot is also pinned to `ALWAYS`, which the store never evicts.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Container, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.blobs import BlobStore, check_blob, validate_blob
from psyche_p2p.blobs.store import ALWAYS
from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.files import write_atomically
from psyche_p2p.common.ids import BlobHash, ParamRoot, RoundIndex, Tier
from psyche_p2p.common.log import get_logger
from psyche_p2p.config import RunConfig
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.model.spec.param_root import ParamTree, bind_roots
from psyche_p2p.net.download.parameters import ParameterOffers, select_kept
from psyche_p2p.node.jobs.contributions import Contributions
from psyche_p2p.node.storage.capacity import KEPT_SNAPSHOTS
from psyche_p2p.optim.replica import STATE_PREFIX, compute_optimizer_roots
from psyche_p2p.training.ipc import messages
from psyche_p2p.training.ipc.formats import expect_parameters
from psyche_p2p.wire.requests import ParameterOffer

_DEMAND_ROUNDS = 2
"""The number of rounds between two snapshots that are taken on other peers' request."""
_RESTART_S = 60.0
"""A restart may spend this long on applying rounds again, or as long as a round takes."""
_DEMAND_SHARE = 20
"""Requested snapshots pause for this multiple of the time that they took, however many ask."""
_log = get_logger(__name__)


class SnapshotSource(Protocol):
    """Other peers as a source of snapshots."""

    async def fetch(self, min_round: int = 0, *, may_request: bool = True) -> ParameterOffer:
        """Download a snapshot of at least `min_round` rounds that matches the log."""

    async def fetch_past(self, max_round: int) -> ParameterOffer:
        """Download a snapshot of at most `max_round` rounds that matches the log."""

    def find_fault(self, offer: ParameterOffer) -> str | None:
        """Verify a stored snapshot against the log; return the fault or None."""


class Snapshots:
    """Index of the snapshots of this peer's tier, and of the smaller models that it offers."""

    def __init__(
        self,
        path: Path,
        store: BlobStore,
        tier: Tier,
        offers: ParameterOffers,
        history: RoundHistory,
        most_lasting: int,
    ) -> None:
        """At most `most_lasting` snapshots are safe from eviction."""
        self._most_lasting = most_lasting
        self._path = path
        self._store = store
        self.tier = tier
        self._offers = offers
        self._history = history
        self._own = [
            offer
            for offer in read_offers(path)
            if offer.tier == tier and store.has(offer.blob_hash)
        ]
        """The snapshots of this peer's tier, newest first."""
        for offer in self._own:
            offers.offer(offer, history.agreed_roots)
        self._offer_points([point.round for point in history.rewind_points])

    @property
    def own(self) -> tuple[ParameterOffer, ...]:
        return tuple(self._own)

    @property
    def oldest_round(self) -> RoundIndex | None:
        """The round of the oldest snapshot kept for restarts. Older rewind points do not count."""
        kept = select_kept(self._own, KEPT_SNAPSHOTS, self._history.agreed_roots)
        return kept[-1].param_round if kept else None

    def wanted_tiers(self) -> frozenset[Tier]:
        """Return the tiers that peers have requested since their last snapshots."""
        return self._offers.wanted_tiers()

    def find_last(self, tier: Tier) -> ParameterOffer | None:
        """Return the newest offered snapshot of a tier."""
        return next((offer for offer in self._offers.current() if offer.tier == tier), None)

    def has(self, param_round: RoundIndex, tier: Tier) -> bool:
        return any(
            (offer.param_round, offer.tier) == (param_round, tier)
            for offer in (*self._offers.current(), *self._own)
        )

    def add(self, offer: ParameterOffer, pinned: Container[RoundIndex]) -> None:
        """Offer a new snapshot, and unpin the ones that it replaces.

        Of this peer's own tier, those of `select_kept` stay, and so do the snapshots at the
        rounds in `pinned`. The oldest of those are evicted if the store needs their room.
        """
        self._store.pin(offer.blob_hash, offer.param_round)
        agreed = self._history.agreed_roots
        replaced = list(self._offers.offer(offer, agreed))
        if offer.tier == self.tier:
            # Highest round first. If two are of the same round, the one being added comes first.
            known = sorted({offer, *self._own}, key=lambda own: (-own.param_round, own != offer))
            newest, *older = known
            points = [old for old in older if old.param_round in pinned]
            lasting = [newest, *points][: self._most_lasting]
            kept = select_kept(known, KEPT_SNAPSHOTS, agreed)
            self._own = [old for old in known if old in points or old in kept]
            self._offer_points(pinned)
            replaced += [old for old in known if old not in self._own]
            _write(self._path, self._own)
            for old in known:
                if old in lasting:
                    self._store.pin(old.blob_hash, ALWAYS)
                else:
                    self._store.unpin(old.blob_hash, ALWAYS)
        for old in replaced:
            # A snapshot that is still offered stays: a joining peer may be downloading it.
            if old not in self._own and not self._offers.is_public(old.blob_hash):
                self._store.unpin(old.blob_hash, old.param_round)

    def make_room(self, pinned: Container[RoundIndex]) -> None:
        """Unpin the snapshots that the next one of this peer's tier will replace.

        A full store then evicts those for the new one, instead of the updates of auditable rounds.
        """
        staying = select_kept(self._own, KEPT_SNAPSHOTS - 1, self._history.agreed_roots)
        for old in self._own[KEPT_SNAPSHOTS - 1 :]:
            if old.param_round not in pinned and old not in staying:
                self._store.unpin(old.blob_hash, ALWAYS)
                self._store.unpin(old.blob_hash, old.param_round)

    def _offer_points(self, pinned: Container[RoundIndex]) -> None:
        self._offers.points = tuple(own for own in self._own if own.param_round in pinned)

    def check(self, offer: ParameterOffer) -> bool:
        """Hash a snapshot, and return whether it is intact. A damaged one leaves the store."""
        return check_blob(self._store, offer.blob_hash)

    def forget_lost(self) -> None:
        """Forget the snapshots that were damaged or evicted, so that new ones are taken."""
        for offer in (*self._offers.current(), *self._own):
            if not self._store.has(offer.blob_hash):
                self.forget(offer)

    def forget(self, offer: ParameterOffer) -> None:
        """Withdraw and delete an unusable snapshot."""
        self._own = [own for own in self._own if own != offer]
        self._offers.withdraw(offer.blob_hash)
        self._store.unpin(offer.blob_hash, ALWAYS)  # its good chunks may remain, as a partial blob
        self._store.remove(offer.blob_hash)
        _write(self._path, self._own)


@dataclass(frozen=True, slots=True)
class _Writing:
    """A snapshot in the background, and the task that lists it once it is stored."""

    command: messages.Snapshot
    task: asyncio.Task[None]


class SnapshotPolicy:
    """Decides when the trainer takes a snapshot, and which ones match the log.

    While rounds are trained, snapshots are written in the background. Only one is written at a
    time, since each takes a copy of the state.
    """

    def __init__(
        self,
        snapshots: Snapshots,
        source: SnapshotSource,
        history: RoundHistory,
        contributions: Contributions,
        ask: Callable[[messages.Snapshot], Awaitable[messages.Snapshotted]],
    ) -> None:
        self._snapshots = snapshots
        self.source = source
        self._history = history
        self._contributions = contributions
        self._ask = ask
        self._replay_s = 0.0
        """The time that applying the rounds since the last snapshot has taken."""
        self._next_demand_at = 0.0
        self._writing: _Writing | None = None

    async def wait_until_written(self) -> None:
        """Wait until the snapshot in the background, if any, is listed or has failed."""
        if self._writing is not None:
            await asyncio.shield(self._writing.task)  # an audit that waits may be cancelled

    def close(self) -> None:
        """Abandon the snapshot in the background. A restart replays from the one before it."""
        if self._writing is not None:
            self._writing.task.cancel()
            self._writing = None

    async def find_own(self, fits: Callable[[ParameterOffer], bool]) -> ParameterOffer | None:
        """Return the newest intact local snapshot that `fits` accepts and that matches the log."""
        await self.wait_until_written()  # a rewind or an audit may need that very one
        for offer in filter(fits, self._snapshots.own):
            if not await asyncio.to_thread(self._snapshots.check, offer):
                continue
            fault = await asyncio.to_thread(self.source.find_fault, offer)
            if fault is None:
                return offer
            _log.debug("snapshot skipped", rounds=offer.param_round, cause=fault)
        return None

    @property
    def tier(self) -> Tier:
        return self._snapshots.tier

    def keep(self, offer: ParameterOffer) -> None:
        """Add a downloaded snapshot to this peer's own."""
        self._snapshots.add(offer, self._list_pinned())

    async def take_for(self, applied: RoundIndex, tiers: frozenset[Tier]) -> None:
        """Snapshot the models for peers of these tiers and for requests, while no round is open."""
        own = self._snapshots.tier
        tiers |= {wanted for wanted in self._snapshots.wanted_tiers() if wanted >= own}
        if not tiers:
            return
        for tier in {own, *(wanted for wanted in tiers if wanted > own)}:
            await self._take(messages.Snapshot(applied, tier))

    async def take_if_point(self, applied: RoundIndex, *, in_background: bool) -> None:
        """Take a snapshot if `applied` is a rewind point, whatever share of the time that costs."""
        self._snapshots.forget_lost()  # others must not be offered what has been evicted
        if applied in self._list_pinned():
            await self._take(messages.Snapshot(applied, self._snapshots.tier, in_background))

    def note_applied(self, seconds: float) -> None:
        """Count the time of a round's step, which a restart would have to repeat."""
        self._replay_s += seconds

    async def take_if_due(
        self, applied: RoundIndex, round_s: float, *, in_background: bool
    ) -> None:
        """Take the requested snapshots within their share of the time, and one for restarts."""
        now = asyncio.get_running_loop().time()
        own = self._snapshots.tier
        if self._writing is None and now >= self._next_demand_at:
            self._next_demand_at = now
            # Peers that snapshot the same round offer the same blob. But a tier without a recent
            # offer does not wait for such a round.
            is_turn = applied % _DEMAND_ROUNDS == 0
            for tier in self._snapshots.wanted_tiers():
                if tier >= own and (is_turn or not self._is_offered(applied, tier)):
                    command = messages.Snapshot(applied, tier, in_background)
                    await self._take(command, is_requested=True)
        if self._writing is None and self._replay_s > max(_RESTART_S, round_s):
            await self._take(messages.Snapshot(applied, own, in_background))

    async def _take(self, command: messages.Snapshot, *, is_requested: bool = False) -> None:
        """Take a snapshot if it is needed, or begin it if it is for the background."""
        if self._writing is not None and self._writing.command == command:
            return
        await self.wait_until_written()
        applied = RoundIndex(command.param_round)
        tier = Tier(command.tier)
        self._snapshots.forget_lost()
        if self._snapshots.has(applied, tier):
            return
        if applied not in self._list_pinned() and not self._try_to_retire_last(applied, tier):
            return
        if not command.in_background:
            await self._write(command, is_requested=is_requested)
            return

        async def write() -> None:
            try:
                await self._write(command, is_requested=is_requested)
            except PsycheError as error:  # if the trainer has died, its next command fails too
                _log.warning("a snapshot was not written", rounds=applied, cause=str(error))
            self._writing = None  # after any other error it stays, for the next waiter to raise

        self._writing = _Writing(command, asyncio.create_task(write(), name="snapshot"))
        # Let the task start: the trainer must get its command before the next round's `Apply`.
        await asyncio.sleep(0)

    async def _write(self, command: messages.Snapshot, *, is_requested: bool) -> None:
        if command.tier == self.tier:
            self._replay_s = 0.0
            self._snapshots.make_room(self._list_pinned())
        made = await self._ask(command)
        self._snapshots.add(made.offer, self._list_pinned())
        if is_requested:
            self._next_demand_at += _DEMAND_SHARE * made.seconds
        if (oldest := self._snapshots.oldest_round) is not None:
            # A restart replays from that snapshot. The history may keep more rounds, for audits.
            first_kept = self._history.forget_before(oldest)
            self._contributions.forget_before(first_kept)

    def _list_pinned(self) -> list[RoundIndex]:
        return [point.round for point in self._history.rewind_points]

    def _is_offered(self, applied: RoundIndex, tier: Tier) -> bool:
        """Return whether a joining peer can catch up from this tier's last snapshot."""
        last = self._snapshots.find_last(tier)
        return (
            last is not None and applied - last.param_round <= self._history.intervals.point_rounds
        )

    def _try_to_retire_last(self, applied: RoundIndex, tier: Tier) -> bool:
        """Return whether a new snapshot may replace a tier's last; delete a last that is useless.

        It may once the log has agreed on the root of either. Until then it would displace the
        last just before that can be verified.
        """
        last = self._snapshots.find_last(tier)
        history = self._history
        if last is None or history.agreement(last.param_round) or history.agreement(applied):
            return True
        if last.param_round > history.agreed_through:
            return False
        self._snapshots.forget(last)  # the log went past it, so it can never be verified
        return True


def find_parameters_fault(
    store: BlobStore,
    config: RunConfig,
    offer: ParameterOffer,
    agreed: Mapping[RoundIndex, tuple[ParamRoot, ...]],
) -> str | None:
    """Verify a snapshot against the log's parameter root; return the fault or None.

    The blob is untrusted, so its shapes are validated before it is hashed. Its round is checked
    too, because the trainer continues from there.
    """
    roots = agreed.get(offer.param_round)
    if roots is None:
        return f"the log names no parameters of round {offer.param_round}"
    tree = ParamTree(config.model, offer.tier)
    optimizer_state: dict[str, NDArray[np.generic]] = {}

    def on_tensor(name: str, tensor: NDArray[np.generic]) -> None:
        if name.startswith(STATE_PREFIX):
            optimizer_state[name] = tensor
        else:
            tree.update({name: tensor})

    wanted = expect_parameters(config, offer.tier, offer.param_round, offer.size_bytes)
    reasons = validate_blob(store.read(offer.blob_hash), wanted, on_tensor)
    if reasons:
        return str(reasons[0])
    # The log's root covers the optimizer's state too. Lists of roots run from the smallest model to
    # the largest, so the snapshot's own tier is the last in its list.
    optimizer_roots = compute_optimizer_roots(config.model, offer.tier, optimizer_state)
    root = bind_roots(tree.list_roots(), optimizer_roots)[-1]
    expected = roots[config.model.max_tier - offer.tier]
    if root != expected:
        return f"param root {root.hex()[:16]}, the log says {expected.hex()[:16]}"
    return None


def read_offers(path: Path) -> list[ParameterOffer]:
    """Read a peer's snapshot list, newest first; empty if it is missing or corrupt."""
    try:
        entries = json.loads(path.read_text())
        return [
            ParameterOffer(
                Tier(entry["tier"]),
                RoundIndex(entry["param_round"]),
                BlobHash(bytes.fromhex(entry["blob"])),
                int(entry["size_bytes"]),
            )
            for entry in entries
        ]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, KeyError, TypeError) as error:
        _log.warning("snapshot list is damaged; fetching the weights", cause=str(error))
        return []


def _write(path: Path, offers: list[ParameterOffer]) -> None:
    entries = [
        {
            "tier": offer.tier,
            "param_round": offer.param_round,
            "blob": offer.blob_hash.hex(),
            "size_bytes": offer.size_bytes,
        }
        for offer in offers
    ]
    write_atomically(path, json.dumps(entries).encode())
