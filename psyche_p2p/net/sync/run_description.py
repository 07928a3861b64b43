"""What a run is, from a peer that is in it: the first thing that a newcomer asks for, and checks.

Nothing here has to be believed: the configuration must hash to the run's id, and the genesis must
carry its founders' signatures. Height, offers and losses are claims; whoever follows the first two
finds out, and the losses are only shown.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median, median_low

from psyche_p2p.config import RunConfig, decode_run_config
from psyche_p2p.consensus import SignatureChecker, find_unfounded
from psyche_p2p.coordinator import genesis_hash
from psyche_p2p.coordinator.log_format import BrokenLog, LogHead, begin_log
from psyche_p2p.coordinator.state.rules import MAX_FOUNDER_BYTES
from psyche_p2p.errors import WireError
from psyche_p2p.hashing import hash_bytes
from psyche_p2p.ids import MAX_TIER, BlockHash, Height, RunId, Tier, short_id
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.transport.protocol import MAX_OFFERS, Misbehaviour
from psyche_p2p.wire import Certificate, decode
from psyche_p2p.wire.commands import Genesis
from psyche_p2p.wire.requests import LossReport, ParameterOffer, RunDescription


@dataclass(frozen=True, slots=True)
class Description:
    """A run as one peer describes it."""

    contact: Contact
    config: RunConfig
    head: LogHead | None
    """What the log begins with; None while the run has not begun."""
    height: Height
    offers: tuple[ParameterOffer, ...]
    losses: tuple[LossReport, ...]


async def fetch_description(
    client: BulkClient, contact: Contact, run_id: RunId, wanted: Tier | None = None
) -> Description:
    """The run of this id as the peer describes it; says that parameters of a tier are `wanted`.

    UnknownRun if the peer is not in it, Misbehaviour (naming the peer) if the description is not
    of this run, a ConfigError if it is and this software cannot read it.
    """
    told = await client.describe(contact, run_id, wanted)
    _require_config(contact, told.config, run_id)
    config = decode_run_config(told.config, f"the configuration from {short_id(contact.peer)}")
    _require_possible_size(contact, told, config)
    # in a thread: hundreds of founders' signatures take longer than anybody here should wait
    head = await asyncio.to_thread(_read_head, contact, told, config, run_id)
    if len(told.offers) > MAX_OFFERS or any(one.tier > MAX_TIER for one in told.offers):
        raise _misbehaviour(contact, "offers of parameters that no run has")
    if len(told.losses) > MAX_TIER + 2:
        raise _misbehaviour(contact, "more losses than a run has")
    return Description(contact, config, head, told.height, told.offers, told.losses)


def typical_losses(descriptions: Sequence[Description]) -> tuple[LossReport, ...]:
    """What most of them say of the loss, the training's first: one that lies does not count."""
    said: dict[Tier | None, list[LossReport]] = {}
    for report in (report for one in descriptions for report in one.losses):
        said.setdefault(report.tier, []).append(report)
    return tuple(
        LossReport(
            tier,
            median_low(one.rounds for one in said[tier]),
            median(one.loss for one in said[tier]),
        )
        for tier in sorted(said, key=lambda tier: -1 if tier is None else tier)
    )


def most_described(descriptions: Sequence[Description]) -> LogHead | None:
    """The beginning that most of these peers describe, of equals the one of the longest log.

    Who has a founding of its own can sign it, and claim any height: one such peer among many must
    not decide which run a newcomer joins.
    """
    begun: dict[BlockHash, list[Description]] = {}
    for one in descriptions:
        if one.head is not None:
            begun.setdefault(genesis_hash(one.head.genesis), []).append(one)
    if not begun:
        return None
    most = max(begun, key=lambda of: (len(begun[of]), max(one.height for one in begun[of]), of))
    return begun[most][0].head


def _require_config(contact: Contact, config: bytes, run_id: RunId) -> None:
    found = hash_bytes(config)
    if found != run_id:
        raise _misbehaviour(
            contact, f"a config whose hash differs: {found.hex()}, the run's id is {run_id.hex()}"
        )


def _require_possible_size(contact: Contact, told: RunDescription, config: RunConfig) -> None:
    """Reading a genesis takes a thousand times as long as sending it: look at its size first."""
    size_bytes, most = len(told.genesis or b""), config.members.max_members * MAX_FOUNDER_BYTES
    if size_bytes > most:
        cause = f"a genesis that cannot be read: {size_bytes} bytes, at most {most} are possible"
        raise _misbehaviour(contact, cause)


def _read_head(
    contact: Contact, told: RunDescription, config: RunConfig, run_id: RunId
) -> LogHead | None:
    if told.genesis is None:
        return None
    try:
        genesis = decode(Genesis, told.genesis)
        founding = None if told.founding is None else decode(Certificate, told.founding)
    except WireError as error:
        raise _misbehaviour(contact, f"a genesis that cannot be read: {error.cause}") from error
    if genesis.run_id != run_id:
        raise _misbehaviour(contact, f"the genesis of run {short_id(genesis.run_id)}")
    head = LogHead(config, genesis, founding)
    unfounded = find_unfounded(head, SignatureChecker(run_id))
    if unfounded is not None:
        raise _misbehaviour(contact, f"a genesis that founds nothing: {unfounded}")
    try:
        begin_log(head)
    except BrokenLog as error:
        raise _misbehaviour(contact, f"a genesis that begins nothing: {error.reason}") from error
    return head


def _misbehaviour(contact: Contact, what: str) -> Misbehaviour:
    cure = "ask another peer, and check the run's id"
    return Misbehaviour(f"peer {short_id(contact.peer)} gave {what}", cure)
