"""The comparison of this machine's clock with those of the run's other peers."""

import asyncio

from psyche_p2p.common.clock import Clock
from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.consensus import compute_spacing
from psyche_p2p.member.member import MemberCore
from psyche_p2p.net.ask import ask_peers
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.dht.records import CLOCK_TOLERANCE_S
from psyche_p2p.node.peer_directory import PeerDirectory

_WATCH_S = 10.0
"""Seconds between two comparisons, in a small run."""
_ASKED_PEERS = 2
_REMEDY = "synchronize the clock that is wrong, for example with: timedatectl set-ntp true"
_log = get_logger(__name__)


async def watch_clocks(
    member: MemberCore, client: BulkClient, directory: PeerDirectory, clock: Clock
) -> None:
    """Log when a peer's clock departs from this one, and when it agrees again, until cancelled.

    Neither of two machines can know which is right, so each names the other. The answers decide
    nothing, and strangers are not asked.
    """
    differing: set[PeerId] = set()
    while True:
        await asyncio.sleep(_WATCH_S * compute_spacing(len(directory.members())))
        names = {
            contact: account.name or short_id(peer)
            for peer, contact in directory.join_endpoints().items()
            if (account := member.state.find_account(peer)) is not None
        }
        asked = client.entropy.sample(list(names), min(len(names), _ASKED_PEERS))
        answers = await ask_peers(asked, lambda contact: _measure_lead_s(client, contact, clock))
        for contact, lead_s in answers.results.items():
            is_off = abs(lead_s) > CLOCK_TOLERANCE_S
            if is_off and contact.peer not in differing:
                differing.add(contact.peer)
                side = "ahead of" if lead_s > 0 else "behind"
                cause = f"{names[contact]}'s clock is {abs(lead_s):,.0f} s {side} this machine's"
                _log.warning("a clock is off", cause=cause, remedy=_REMEDY)
            elif not is_off and contact.peer in differing:
                differing.remove(contact.peer)
                _log.info("the clocks agree again", peer=names[contact])


async def _measure_lead_s(client: BulkClient, contact: Contact, clock: Clock) -> float:
    """Return the seconds by which a peer's clock is ahead of ours; negative if it is behind.

    Any difference that a slow link or a sleep during the call could explain is left out.
    """
    asked_ms = clock.time_ms()
    theirs_ms = await client.time_ms(contact)
    answered_ms = clock.time_ms()
    # The peer read its clock between these two. If the clocks agree, its time lies between them.
    nearest_ms = min(max(theirs_ms, asked_ms), answered_ms)
    return (theirs_ms - nearest_ms) / 1000
