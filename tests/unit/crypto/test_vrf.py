"""The VRF has one output per key and message, even for a malicious prover."""

from itertools import count

import pytest
from nacl import bindings as sodium

from psyche_p2p.common.ids import BlobHash, SeedSignature
from psyche_p2p.coordinator import next_seed
from psyche_p2p.crypto import vrf
from psyche_p2p.crypto.identity import SEED_CONTEXT, Identity, verify

OWNER = Identity.from_seed(b"o" * 32)
ORDER = 2**252 + 27742317777372353535851937790883648493
OF_ORDER_8 = bytes.fromhex("26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05")
EXAMPLES = {  # RFC 9381, B.3: secret key, message, proof
    16: (
        "9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60",
        "",
        "8657106690b5526245a92b003bb079ccd1a92130477671f6fc01ad16f26f723f26f8a57ccaed74ee"
        "1b190bed1f479d9727d2d0f9b005a6e456a35d4fb0daab1268a1b0db10836d9826a528ca76567805",
    ),
    17: (
        "4ccd089b28ff96da9db6c346ec114e0f5b8a319f35aba624da8cf6ed4fb8a6fb",
        "72",
        "f3141cd382dc42909d19ec5110469e4feae18300e94f304590abdced48aed5933bf0864a62558b3e"
        "d7f2fea45c92a465301b3bbf5e3e54ddf2d935be3b67926da3ef39226bbc355bdc9850112c8f4b02",
    ),
    18: (
        "c5aa8df43f9f837bedb7442f31dcb7b166d38535076f094b85ce3a2e0b4458f7",
        "af82",
        "9bc0f79119cc5604bf02d23b4caede71393cedfbb191434dd016d30177ccbf8096bb474e53895c36"
        "2d8628ee9f9ea3c0e52c7a5c691b6c18c9979866568add7a2d41b00b05081ed0f58ee5e31b3a970e",
    ),
}


def to_bytes(number: int) -> bytes:
    return number.to_bytes(32, "little")


def cheat(first_nonce: int, shifts: int = 0) -> tuple[bytes, bytes]:
    """A key, and a proof with a nonce of its choice for a value that is off by a small point."""
    secret = 12345
    key = vrf._multiply_base(to_bytes(secret))
    point = vrf._hash_to_point(key, b"")
    value = vrf._multiply(to_bytes(secret), point)
    for _ in range(shifts):
        value = sodium.crypto_core_ed25519_add(value, OF_ORDER_8)
    for nonce in count(first_nonce):
        hidden = vrf._multiply_base(to_bytes(nonce)), vrf._multiply(to_bytes(nonce), point)
        challenge = vrf._make_challenge(key, point, value, *hidden)
        factor = int.from_bytes(challenge, "little")
        if factor % 8 == 0:  # then the small point drops out of the equations
            break
    return key, value + challenge + to_bytes(nonce + factor * secret)


@pytest.mark.parametrize("number", EXAMPLES)
def test_rfc_9381_vectors(number: int) -> None:
    seed, message, proof = map(bytes.fromhex, EXAMPLES[number])
    key = Identity.from_seed(seed).public_key
    assert vrf.prove(seed, message) == proof
    assert vrf.is_proven(key, message, proof)
    assert not vrf.is_proven(key, message + b"\0", proof)
    assert not vrf.is_proven(OWNER.public_key, message, proof)


def test_a_proposer_has_many_proofs_and_one_seed() -> None:
    tried = {cheat(nonce) for nonce in (1000, 2000, 3000)}
    assert [vrf.is_proven(key, b"", proof) for key, proof in tried] == [True] * 3
    assert len({next_seed(BlobHash(bytes(32)), SeedSignature(proof)) for _, proof in tried}) == 1


@pytest.mark.parametrize("shifts", range(1, 8))
def test_points_of_small_order_give_it_no_further_values(shifts: int) -> None:
    key, proof = cheat(1, shifts)
    assert not vrf.is_proven(key, b"", proof)


def test_damaged_proofs_are_refused() -> None:
    proof = vrf.prove(OWNER.seed, b"")
    flipped = [proof[:at] + bytes([proof[at] ^ 1]) + proof[at + 1 :] for at in range(len(proof))]
    unreduced = proof[:48] + to_bytes(int.from_bytes(proof[48:], "little") + ORDER)
    for damaged in (*flipped, unreduced, b"", bytes(80), b"\xff" * 80, proof[:-1], proof * 2):
        assert not vrf.is_proven(OWNER.public_key, b"", damaged)


def test_an_ordinary_signature_makes_no_seed() -> None:
    ordinary = OWNER._private_key.sign(b"psyche-p2p/v1 \x04seed")
    assert not verify(OWNER.peer_id, SEED_CONTEXT, b"", ordinary)
    assert verify(OWNER.peer_id, SEED_CONTEXT, b"", OWNER.sign(SEED_CONTEXT, b""))
