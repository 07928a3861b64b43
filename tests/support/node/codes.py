"""Invite codes as text, for tests."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from psyche_p2p.common.ids import RunId
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.node.joining.invite_code import format_invite_code, make_invite_code
from psyche_p2p.node.options import TrustedBlock


def write_code(
    run_id: RunId, addresses: Iterable[str], known: TrustedBlock | None = None, **fields: Any
) -> str:
    """Return the code of a run at these addresses; `fields` may add a voucher."""
    code = make_invite_code(run_id, map(parse_multiaddr, addresses), known)
    assert code is not None
    return format_invite_code(replace(code, **fields))
