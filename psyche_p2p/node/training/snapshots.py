"""Which parameters this peer has stored as blobs: where a restart begins, and what others fetch.

The newest of its own tier are remembered on disk and pinned in the store together with every update
since, so that a peer that is killed replays what came after instead of asking others for the model.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.blobs import BlobStore, validate_blob
from psyche_p2p.blobs.store import ALWAYS
from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.errors import StorageError
from psyche_p2p.files import write_atomically
from psyche_p2p.ids import BlobHash, ParamRoot, RoundIndex, Tier
from psyche_p2p.log import get_logger
from psyche_p2p.model.spec.param_root import ParamTree
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tokenizer_files import (
    bundled_files,
    describe_companions,
    split_companions,
)
from psyche_p2p.net.sync.parameters import ParameterOffers
from psyche_p2p.text import round_off
from psyche_p2p.train.ipc.formats import expect_parameters
from psyche_p2p.train.ipc.messages import Snapshotted
from psyche_p2p.wire.requests import ParameterOffer

SNAPSHOT_ROUNDS = 16
_KEPT = 2
_AUDIT_SHARE = 4
"""One part in so many of the store holds older ones, for audits."""
_USUAL_BYTES = 16 << 30
_FLOAT_BYTES = 4
_PEERS, _UPDATE_BITS = 16, 0.35
"""For how many a store has room, and what each says of a parameter in a round."""
_log = get_logger(__name__)


def choose_store_bytes(model: ModelConfig) -> int:
    """Room for those that are kept, two that are on their way, and the updates since.

    If peers are more, or snapshots further apart, the store lets go of the earliest rounds.
    """
    updates = (_KEPT * SNAPSHOT_ROUNDS + 1) * _PEERS * _UPDATE_BITS / 8
    each = (_KEPT + 2) * _FLOAT_BYTES + updates
    return max(_USUAL_BYTES, int(count_parameters(model) * each))


def limit_to_disk(store_bytes: int, folder: Path, reserved_bytes: int = 0) -> int:
    """As much of that as the disk has for a store in this folder; a quarter is for checkpoints.

    `reserved_bytes` of the free space are left for downloads.
    """
    held = BlobStore.open(folder, store_bytes).usage().size_bytes
    return min(store_bytes, max(0, held + shutil.disk_usage(folder).free - reserved_bytes) * 3 // 4)


def require_room(model: ModelConfig, tier: Tier | None, store_bytes: int, folder: Path) -> None:
    """StorageError if a trainer could not keep the run's parameters even once."""
    needed = 0 if tier is None else _FLOAT_BYTES * count_parameters(model, tier)
    if needed > store_bytes:
        raise StorageError(
            f"the run's parameters take {round_off(needed / 1e9)} GB, and the store in "
            f"{str(folder)!r} may have {round_off(store_bytes / 1e9)}",
            "free some space there, name a folder on a larger disk with --home, or if you gave "
            "--store-gb, give more",
        )


class Snapshots:
    """This peer's own, newest first, and what it offers of them and of smaller tiers."""

    def __init__(
        self,
        path: Path,
        store: BlobStore,
        tier: Tier,
        offers: ParameterOffers,
        past_rounds: int,
    ) -> None:
        """For audits one in `SNAPSHOT_ROUNDS` is kept of the last `past_rounds`."""
        self._path = path
        self._store = store
        self.tier = tier
        self._offers = offers
        self._past_rounds = past_rounds
        self._own = [
            one for one in read_offers(path) if one.tier == tier and store.has(one.blob_hash)
        ]
        for one in self._own:
            offers.offer(one)

    @property
    def own(self) -> tuple[ParameterOffer, ...]:
        return tuple(self._own)

    @property
    def oldest_round(self) -> RoundIndex | None:
        """Updates before this round are of no more use to us."""
        return self._own[-1].param_round if self._own else None

    def wanted_tiers(self) -> frozenset[Tier]:
        """The tiers that others asked for lately."""
        return self._offers.wanted_tiers()

    def find_last(self, tier: Tier) -> ParameterOffer | None:
        """The newest of a tier."""
        return next((one for one in self._offers.current() if one.tier == tier), None)

    def has(self, param_round: RoundIndex, tier: Tier) -> bool:
        return any(
            (one.param_round, one.tier) == (param_round, tier) for one in self._offers.current()
        )

    def add(self, made: Snapshotted) -> None:
        """Offer a new snapshot; of our own tier also begin the next restart with it."""
        offer = ParameterOffer(
            Tier(made.tier),
            RoundIndex(made.param_round),
            BlobHash(bytes.fromhex(made.blob)),
            made.size_bytes,
        )
        self._store.pin(offer.blob_hash, offer.param_round)
        replaced = list(self._offers.offer(offer))
        if offer.tier == self.tier:
            before = self._own
            self._own = self._choose([offer, *(one for one in before if one != offer)])
            replaced += [one for one in before if one not in self._own]
            _write(self._path, self._own)
            self._hold_newest(before)
        for one in replaced:
            if one not in self._own and not self._offers.is_public(one.blob_hash):
                self._store.unpin(one.blob_hash, one.param_round)

    def _hold_newest(self, before: list[ParameterOffer]) -> None:
        """A restart begins with it, and if all peers' stores are full nobody else may have one."""
        newest = self._own[0].blob_hash
        self._store.pin(newest, ALWAYS)
        for one in before:
            if one.blob_hash != newest:
                self._store.unpin(one.blob_hash, ALWAYS)

    def _choose(self, newest_first: list[ParameterOffer]) -> list[ParameterOffer]:
        """What a restart needs, and the first of each stretch that audits may be about.

        Of a large model there is room for only the last of these.
        """
        newest, older = newest_first[:_KEPT], newest_first[_KEPT:]
        since = newest[0].param_round - self._past_rounds - SNAPSHOT_ROUNDS
        firsts = {one.param_round // SNAPSHOT_ROUNDS: one for one in older}
        room = self._store.max_bytes // _AUDIT_SHARE // newest[0].size_bytes
        most = room if self._past_rounds > 0 else 0
        return newest + [one for one in firsts.values() if one.param_round > since][:most]

    def forget(self, offer: ParameterOffer) -> None:
        """It turned out to be no good."""
        self._own = [one for one in self._own if one != offer]
        self._offers.withdraw(offer.blob_hash)
        self._store.remove(offer.blob_hash)
        _write(self._path, self._own)


def find_parameters_fault(
    store: BlobStore,
    config: RunConfig,
    offer: ParameterOffer,
    agreed: Mapping[RoundIndex, tuple[ParamRoot, ...]],
) -> str | None:
    """Why a blob is not the parameters that the log names; None if it is.

    Its shape is checked first: a stranger made it, and hashing what fits no model would fail. So
    is the round it says it is of, because the trainer goes on from there.
    """
    roots = agreed.get(offer.param_round)
    if roots is None:
        return f"the log names no parameters of round {offer.param_round}"
    tree, companions = ParamTree(config.model, offer.tier), dict[str, bytes]()

    def look_at(name: str, tensor: NDArray[np.generic]) -> None:
        parameters, files = split_companions({name: tensor})
        tree.update(parameters)
        companions.update(files)

    wanted = expect_parameters(config, offer.tier, offer.param_round, offer.size_bytes)
    reasons = validate_blob(store.read(offer.blob_hash), wanted, look_at)
    if reasons:
        return str(reasons[0])
    if describe_companions(companions) != bundled_files(config.model):
        return "the tokenizer's files in it are not those of the run"
    found = tree.root()
    expected = roots[config.model.max_tier - offer.tier]
    if found != expected:
        return f"param root {found.hex()[:16]}, the log says {expected.hex()[:16]}"
    return None


def read_offers(path: Path) -> list[ParameterOffer]:
    """What a peer's list says that it keeps, newest first; nothing if the list is damaged."""
    try:
        entries = json.loads(path.read_text())
        return [
            ParameterOffer(
                Tier(one["tier"]),
                RoundIndex(one["param_round"]),
                BlobHash(bytes.fromhex(one["blob"])),
                int(one["size_bytes"]),
            )
            for one in entries
        ]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, KeyError, TypeError) as error:
        _log.warning("the list of snapshots is damaged: parameters are fetched", cause=str(error))
        return []


def _write(path: Path, offers: list[ParameterOffer]) -> None:
    entries = [
        {
            "tier": one.tier,
            "param_round": one.param_round,
            "blob": one.blob_hash.hex(),
            "size_bytes": one.size_bytes,
        }
        for one in offers
    ]
    write_atomically(path, json.dumps(entries).encode())
