"""Invite codes: round trip, damage detection, and discovery on the LAN."""

import pytest

from psyche_p2p.common.errors import ConfigError, Unavailable
from psyche_p2p.common.ids import BlockHash, Height, RunId, base58_encode
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.node.joining.invite_code import (
    addresses_of,
    choose_run,
    make_invite_code,
    parse_invite_code,
    trusted_block_of,
)
from psyche_p2p.node.options import TrustedBlock
from psyche_p2p.wire import encode
from psyche_p2p.wire.messages import InviteCode
from tests.support.coordinator.world import identity
from tests.support.node.codes import write_code

PREFIX = f"psyche:{PROTOCOL_VERSION}:"
RUN = RunId(b"r" * 32)
ME, OTHER = identity(1).peer_id, identity(2).peer_id
PUBLIC, HOME, DOCKER, LOCAL = (
    f"/ip4/{host}/tcp/4001" for host in ("203.0.113.7", "192.168.1.5", "172.17.0.1", "127.0.0.1")
)
BLOCK = TrustedBlock(Height(700), BlockHash(b"b" * 32))


def invited(
    *addresses: str, through: tuple[str, ...] = (), known: TrustedBlock | None = BLOCK
) -> str:
    return write_code(RUN, [*(f"{address}/p2p/{ME}" for address in addresses), *through], known)


def test_code_carries_run_addresses_and_trusted_block() -> None:
    text = invited(LOCAL, HOME, "/ip4/8.8.8.8/tcp/4001", known=BLOCK)
    assert len(text) < 220
    invitation = parse_invite_code(text)
    assert invitation.run_id == RUN
    assert trusted_block_of(invitation) == BLOCK
    assert list(map(str, addresses_of(invitation))) == [
        f"/ip4/8.8.8.8/tcp/4001/p2p/{ME}",
        f"{HOME}/p2p/{ME}",
    ]


def test_a_run_that_has_not_begun_has_no_block() -> None:
    assert trusted_block_of(parse_invite_code(invited(LOCAL, known=None))) is None


def test_loopback_address_is_used_if_there_is_no_other() -> None:
    assert list(map(str, addresses_of(parse_invite_code(invited(LOCAL))))) == [f"{LOCAL}/p2p/{ME}"]


def test_code_includes_the_bootstrap_peer() -> None:
    """A peer behind NAT may be unreachable at its own addresses."""
    through = f"{PUBLIC}/p2p/{OTHER}"
    assert [
        str(address) for address in addresses_of(parse_invite_code(invited(through=(through,))))
    ] == [through]
    assert make_invite_code(RUN, (), BLOCK) is None


def test_many_ipv6_addresses_do_not_crowd_out_the_lan() -> None:
    text = invited(*(f"/ip6/2a00::{number}/tcp/4001" for number in range(1, 5)), HOME)
    assert f"{HOME}/p2p/{ME}" in map(str, addresses_of(parse_invite_code(text)))


@pytest.mark.parametrize(("host", "peers"), [("/ip4/8.8.8.8", 4), ("/dns4/" + "a" * 250, 2)])
def test_code_names_up_to_three_hubs_that_fit(host: str, peers: int) -> None:
    hubs = tuple(f"{host}/tcp/1/p2p/{Identity.generate().peer_id}" for _ in range(6))
    assert len(parse_invite_code(invited(HOME, through=hubs)).endpoints) == peers


def test_one_wrong_or_missing_character_is_noticed() -> None:
    text = invited(HOME)
    for place in range(len(PREFIX), len(text)):
        other = "2" if text[place] != "2" else "3"
        for damaged in (text[:place] + other + text[place + 1 :], text[:place]):
            with pytest.raises(ConfigError, match=r"is damaged: .*; copy the whole invite code"):
                parse_invite_code(damaged)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "does not begin with psyche:"),
        ("psyche", "does not begin with psyche:"),
        (f"{PUBLIC}/p2p/{ME}", "does not begin with psyche:"),
        ("psyche:", "is damaged"),
        (PREFIX, "is damaged"),
        (PREFIX + "0OIl", "'0' is not a base58 character"),
        ("psyche:" + "9" * 1_000_000 + ":z", "states no protocol version"),
        (PREFIX + "z" * 1_000_000, "is damaged"),
    ],
)
def test_invalid_code_is_refused_in_one_line(text: str, reason: str) -> None:
    with pytest.raises(ConfigError) as refused:
        parse_invite_code(text)
    assert reason in str(refused.value)
    assert len(str(refused.value)) < 200


def test_malformed_body_with_valid_checksum_is_refused() -> None:
    from psyche_p2p.node.joining import invite_code as invitation

    for body in (b"\x0a\x00", encode(InviteCode(RUN, (), None, None))):
        text = PREFIX + base58_encode(invitation._check(body) + body)
        with pytest.raises(ConfigError, match="is malformed"):
            parse_invite_code(text)


def test_lan_codes_of_one_run_are_merged() -> None:
    """Invalid codes are skipped, and the unauthenticated trusted block is dropped."""
    two = write_code(RUN, [f"{HOME}/p2p/{OTHER}"], BLOCK)
    code = choose_run(["", "psyche:nonsense", invited(DOCKER), str(two)])
    assert code.run_id == RUN
    assert {address.peer for address in addresses_of(code)} == {ME, OTHER}
    assert trusted_block_of(code) is None


def test_no_run_or_several_runs_on_the_lan_is_an_error() -> None:
    with pytest.raises(Unavailable, match="no peer on this local network advertises a run; ask"):
        choose_run(["nonsense"])
    other = write_code(RunId(b"o" * 32), [f"{HOME}/p2p/{OTHER}"], None)
    with pytest.raises(ConfigError, match=r"there are 2 runs on this local network: .*; join one"):
        choose_run([invited(HOME), str(other)])
