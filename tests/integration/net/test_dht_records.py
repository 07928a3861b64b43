"""DHT record validation: only a peer's own, fresh, signed, well-formed record is accepted."""

from dataclasses import dataclass, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.common.errors import RemoteError
from psyche_p2p.common.ids import RunId, Signature, Tier
from psyche_p2p.crypto.certificate import make_certificate
from psyche_p2p.net.dht.records import (
    MAX_RECORD_LIFE_S,
    RecordValidator,
    owner_of,
    parse_peer_record,
    run_key,
    subkey_of,
)
from psyche_p2p.wire import PeerRecord, Role, encode
from tests.support.manual_clock import ManualClock
from tests.support.net.real import identity_of

NOW_S = 1_700_000_000.0
CLOCK = ManualClock(int(NOW_S * 1000))
ALICE, EVE = identity_of("alice"), identity_of("eve")
CERTIFICATE = make_certificate(ALICE, int(NOW_S), int(NOW_S) + 86400)
RECORD = PeerRecord(
    instance=7,
    roles=(Role.TRAINER,),
    tier=Tier(0),
    addresses=("/ip4/127.0.0.1/tcp/4001", "/carrier-pigeon/7"),
    is_hub=True,
    certificate=CERTIFICATE.certificate_der,
    certificate_signature=CERTIFICATE.signature,
)


@dataclass(frozen=True)
class Entry:
    """An entry as hivemind passes it to a validator."""

    key: bytes
    subkey: bytes
    value: bytes
    expiration_time: float


def packed(data: bytes) -> bytes:
    """Encode a byte string as MessagePack."""
    if len(data) < 256:
        return bytes([0xC4, len(data)]) + data
    return b"\xc5" + len(data).to_bytes(2, "big") + data


ALICES = RecordValidator(ALICE, CLOCK)
EVES = RecordValidator(EVE, CLOCK)
UNSIGNED = Entry(b"k" * 20, packed(subkey_of(ALICE.peer_id)), packed(encode(RECORD)), NOW_S + 300)
SIGNED = replace(UNSIGNED, value=ALICES.sign_value(UNSIGNED))


def test_own_record_validates_and_round_trips() -> None:
    assert EVES.validate(SIGNED)
    assert EVES.strip_value(SIGNED) == UNSIGNED.value
    assert owner_of(subkey_of(ALICE.peer_id)) == ALICE.peer_id


@pytest.mark.parametrize(
    "change",
    [
        {"key": b"other run's key....."},
        {"subkey": packed(subkey_of(EVE.peer_id))},
        {"expiration_time": NOW_S + 301},
        {"value": packed(encode(replace(RECORD, instance=8))) + SIGNED.value[-64:]},
        {"value": UNSIGNED.value},
        {"value": b""},
    ],
    ids=["key", "subkey", "expiry", "value", "unsigned", "empty"],
)
def test_signature_covers_all_fields(change: dict[str, bytes | float]) -> None:
    assert not EVES.validate(replace(SIGNED, **change))  # type: ignore[arg-type]


def test_peer_cannot_write_under_another_subkey() -> None:
    assert EVES.sign_value(UNSIGNED) == UNSIGNED.value
    own = EVES.sign_value(replace(UNSIGNED, subkey=packed(subkey_of(EVE.peer_id))))
    assert not ALICES.validate(replace(UNSIGNED, value=own))


@pytest.mark.parametrize(
    "subkey",
    [b"", packed(b""), b"\xc0", packed(b"plain"), packed(b"ed25519:" + bytes(32))],
    ids=["dictionary", "empty", "no subkey", "plain", "small order key"],
)
def test_unowned_subkey_is_rejected(subkey: bytes) -> None:
    entry = replace(UNSIGNED, subkey=subkey)
    assert not EVES.validate(replace(entry, value=ALICES.sign_value(entry)))


def test_non_canonical_subkey_encoding_is_rejected() -> None:
    raw = subkey_of(ALICE.peer_id)
    entry = replace(UNSIGNED, subkey=b"\xc5" + len(raw).to_bytes(2, "big") + raw)
    assert not EVES.validate(replace(entry, value=ALICES.sign_value(entry)))


@pytest.mark.parametrize("life_s", [MAX_RECORD_LIFE_S + 10, float("inf"), float("nan")])
def test_far_future_expiry_is_rejected(life_s: float) -> None:
    entry = replace(UNSIGNED, expiration_time=NOW_S + life_s)
    assert not EVES.validate(replace(entry, value=ALICES.sign_value(entry)))


@pytest.mark.parametrize(
    "value",
    [b"\xc4\x05abc", b"\x93\x01\x02", b"\xa3abc", packed(bytes(5000)), b"\xc1", b"\xc5\x00"],
    ids=["cut short", "a list", "text", "too large", "never used", "no length"],
)
def test_malformed_msgpack_value_is_rejected(value: bytes) -> None:
    entry = replace(UNSIGNED, value=value)
    assert not EVES.validate(replace(entry, value=ALICES.sign_value(entry)))


@given(st.binary(max_size=64), st.binary(max_size=200), st.floats())
def test_arbitrary_entry_is_rejected_without_exception(
    subkey: bytes, value: bytes, expiry: float
) -> None:
    assert not EVES.validate(Entry(b"k" * 20, subkey, value, expiry))


def test_parsed_record_keeps_only_supported_addresses() -> None:
    parsed = parse_peer_record(ALICE.peer_id, encode(RECORD), NOW_S)
    assert [str(address) for address in parsed.addresses] == ["/ip4/127.0.0.1/tcp/4001"]
    assert parsed.record == RECORD


def test_record_with_foreign_certificate_is_rejected() -> None:
    with pytest.raises(RemoteError, match="certificate"):
        parse_peer_record(EVE.peer_id, encode(RECORD), NOW_S)
    forged = replace(RECORD, certificate_signature=Signature(bytes(64)))
    with pytest.raises(RemoteError, match="certificate"):
        parse_peer_record(ALICE.peer_id, encode(forged), NOW_S)
    with pytest.raises(RemoteError):
        parse_peer_record(ALICE.peer_id, b"junk", NOW_S)


def test_each_run_has_its_own_key() -> None:
    assert run_key(RunId(b"a" * 32)) != run_key(RunId(b"b" * 32))
