"""The genesis: made by the founder, fetched by all others, and compared with local inputs."""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Sequence

from psyche_p2p.common.errors import DataError, ModelError, Unavailable
from psyche_p2p.common.ids import Height, ParamRoot, PeerId, SchemaHash, short_id
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.consensus import IdentitySigner
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.data.manifest import Manifest, decode_manifest, describe_difference
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.model.spec.schema import (
    Schema,
    decode_schema,
    describe_schema_difference,
    schema_hash,
)
from psyche_p2p.net.ask import ask_peers
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.download.log_fetch import END_GRACE_S
from psyche_p2p.net.download.run_description import most_common_head
from psyche_p2p.node.endpoints.bulk_endpoint import ServedRun
from psyche_p2p.node.joining.find_run import describe
from psyche_p2p.node.peer_directory import PeerDirectory
from psyche_p2p.training.ipc.messages import Ready
from psyche_p2p.wire import Join
from psyche_p2p.wire.commands import Admit, Genesis

_MAX_REFUSED = 1024
"""The most peers whose invalid responses are remembered."""
_HEDGE_S = 2.0
_FIRST_ANSWER_S = 8.0
"""Seconds that a roll call waits while no peer has answered.

It is shorter than a call's own deadline, after which a silent peer could not be told from one whose
call has merely failed.
"""
_POLLED = 4
"""The number of peers that are asked whether a genesis exists, before all are asked for theirs."""


async def make_genesis(config: RunConfig, ready: Ready, founder: Identity, join: Join) -> Genesis:
    """Build the genesis from the founder's model and data, at the time of its join."""
    signature = IdentitySigner(founder, run_id(config)).seal(join).signature
    return Genesis(
        run_id=run_id(config),
        time_ms=join.nonce,
        schema_hash=join.schema_hash,
        param_roots=await _first_roots(config, ready),
        data_manifest=ready.data_manifest,
        members=(Admit(founder.peer_id, join, signature),),
    )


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
        detail = f": {field}" if field else ""
        raise ModelError(
            f"schema mismatch: the run has {genesis.schema_hash.hex()}, this software has "
            f"{schema.hex()}{detail}",
            "use the version of psyche-p2p that the run was started with",
        )
    if ready is None:
        return
    if genesis.data_manifest != ready.data_manifest:
        file = await others.describe_data(genesis.data_manifest)
        detail = f": {file}" if file else ""
        raise DataError(
            f"the training data here ({ready.data_manifest.hex()[:16]}) is not the run's "
            f"({genesis.data_manifest.hex()[:16]}){detail}",
            _data_remedy(config),
        )
    if config.resume.param_root and not ready.first_roots:
        return  # the weights are fetched from peers
    roots = ready.roots
    # Roots run from the smallest model to the full one, so a sub-model has only the first ones.
    if genesis.param_roots[: len(roots)] != roots:
        raise ModelError(
            "this software's initial weights differ from the run's",
            "use the version of psyche-p2p that the run was started with",
        )


async def _first_roots(config: RunConfig, ready: Ready) -> tuple[ParamRoot, ...]:
    """Return the initial roots of every tier, also if the founder trains only a sub-model."""
    if not config.resume.param_root:
        roots = ready.roots
        # There is one root for each tier held, so this is the full model.
        if len(roots) > config.model.max_tier:
            return roots
        # the trainer holds only a sub-model
        return await asyncio.to_thread(initial_roots, config)
    if len(ready.first_roots) > config.model.max_tier:
        return ready.first_roots
    raise ModelError(
        "the checkpoint is a slice, and a run's founder needs the full model",
        "start a peer with the full model first, and then join with this one",
    )


def _data_remedy(config: RunConfig) -> str:
    if config.data.provider == "builtin":
        return "use the version of psyche-p2p that the run was created with"
    return "copy the data of a peer in the run, and give it as --data-dir"


class OtherPeers:
    """Client that fetches other peers' genesis, schema and data manifest, to compare with ours."""

    def __init__(self, ours: ServedRun, client: BulkClient, directory: PeerDirectory) -> None:
        self._ours = ours
        self._client = client
        self._directory = directory
        self._refused: dict[PeerId, str] = {}
        """The reason for each invalid response, so that polling logs it only once."""
        self.silent: set[PeerId] = set()
        """The peers that did not answer the last roll call. `list_contacts` leaves them out."""

    async def call_roll(self) -> None:
        """Call every peer and note the silent ones, so that no later step waits for them."""
        answers = await ask_peers(
            self._directory.join_endpoints().values(),
            lambda contact: self._client.log(contact, Height(1), 1),
            lambda answers: END_GRACE_S if answers.results else _FIRST_ANSWER_S,
        )
        self.silent = {contact.peer for contact in answers.pending}

    async def fetch_genesis(self, entropy: random.Random) -> LogHead | None:
        """Return the log head that most peers report; None if the peers asked have none."""
        contacts = self.list_contacts()
        if len(contacts) > 2 * _POLLED:  # many joiners may be waiting for the founder
            some = entropy.sample(contacts, _POLLED)
            if await self._ask_head(some) is None:
                return None
        return await self._ask_head(contacts)

    async def _ask_head(self, contacts: Sequence[Contact]) -> LogHead | None:
        if len(self._refused) > _MAX_REFUSED:
            self._refused.clear()  # Sybil identities are unbounded
        described = await describe(self._client, contacts, self._ours.run_id, refused=self._refused)
        return most_common_head(described)

    async def describe_schema(self, theirs: SchemaHash) -> str | None:
        """Name the first field in which the schema with hash `theirs` differs from ours.

        Returns None if no peer serves that schema.
        """
        await self._directory.refresh_with_retries()
        contacts = self.list_contacts()
        schema = await self._first(contacts, self._ask_schema, lambda it: schema_hash(it) == theirs)
        if schema is None:
            return None
        return describe_schema_difference(self._ours.model_schema, schema)

    async def describe_data(self, theirs: bytes) -> str | None:
        """Name the first file in which the manifest with hash `theirs` differs from ours.

        Returns None if no peer serves that manifest.
        """
        await self._directory.refresh_with_retries()

        def matches(manifest: Manifest) -> bool:
            return manifest.digest == theirs

        matching = await self._first(self.list_contacts(), self._ask_manifest, matches)
        if matching is None or not self._ours.manifest:
            return None
        return describe_difference(decode_manifest(self._ours.manifest, "our own"), matching)

    def list_contacts(self) -> Sequence[Contact]:
        """List the join endpoints of all peers except the silent ones."""
        endpoints = self._directory.join_endpoints()
        return [contact for peer, contact in endpoints.items() if peer not in self.silent]

    async def _ask_schema(self, contact: Contact) -> Schema:
        encoded = await self._client.schema(contact, self._ours.run_id)
        return decode_schema(encoded, f"the schema of {short_id(contact.peer)}")

    async def _ask_manifest(self, contact: Contact) -> Manifest:
        encoded = await self._client.data_files(contact, self._ours.run_id)
        return decode_manifest(encoded, f"the manifest of {short_id(contact.peer)}")

    async def _first[DocumentT](
        self,
        contacts: Sequence[Contact],
        ask: Callable[[Contact], Awaitable[DocumentT]],
        matches: Callable[[DocumentT], bool],
    ) -> DocumentT | None:
        """Return the first document from these peers that `matches` accepts."""

        async def find(contact: Contact) -> DocumentT:
            if not matches(document := await ask(contact)):
                raise Unavailable(f"peer {short_id(contact.peer)} has another document")
            return document

        answers = await ask_peers(
            contacts, find, lambda answers: 0 if answers.results else math.inf, hedge_s=_HEDGE_S
        )
        return next(iter(answers.results.values()), None)
