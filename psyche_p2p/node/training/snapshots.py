"""Weight snapshots in the blob store, from which this peer restarts and others sync.

The newest of the peer's own tier are listed on disk and pinned together with every later update, so
after a crash it replays those rounds instead of downloading the model. Those of the log's
rewind points are kept too, for audits and rewinds.
"""

from __future__ import annotations

import json
from collections.abc import Container, Mapping
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.blobs import BlobStore, validate_blob
from psyche_p2p.blobs.store import ALWAYS
from psyche_p2p.config import RunConfig
from psyche_p2p.files import write_atomically
from psyche_p2p.ids import BlobHash, ParamRoot, RoundIndex, Tier
from psyche_p2p.log import get_logger
from psyche_p2p.model.spec.param_root import ParamTree, bind_roots
from psyche_p2p.model.spec.tokenizer_files import (
    bundled_files,
    describe_tokenizer_files,
    split_tokenizer_files,
)
from psyche_p2p.net.sync.parameters import ParameterOffers
from psyche_p2p.node.storage.capacity import KEPT_SNAPSHOTS
from psyche_p2p.optim.replica import STATE_PREFIX, compute_optimizer_roots
from psyche_p2p.training.ipc.formats import expect_parameters
from psyche_p2p.wire.requests import ParameterOffer

_POINTS_SHARE = 2
"""Up to 1/N of the store holds the snapshots of rewind points."""
_log = get_logger(__name__)


class Snapshots:
    """Index of this peer's snapshots, and of the smaller tiers' that it offers."""

    def __init__(
        self,
        path: Path,
        store: BlobStore,
        tier: Tier,
        offers: ParameterOffers,
    ) -> None:
        self._path = path
        self._store = store
        self.tier = tier
        self._offers = offers
        self._own = [
            offer
            for offer in read_offers(path)
            if offer.tier == tier and store.has(offer.blob_hash)
        ]
        for offer in self._own:
            offers.offer(offer)

    @property
    def own(self) -> tuple[ParameterOffer, ...]:
        return tuple(self._own)

    @property
    def oldest_round(self) -> RoundIndex | None:
        """The round of the oldest snapshot from which this peer may restart."""
        return self._own[:KEPT_SNAPSHOTS][-1].param_round if self._own else None

    def wanted_tiers(self) -> frozenset[Tier]:
        """Return the tiers that peers have requested recently."""
        return self._offers.wanted_tiers()

    def find_last(self, tier: Tier) -> ParameterOffer | None:
        """Return the newest offered snapshot of a tier."""
        return next((offer for offer in self._offers.current() if offer.tier == tier), None)

    def has(self, param_round: RoundIndex, tier: Tier) -> bool:
        return any(
            (offer.param_round, offer.tier) == (param_round, tier)
            for offer in (*self._offers.current(), *self._own)
        )

    def add(self, offer: ParameterOffer, points: Container[RoundIndex]) -> None:
        """Offer a new snapshot. Of this peer's tier, keep the newest and those of these rounds."""
        self._store.pin(offer.blob_hash, offer.param_round)
        replaced = list(self._offers.offer(offer))
        if offer.tier == self.tier:
            known = sorted({offer, *self._own}, key=lambda own: (-own.param_round, own != offer))
            lasting = self._choose_lasting(known, points)
            self._own = [old for old in known if old in lasting or old in known[:KEPT_SNAPSHOTS]]
            replaced += [old for old in known if old not in self._own]
            _write(self._path, self._own)
            for old in known:
                (self._store.pin if old in lasting else self._store.unpin)(old.blob_hash, ALWAYS)
        for old in replaced:
            if old not in self._own and not self._offers.is_public(old.blob_hash):
                self._store.unpin(old.blob_hash, old.param_round)

    def _choose_lasting(
        self, newest_first: list[ParameterOffer], points: Container[RoundIndex]
    ) -> list[ParameterOffer]:
        """Select the snapshots that are never evicted: the newest, and the points that fit.

        The oldest point comes first, because every rewind can end there.
        """
        newest, *older = newest_first
        kept = [old for old in older if old.param_round in points]
        room = self._store.max_bytes // _POINTS_SHARE // newest.size_bytes
        return [newest, *(*kept[-1:], *kept[:-1])[: max(0, room - 1)]]

    def forget(self, offer: ParameterOffer) -> None:
        """Withdraw and delete an unusable snapshot."""
        self._own = [own for own in self._own if own != offer]
        self._offers.withdraw(offer.blob_hash)
        self._store.remove(offer.blob_hash)
        _write(self._path, self._own)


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
    tree, tokenizer_files = ParamTree(config.model, offer.tier), dict[str, bytes]()
    optimizer_state: dict[str, NDArray[np.generic]] = {}

    def on_tensor(name: str, tensor: NDArray[np.generic]) -> None:
        if name.startswith(STATE_PREFIX):
            optimizer_state[name] = tensor
            return
        parameters, files = split_tokenizer_files({name: tensor})
        tree.update(parameters)
        tokenizer_files.update(files)

    wanted = expect_parameters(config, offer.tier, offer.param_round, offer.size_bytes)
    reasons = validate_blob(store.read(offer.blob_hash), wanted, on_tensor)
    if reasons:
        return str(reasons[0])
    if describe_tokenizer_files(tokenizer_files) != bundled_files(config.model):
        return "the tokenizer's files in it are not those of the run"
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
