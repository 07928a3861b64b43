"""A verifiable random function (VRF): ECVRF-EDWARDS25519-SHA512-TAI of RFC 9381.

It uses Ed25519 keys and libsodium's arithmetic, and yields the random seeds of blocks. An ordinary
signature would not do: a signer that picks its own nonce can try any number of signatures, and
publish the one that gives the most favourable seed.
"""

from contextlib import suppress
from hashlib import sha512

from nacl import bindings as sodium
from nacl.exceptions import CryptoError

PROOF_BYTES = 80
_POINT_BYTES = 32
_CHALLENGE_BYTES = 16
# The RFC's suite string, and the domain separators of its two hashes.
_SUITE = b"\x03"
_TO_POINT = b"\x01"
_TO_CHALLENGE = b"\x02"
_COFACTOR_BITS = 3  # the curve's cofactor is 8

# libsodium raises for a point that is not of prime order, or not in its shortest encoding.
_multiply = sodium.crypto_scalarmult_ed25519_noclamp
_multiply_base = sodium.crypto_scalarmult_ed25519_base_noclamp


def prove(seed: bytes, message: bytes) -> bytes:
    """Return the VRF proof of a message under an Ed25519 seed: Gamma, then c and s."""
    expanded = sha512(seed).digest()
    # Ed25519's clamping (RFC 8032, 5.1.5): clear the three lowest bits and bit 255, set bit 254.
    clamped = bytes([expanded[0] & 0xF8, *expanded[1:31], (expanded[31] & 0x7F) | 0x40])
    # The comments give the RFC's names; B is the base point.
    secret = _reduce(clamped)  # x
    key = _multiply_base(secret)  # Y = x B
    point = _hash_to_point(key, message)  # H
    value = _multiply(secret, point)  # Gamma = x H
    nonce = _reduce(sha512(expanded[32:] + point).digest())  # k
    challenge = _make_challenge(key, point, value, _multiply_base(nonce), _multiply(nonce, point))
    product = sodium.crypto_core_ed25519_scalar_mul(_reduce(challenge), secret)
    answer = sodium.crypto_core_ed25519_scalar_add(nonce, product)  # s = k + c x
    return value + challenge + answer


def is_proven(key: bytes, message: bytes, proof: bytes) -> bool:
    """Verify a VRF proof for a key and a message. Never raises for bad input."""
    value, rest = proof[:_POINT_BYTES], proof[_POINT_BYTES:]
    challenge, answer = rest[:_CHALLENGE_BYTES], rest[_CHALLENGE_BYTES:]
    # An s that is not reduced would be a second encoding of the same proof.
    if len(proof) != PROOF_BYTES or _reduce(answer) != answer:
        return False
    try:
        point = _hash_to_point(key, message)
        factor = _reduce(challenge)
        # For an honest proof, s B - c Y and s H - c Gamma are the prover's k B and k H.
        first = sodium.crypto_core_ed25519_sub(_multiply_base(answer), _multiply(factor, key))
        second = sodium.crypto_core_ed25519_sub(_multiply(answer, point), _multiply(factor, value))
    except CryptoError:
        return False
    return challenge == _make_challenge(key, point, value, first, second)


def read_value(proof: bytes) -> bytes:
    """Return Gamma, the only part of a proof that the key and the message determine.

    Derive randomness only from this part: the prover can vary the rest.
    """
    return proof[:_POINT_BYTES]


def _hash_to_point(key: bytes, message: bytes) -> bytes:
    """Hash to the curve by try-and-increment, and multiply by the cofactor by doubling."""
    for attempt in range(256):
        point = _hash(_TO_POINT, key, message, bytes([attempt]))[:_POINT_BYTES]
        with suppress(CryptoError):  # about half of all hashes are not on the curve
            for _ in range(_COFACTOR_BITS):
                point = sodium.crypto_core_ed25519_add(point, point)
            return point
    raise AssertionError("256 hashes in a row were not on the curve")


def _make_challenge(*points: bytes) -> bytes:
    return _hash(_TO_CHALLENGE, *points)[:_CHALLENGE_BYTES]


def _hash(purpose: bytes, *parts: bytes) -> bytes:
    return sha512(b"".join((_SUITE, purpose, *parts, b"\0"))).digest()


def _reduce(number: bytes) -> bytes:
    """Reduce a little-endian integer modulo the group order."""
    return sodium.crypto_core_ed25519_scalar_reduce(number.ljust(64, b"\0"))
