"""Fetching and verifying a run's description: the first step of a joining peer.

The config must hash to the run id, and the genesis must carry its founder's signature. The log's
height and the offered snapshots are mere claims, which are verified when they are used. The losses
are only displayed.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median, median_low

from psyche_p2p.common.errors import WireError
from psyche_p2p.common.ids import MAX_TIER, BlockHash, Height, RunId, Signature, Tier, short_id
from psyche_p2p.config import RunConfig, decode_run_config
from psyche_p2p.coordinator import genesis_hash
from psyche_p2p.coordinator.log_format import BrokenLog, LogHead, begin_log
from psyche_p2p.coordinator.state.rules import MAX_ADMIT_BYTES
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.bulk.protocol import MAX_OFFERS, Misbehaviour
from psyche_p2p.wire import decode
from psyche_p2p.wire.commands import Genesis
from psyche_p2p.wire.requests import LossReport, ParameterOffer, RunDescription


@dataclass(frozen=True, slots=True)
class Description:
    """A run as one peer describes it."""

    contact: Contact
    config: RunConfig
    head: LogHead | None
    """The start of the log (not its tip): config and signed genesis. None until there is one."""
    height: Height
    offers: tuple[ParameterOffer, ...]
    losses: tuple[LossReport, ...]


async def fetch_description(
    client: BulkClient, contact: Contact, run_id: RunId, wanted: Tier | None = None
) -> Description:
    """Fetch and verify a peer's description of a run; `wanted` requests a snapshot of that tier.

    Raises:
        UnknownRun: The peer is not in the run.
        Misbehaviour: The description is invalid or of another run; the message names the peer.
        ConfigError: The config is authentic, but this version cannot read it.
    """
    described = await client.describe(contact, run_id, wanted)
    _require_config(contact, described.config, run_id)
    config = decode_run_config(described.config, f"the configuration from {short_id(contact.peer)}")
    _require_possible_size(contact, described, config)
    # in a thread: a hostile founder's genesis may hold hundreds of signed joins
    head = await asyncio.to_thread(_read_head, contact, described, config, run_id)
    has_impossible_tier = any(offer.tier > MAX_TIER for offer in described.offers)
    if len(described.offers) > MAX_OFFERS or has_impossible_tier:
        raise _misbehaviour(contact, "offers of parameters that no run has")
    if len(described.losses) > MAX_TIER + 2:  # the training loss, and one for each tier from 0 on
        raise _misbehaviour(contact, "more losses than a run has")
    return Description(contact, config, head, described.height, described.offers, described.losses)


def median_losses(descriptions: Sequence[Description]) -> tuple[LossReport, ...]:
    """Return the median reported losses, training loss first; the median resists false reports."""
    by_tier: dict[Tier | None, list[LossReport]] = {}
    for description in descriptions:
        for report in description.losses:
            by_tier.setdefault(report.tier, []).append(report)
    return tuple(
        LossReport(
            tier,
            median_low(report.rounds for report in by_tier[tier]),
            median(report.loss for report in by_tier[tier]),
            median_low(report.samples for report in by_tier[tier]),
        )
        for tier in sorted(by_tier, key=lambda tier: -1 if tier is None else tier)
    )


def most_common_head(descriptions: Sequence[Description]) -> LogHead | None:
    """Return the genesis that most peers describe; ties go to the longest claimed log.

    A Byzantine founder can sign a second genesis and claim any height, so no single peer may decide
    which chain a joining peer follows.
    """
    by_genesis: dict[BlockHash, list[Description]] = {}
    for description in descriptions:
        if description.head is not None:
            by_genesis.setdefault(genesis_hash(description.head.genesis), []).append(description)
    if not by_genesis:
        return None

    def rank(genesis: BlockHash) -> tuple[int, Height, BlockHash]:
        backers = by_genesis[genesis]
        return len(backers), max(backer.height for backer in backers), genesis

    return by_genesis[max(by_genesis, key=rank)][0].head


def _require_config(contact: Contact, config: bytes, run_id: RunId) -> None:
    config_hash = hash_bytes(config)
    if config_hash != run_id:
        raise _misbehaviour(
            contact,
            f"a config whose hash differs: {config_hash.hex()}, the run's id is {run_id.hex()}",
        )


def _require_possible_size(contact: Contact, described: RunDescription, config: RunConfig) -> None:
    """Raise Misbehaviour for an oversized genesis, before anything decodes it.

    Decoding a genesis costs 1,000 times as much as sending it.
    """
    size_bytes = len(described.genesis or b"")
    limit = config.members.max_members * MAX_ADMIT_BYTES
    if size_bytes > limit:
        cause = f"a genesis that cannot be read: {size_bytes} bytes, at most {limit} are possible"
        raise _misbehaviour(contact, cause)


def _read_head(
    contact: Contact, described: RunDescription, config: RunConfig, run_id: RunId
) -> LogHead | None:
    if described.genesis is None:
        return None
    try:
        genesis = decode(Genesis, described.genesis)
    except WireError as error:
        raise _misbehaviour(contact, f"a genesis that cannot be read: {error.cause}") from error
    if genesis.run_id != run_id:
        raise _misbehaviour(contact, f"the genesis of run {short_id(genesis.run_id)}")
    head = LogHead(config, genesis, described.signature or Signature(b""))
    try:
        begin_log(head)  # called only to validate the genesis and its signature
    except BrokenLog as error:
        raise _misbehaviour(contact, f"a genesis that begins nothing: {error.reason}") from error
    return head


def _misbehaviour(contact: Contact, what: str) -> Misbehaviour:
    remedy = "ask another peer, and check the run's id"
    return Misbehaviour(f"peer {short_id(contact.peer)} gave {what}", remedy)
