"""This machine's inputs to a genesis, and their comparison with the run's and other peers'."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TypeVar

from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.data.manifest import Manifest, decode_manifest, describe_difference
from psyche_p2p.errors import ConfigError, DataError, ModelError, PsycheError
from psyche_p2p.ids import BlobHash, ParamRoot, PeerId, RunId, SchemaHash, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.model.spec.schema import (
    Schema,
    decode_schema,
    describe_schema_difference,
    schema_hash,
)
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.sync.run_description import most_common_head
from psyche_p2p.node.network.bulk_endpoint import ServedRun
from psyche_p2p.node.network.find_run import describe
from psyche_p2p.node.network.peer_directory import PeerDirectory
from psyche_p2p.train.ipc.messages import Ready

_MAX_REFUSED = 1024
_POLLED = 4
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class GenesisInputs:
    """The values that this machine would put into the genesis."""

    run_id: RunId
    schema_hash: SchemaHash
    param_roots: tuple[ParamRoot, ...]
    """One root per tier, smallest sub-model first."""
    data_manifest: BlobHash
    is_held: bool = True
    """True if the initial weights are on this machine or can be computed."""


async def compute_genesis_inputs(
    config: RunConfig, ready: Ready | None, schema: SchemaHash
) -> GenesisInputs | None:
    """Compute this peer's genesis inputs; None if it cannot vouch for them.

    That applies to a witness, which has no data, and to a peer that lacks the checkpoint of a
    resumed run, unless the config names the roots of all tiers.
    """
    if ready is None:
        return None
    roots = await _first_roots(config, ready)
    if roots is None:
        return None
    manifest = ready.data_manifest
    is_held = not config.resume.param_root or len(ready.first_roots) > config.model.max_tier
    return GenesisInputs(run_id(config), schema, roots, manifest, is_held)


async def require_matching_genesis(
    head: LogHead,
    config: RunConfig,
    ready: Ready | None,
    schema: SchemaHash,
    others: OtherPeers,
) -> None:
    """Raise an error that names the difference if the local schema, data or weights do not match.

    A witness (`ready` is None) compares only its schema.
    """
    genesis = head.genesis
    if genesis.schema_hash != schema:
        field = await others.describe_schema(genesis.schema_hash)
        raise ModelError(
            f"schema mismatch: the run has {genesis.schema_hash.hex()}, this software has "
            f"{schema.hex()}" + (field and f": {field}"),
            "use the version of psyche-p2p that the run was begun with",
        )
    if ready is None:
        return
    if genesis.data_manifest != ready.data_manifest:
        file = await others.describe_data(genesis.data_manifest)
        raise DataError(
            f"the training data here ({ready.data_manifest.hex()[:16]}) is not the run's "
            f"({genesis.data_manifest.hex()[:16]})" + (file and f": {file}"),
            _data_cure(config),
        )
    if config.resume.param_root and not ready.first_roots:
        return  # the weights are fetched from peers
    roots = ready.roots
    if genesis.param_roots[: len(roots)] != roots:
        raise ModelError(
            "this software's initial weights differ from the run's",
            "use the version of psyche-p2p that the run was begun with",
        )


def require_checkpoint(config: RunConfig, ready: Ready) -> None:
    """Raise an error if this peer's --checkpoint does not match the run."""
    wanted, roots = config.resume.param_root, ready.first_roots
    if not roots:
        return
    if not wanted:
        raise ConfigError(
            f"run {config.run.name} initializes its weights from its seed, not from a checkpoint",
            "create a run that resumes from it: psyche-peer run continue CHECKPOINT --out DIR",
        )
    if len(roots) > config.model.max_tier and roots[-1].hex() != wanted:
        raise ModelError(
            f"the checkpoint's param root is {roots[-1].hex()}, run {config.run.name} begins with "
            f"{wanted}",
            "give the checkpoint that the run was made of",
        )


async def _first_roots(config: RunConfig, ready: Ready) -> tuple[ParamRoot, ...] | None:
    if not config.resume.param_root:
        roots = ready.roots
        if len(roots) > config.model.max_tier:
            return roots
        # the trainer holds only a sub-model
        return await asyncio.to_thread(initial_roots, config.model, config.run.seed)
    if len(ready.first_roots) > config.model.max_tier:
        return ready.first_roots
    named = (*config.resume.tier_roots, config.resume.param_root)
    roots = tuple(ParamRoot(bytes.fromhex(root)) for root in named)
    return roots if len(named) > config.model.max_tier else None


def _data_cure(config: RunConfig) -> str:
    if config.data.provider == "builtin":
        return "use the run's Python version; psyche-peer data manifest shows which file differs"
    return "compare with another peer's: psyche-peer data manifest --compare FILE"


NO_MANIFEST = "it did not send its data manifest"
DocumentT = TypeVar("DocumentT")


class OtherPeers:
    """Client that fetches other peers' genesis, schema and data manifest, to compare with ours."""

    def __init__(self, ours: ServedRun, client: BulkClient, directory: PeerDirectory) -> None:
        self._ours = ours
        self._client = client
        self._directory = directory
        self._refused: dict[PeerId, str] = {}
        """The reason for each invalid response, so that polling logs it only once."""

    async def fetch_genesis(self) -> LogHead | None:
        """Return the log head that most peers report; None if no peer has one."""
        run_id = self._ours.run_id
        if len(self._refused) > _MAX_REFUSED:
            self._refused.clear()  # Sybil identities are unbounded
        descriptions = await describe(self._client, self._contacts(), run_id, refused=self._refused)
        return most_common_head(descriptions)

    async def poll_genesis(self) -> LogHead | None:
        """Like `fetch_genesis`, but ask only a few peers unless one of them has a log."""
        contacts = self._contacts()
        if len(contacts) > 2 * _POLLED:
            some = random.SystemRandom().sample(contacts, _POLLED)
            answers = await describe(self._client, some, self._ours.run_id, refused=self._refused)
            if most_common_head(answers) is None and len(self._refused) <= _MAX_REFUSED:
                return None
        return await self.fetch_genesis()

    async def describe_schema(self, theirs: SchemaHash) -> str:
        """Name the first field that differs in the schema with this hash; '' if no peer has it."""
        await self._directory.refresh_with_retries()
        return await self._describe_schema(self._contacts(), theirs)

    async def describe_data(self, theirs: bytes) -> str:
        """Name the first file that differs in the manifest with this hash; '' if no peer has it."""
        await self._directory.refresh_with_retries()

        def matches(manifest: Manifest) -> bool:
            return manifest.digest == theirs

        matching = await self._first(self._contacts(), self._ask_manifest, matches)
        return "" if matching is None else self._describe_manifest(matching)

    async def explain(self, peer: PeerId, schema: SchemaHash) -> str:
        """Explain why a peer with this schema would sign another genesis; '' if unknown.

        Returns `NO_MANIFEST` if the peer has not been found or does not respond.
        """
        contact = self._directory.join_endpoints().get(peer)
        contacts = [] if contact is None else [contact]
        ours = schema_hash(self._ours.model_schema)
        if schema != ours:
            field = await self._describe_schema(contacts, schema)
            return "; ".join(
                filter(None, [f"its schema is {schema.hex()}, ours {ours.hex()}", field])
            )
        manifest = await self._first(contacts, self._ask_manifest, lambda _: True)
        return NO_MANIFEST if manifest is None else self._describe_manifest(manifest)

    def _contacts(self) -> Sequence[Contact]:
        return list(self._directory.join_endpoints().values())

    async def _describe_schema(self, contacts: Sequence[Contact], theirs: SchemaHash) -> str:
        schema = await self._first(contacts, self._ask_schema, lambda it: schema_hash(it) == theirs)
        return "" if schema is None else describe_schema_difference(self._ours.model_schema, schema)

    def _describe_manifest(self, theirs: Manifest) -> str:
        if not self._ours.manifest:
            return ""  # a witness has no data
        return describe_difference(decode_manifest(self._ours.manifest, "our own"), theirs)

    async def _ask_schema(self, contact: Contact) -> Schema:
        encoded = await self._client.schema(contact, self._ours.run_id)
        return decode_schema(encoded, f"the schema of {short_id(contact.peer)}")

    async def _ask_manifest(self, contact: Contact) -> Manifest:
        encoded = await self._client.data_files(contact, self._ours.run_id)
        return decode_manifest(encoded, f"the manifest of {short_id(contact.peer)}")

    async def _first(
        self,
        contacts: Sequence[Contact],
        ask: Callable[[Contact], Awaitable[DocumentT]],
        matches: Callable[[DocumentT], bool],
    ) -> DocumentT | None:
        """Return the first document from these peers that `matches` accepts."""
        for contact in contacts:
            try:
                document = await ask(contact)
            except PsycheError as error:
                _log.debug("no such document", peer=short_id(contact.peer), cause=str(error))
                continue
            if matches(document):
                return document
        return None
