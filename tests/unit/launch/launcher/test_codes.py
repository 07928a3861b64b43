"""The text of a code, and its terms."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import pytest

from psyche_p2p.common.errors import ConfigError, VersionError
from psyche_p2p.common.ids import base58_decode, base58_encode
from psyche_p2p.common.text import is_printable
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.launch.launcher.admission import Grant, admit
from psyche_p2p.launch.launcher.codes import Code, _check, format_code, parse_code
from psyche_p2p.launch.launcher.protocol import HELLO_BYTES, Hello, Verdict
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.node.joining.invite_code import parse_invite_code

_ADDRESSES = ("/ip4/10.0.0.1/tcp/1", "/ip6/fd00::1/tcp/2", "/dns4/pod.example.org/tcp/3")
_CODE = Code(
    Identity.generate(Random(0)).peer_id, bytes(range(16)), tuple(map(parse_multiaddr, _ADDRESSES))
)
_TEXT = format_code(_CODE)


def test_only_the_whole_code_is_understood() -> None:
    assert parse_code(_TEXT) == _CODE
    for index in range(len(_TEXT)):
        with pytest.raises(ConfigError):
            parse_code(_TEXT[:index] + _TEXT[index + 1 :])


def test_code_for_something_else_names_its_remedy() -> None:
    with pytest.raises(ConfigError, match="psyche-peer launch --join"):
        parse_invite_code(_TEXT)
    with pytest.raises(ConfigError, match="psyche-peer join"):
        parse_code("psyche:12:abc")
    with pytest.raises(VersionError, match="same psyche-p2p"):
        parse_code("psyche:launch1:abc")


def test_forged_codes_and_greetings_crash_nothing() -> None:
    random = Random(0)
    prefix, _, digits = _TEXT.rpartition(":")
    whole = base58_decode(digits)[4:]
    for _ in range(2000):
        body = bytearray(whole[: random.randint(1, 2 * len(whole))])
        body[random.randrange(len(body))] = random.randrange(256)
        with suppress(ConfigError):
            parse_code(f"{prefix}:{base58_encode(_check(bytes(body)) + body)}")
        assert is_printable(Hello.decode(random.randbytes(HELLO_BYTES)).name)


def test_only_new_machines_count_and_expire() -> None:
    grant = Grant(expires_s=10, uses=2)

    def ask(machine: bytes, now_s: float, secret: bytes = grant.secret) -> Verdict:
        return admit([grant], Hello(secret, machine, "pc"), now_s)

    assert [ask(b"a", now_s) for now_s in (0, 1, 2, 99)] == [Verdict.ADMITTED] * 4
    assert ask(b"a", 0, bytes(16)) is Verdict.UNKNOWN
    assert ask(b"b", 10) is Verdict.EXPIRED
    assert ask(b"c", 9) is Verdict.ADMITTED
    assert ask(b"b", 9) is Verdict.USED_UP
