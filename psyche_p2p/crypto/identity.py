"""One Ed25519 identity for everything a peer does: its signatures, and the file that keeps its key.

A signature always belongs to a context ("envelope", "tls-certificate", ...): the signed bytes begin
with the protocol's name and the context, so what was signed for one purpose proves nothing for
another (docs/reference/protocol.md, "Signatures").

The key file is libp2p's protobuf form of an Ed25519 private key, readable only by its user. Its 68
bytes are `PrivateKey{Type: Ed25519, Data: seed || public key}`, as libp2p's peer-id specification
has it and the go daemon wants it. py-libp2p 0.8 parses the same protobuf but makes its key from the
seed alone, and writes a shorter file (36 bytes) that the daemon refuses; hand it the first 32 bytes
of Data.
"""

import os
import shlex
import stat
from collections import OrderedDict
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from nacl import bindings
from nacl.exceptions import CryptoError

from psyche_p2p.common.clock import SYSTEM_ENTROPY
from psyche_p2p.common.errors import IdentityError
from psyche_p2p.common.files import storage_error, write_atomically
from psyche_p2p.common.ids import (
    PUBLIC_KEY_BYTES,
    SIGNATURE_BYTES,
    PeerId,
    PublicKey,
    Signature,
    peer_id_from_public_key,
    public_key_from_peer_id,
)
from psyche_p2p.crypto import vrf
from psyche_p2p.crypto.hashing import hash_bytes, hash_parts

SEED_BYTES = 32
KEY_FILE_BYTES = 68
SEED_CONTEXT = "seed"
"""The context in which a block's random seed is signed; unrelated to a key's secret seed.

Signatures in this context are VRF proofs (`vrf.py`), not Ed25519 signatures.
"""
_SIGNING_PREFIX = b"psyche-p2p/v1 "
_MAX_CONTEXT_BYTES = 255
_MAX_SEEN = 4096
"""The number of verified signatures that `_verified` remembers."""
_verified: OrderedDict[bytes, None] = OrderedDict()
"""A cache of the latest verified signatures, oldest first.

The same statement usually arrives twice: by gossip, and then in a block.
"""
# The points of order 1, 2, 4 and 8, in every encoding OpenSSL accepts, without the sign bit. Under
# such a key one signature can be made to fit many messages, so it authenticates nothing.
_SMALL_ORDER_KEYS = frozenset(
    bytes.fromhex(encoding)
    for encoding in (
        "00" * 32,
        "01" + "00" * 31,
        "26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05",
        "c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a",
        "ec" + "ff" * 30 + "7f",
        "ed" + "ff" * 30 + "7f",
        "ee" + "ff" * 30 + "7f",
    )
)
# A key file in protobuf: field 1 (0x08) is the key's type, and field 2 (0x12) its length and data.
_TYPE_FIELD = 0x08
_ED25519_PREFIX = bytes.fromhex("08011240")  # type 1, and 64 bytes
_SHORT_FORM_PREFIX = bytes.fromhex("08011220")  # type 1, and 32 bytes
_OTHER_KEY_TYPES = {0: "an RSA", 2: "a Secp256k1", 3: "an ECDSA"}
_NEW_KEY = "make one with: psyche-peer inspect key --new FILE"
_OTHER_KEY = f"move it away, and {_NEW_KEY}"  # which overwrites no file


@dataclass(frozen=True)
class Identity:
    """A peer's secret seed, its public key, and its PeerId."""

    seed: bytes = field(repr=False)
    public_key: PublicKey
    peer_id: PeerId
    _private_key: Ed25519PrivateKey = field(repr=False, compare=False)

    @classmethod
    def from_seed(cls, seed: bytes) -> Identity:
        """The identity that a 32-byte seed stands for."""
        if len(seed) != SEED_BYTES:
            raise ValueError(f"an Ed25519 seed has {SEED_BYTES} bytes, this has {len(seed)}")
        private_key = Ed25519PrivateKey.from_private_bytes(seed)
        public_key = PublicKey(private_key.public_key().public_bytes_raw())
        return cls(seed, public_key, peer_id_from_public_key(public_key), private_key)

    @classmethod
    def generate(cls, entropy: Random = SYSTEM_ENTROPY) -> Identity:
        """Draw a new identity, by default from the system's entropy."""
        return cls.from_seed(entropy.randbytes(SEED_BYTES))

    def sign(self, context: str, message: bytes) -> Signature:
        """Sign a message for one purpose."""
        signed = _signed_bytes(context, message)
        if context == SEED_CONTEXT:
            return Signature(vrf.prove(self.seed, signed))
        return Signature(self._private_key.sign(signed))

    def derive_secret(self, purpose: str, length: int) -> bytes:
        """Secret bytes for another key of this peer: the same after every restart (HKDF-SHA256)."""
        info = _SIGNING_PREFIX + purpose.encode()
        return HKDF(algorithm=SHA256(), length=length, salt=None, info=info).derive(self.seed)

    def derive_shared_secret(self, purpose: str, other: PeerId) -> bytes | None:
        """Return bytes that only this key and `other` can compute; None if its key is invalid.

        It is X25519 on the converted keys, which may go on signing (E. Thormarker, "On using the
        same key pair for Ed25519 and an X25519 based KEM", 2021).
        """
        ours = bindings.crypto_sign_ed25519_sk_to_curve25519(self.seed + self.public_key)
        try:
            theirs = bindings.crypto_sign_ed25519_pk_to_curve25519(public_key_from_peer_id(other))
            point = bindings.crypto_scalarmult(ours, theirs)
        except CryptoError:
            return None
        return hash_parts(purpose, point)


def verify(signer: PeerId | PublicKey, context: str, message: bytes, signature: bytes) -> bool:
    """Return True if `signer` signed this message in this context. Never raises for bad input."""
    try:
        raw = public_key_from_peer_id(PeerId(signer)) if isinstance(signer, str) else signer
    except ValueError:
        return False
    if len(signature) != count_signature_bytes(context) or not is_acceptable_key(raw):
        return False
    signed = _signed_bytes(context, message)
    # The entry covers key, signature and message, so it matches no other combination.
    seen = hash_bytes(raw + bytes([len(signature)]) + signature + signed)
    if seen in _verified:
        return True
    is_good = vrf.is_proven if context == SEED_CONTEXT else _is_signed
    if not is_good(raw, signed, signature):
        return False
    _verified[seen] = None
    while len(_verified) > _MAX_SEEN:
        _verified.popitem(last=False)
    return True


def count_signature_bytes(context: str) -> int:
    """Return the length of signatures in a context."""
    return vrf.PROOF_BYTES if context == SEED_CONTEXT else SIGNATURE_BYTES


def is_acceptable_key(public_key: bytes) -> bool:
    """Return True for a 32-byte public key that is not a point of small order."""
    if len(public_key) != PUBLIC_KEY_BYTES:
        return False
    without_sign = public_key[:31] + bytes([public_key[31] & 0x7F])  # the top bit is the sign of x
    return without_sign not in _SMALL_ORDER_KEYS


def encode_key(identity: Identity) -> bytes:
    """The bytes of a key file."""
    return _ED25519_PREFIX + identity.seed + identity.public_key


def decode_key(data: bytes, source: str) -> Identity:
    """The identity in a key file's bytes; an IdentityError naming `source` for anything else."""
    if len(data) > 1 and data[0] == _TYPE_FIELD and data[1] in _OTHER_KEY_TYPES:
        kind = _OTHER_KEY_TYPES[data[1]]
        raise IdentityError(f"{source} holds {kind} key, an Ed25519 key is needed", _OTHER_KEY)
    if data.startswith(_SHORT_FORM_PREFIX):
        raise IdentityError(f"{source} has py-libp2p's short form, not the whole key", _OTHER_KEY)
    if len(data) < KEY_FILE_BYTES and _ED25519_PREFIX.startswith(data[: len(_ED25519_PREFIX)]):
        cause = f"{source} is cut short: {len(data)} of {KEY_FILE_BYTES} bytes"
        raise IdentityError(cause, f"restore it from a backup, or {_OTHER_KEY}")
    if len(data) != KEY_FILE_BYTES or not data.startswith(_ED25519_PREFIX):
        raise IdentityError(f"{source} is not a libp2p Ed25519 key file", _OTHER_KEY)
    identity = Identity.from_seed(data[len(_ED25519_PREFIX) :][:SEED_BYTES])
    if data != encode_key(identity):
        cause = f"{source} is damaged: its two halves belong to different keys"
        raise IdentityError(cause, f"restore it from a backup, or {_OTHER_KEY}")
    return identity


def save_key(identity: Identity, path: Path) -> None:
    """Write a new key file (mode 0600); an existing file is never overwritten."""
    write_atomically(path, encode_key(identity), mode=0o600, replace=False)


def load_key(path: Path) -> Identity:
    """Read a key file; raises IdentityError unless only this user can read it."""
    source = f"key file {str(path)!r}"
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except FileNotFoundError as error:
        raise IdentityError(f"{source} does not exist", _NEW_KEY) from error
    except (OSError, ValueError) as error:
        raise storage_error("cannot read key file", path, error) from error
    try:
        _require_private(os.fstat(descriptor), path, source)
        # One byte more than a key has, so that a longer file is refused.
        return decode_key(os.read(descriptor, KEY_FILE_BYTES + 1), source)
    finally:
        os.close(descriptor)


def _is_signed(key: bytes, message: bytes, signature: bytes) -> bool:
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, message)
    except InvalidSignature, ValueError:
        return False
    return True


def _signed_bytes(context: str, message: bytes) -> bytes:
    encoded = context.encode()
    if not 0 < len(encoded) <= _MAX_CONTEXT_BYTES:
        raise ValueError(f"a signing context has 1 to {_MAX_CONTEXT_BYTES} bytes: {context!r}")
    return _SIGNING_PREFIX + bytes([len(encoded)]) + encoded + message


def _require_private(status: os.stat_result, path: Path, source: str) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise IdentityError(f"{source} is not a regular file", _OTHER_KEY)
    if status.st_uid not in (os.geteuid(), 0):  # root can read every key anyway
        raise IdentityError(f"{source} belongs to another user", "take it over with chown, or copy")
    mode = stat.S_IMODE(status.st_mode)
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
        cause = f"{source} can be read by others (mode {mode:04o})"
        raise IdentityError(cause, f"close it with: chmod 600 {shlex.quote(str(path))}")
