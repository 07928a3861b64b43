"""Weight snapshots in the blob store, from which this peer restarts and others sync.

The newest of the peer's own tier are listed on disk and pinned together with every later update, so
after a crash it replays those rounds instead of downloading the model.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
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
from psyche_p2p.node.storage.capacity import KEPT_SNAPSHOTS, SNAPSHOT_ROUNDS
from psyche_p2p.optim.replica import STATE_PREFIX, compute_optimizer_roots
from psyche_p2p.train.ipc.formats import expect_parameters
from psyche_p2p.wire.requests import ParameterOffer

_AUDIT_SHARE = 4
"""Up to 1/N of the store holds older snapshots for audits."""
_log = get_logger(__name__)


class Snapshots:
    """Index of this peer's snapshots, and of the smaller tiers' that it offers."""

    def __init__(
        self,
        path: Path,
        store: BlobStore,
        tier: Tier,
        offers: ParameterOffers,
        past_rounds: int,
    ) -> None:
        """For audits, one per `SNAPSHOT_ROUNDS` of the last `past_rounds` is kept."""
        self._path = path
        self._store = store
        self.tier = tier
        self._offers = offers
        self._past_rounds = past_rounds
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
        """The round of the oldest snapshot; earlier updates are no longer needed."""
        return self._own[-1].param_round if self._own else None

    def wanted_tiers(self) -> frozenset[Tier]:
        """Return the tiers that peers have requested recently."""
        return self._offers.wanted_tiers()

    def find_last(self, tier: Tier) -> ParameterOffer | None:
        """Return the newest offered snapshot of a tier."""
        return next((offer for offer in self._offers.current() if offer.tier == tier), None)

    def has(self, param_round: RoundIndex, tier: Tier) -> bool:
        return any(
            (offer.param_round, offer.tier) == (param_round, tier)
            for offer in self._offers.current()
        )

    def add(self, offer: ParameterOffer) -> None:
        """Offer a new snapshot, and record it for restarts if it is of this peer's tier."""
        self._store.pin(offer.blob_hash, offer.param_round)
        replaced = list(self._offers.offer(offer))
        if offer.tier == self.tier:
            before = self._own
            self._own = self._choose([offer, *(old for old in before if old != offer)])
            replaced += [old for old in before if old not in self._own]
            _write(self._path, self._own)
            self._hold_newest(before)
        for old in replaced:
            if old not in self._own and not self._offers.is_public(old.blob_hash):
                self._store.unpin(old.blob_hash, old.param_round)

    def _hold_newest(self, before: list[ParameterOffer]) -> None:
        """Pin the newest permanently: restarts need it, and other peers may have evicted theirs."""
        newest = self._own[0].blob_hash
        self._store.pin(newest, ALWAYS)
        for old in before:
            if old.blob_hash != newest:
                self._store.unpin(old.blob_hash, ALWAYS)

    def _choose(self, newest_first: list[ParameterOffer]) -> list[ParameterOffer]:
        """Select the snapshots to keep: the newest, and the first of each auditable interval.

        For a large model only the latest intervals fit.
        """
        newest, older = newest_first[:KEPT_SNAPSHOTS], newest_first[KEPT_SNAPSHOTS:]
        since = newest[0].param_round - self._past_rounds - SNAPSHOT_ROUNDS
        firsts = {offer.param_round // SNAPSHOT_ROUNDS: offer for offer in older}
        room = self._store.max_bytes // _AUDIT_SHARE // newest[0].size_bytes
        most = room if self._past_rounds > 0 else 0
        return newest + [offer for offer in firsts.values() if offer.param_round > since][:most]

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
