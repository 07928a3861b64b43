"""Golden vectors that an implementation in another language could check itself against.

    PYTHONPATH=tools python -m tests.support.vectors.regenerate  # only when the protocol changes

Each value follows from the inputs beside it by docs/reference/protocol.md alone.
"""

from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any, get_args, get_origin

from pydantic import BaseModel

from psyche_p2p import wire
from psyche_p2p.common.ids import (
    BatchInterval,
    BlobHash,
    BlockHash,
    EpochIndex,
    Height,
    Helper,
    ParamRoot,
    RoundIndex,
    RunId,
    Signature,
    Tier,
    View,
)
from psyche_p2p.config import RunConfig, canonical_bytes, load_run_config, run_id
from psyche_p2p.coordinator.state.invitations import sign_invitation
from psyche_p2p.crypto.certificate import FINGERPRINT_CONTEXT, make_certificate
from psyche_p2p.crypto.hashing import hash_bytes, hash_parts
from psyche_p2p.crypto.identity import Identity, encode_key
from psyche_p2p.node.joining.invite_code import open_voucher
from psyche_p2p.node.options import TrustedBlock
from psyche_p2p.wire import requests as bulk
from psyche_p2p.wire.messages import RoundSize, Voucher
from tests.support.coordinator.world import make_config
from tests.support.node.codes import write_code
from tests.support.paths import ROOT

FILE = Path(__file__).parent / "vectors.json"
CONFIGS = ROOT / "configs"
PROTO = ROOT / "proto" / "psyche" / "v1"
RUN = RunId(b"\x11" * 32)


def vectors() -> dict[str, Any]:
    """Every vector, computed by this implementation."""
    identities = [Identity.from_seed(bytes([number]) * 32) for number in range(3)]
    return {
        "ids": [_identity(identity) for identity in identities],
        "hashes": _hashes(),
        "envelopes": [_envelope(identities[0], message) for message in _messages()],
        "certificates": [_certificate(identity) for identity in identities],
        "descriptions": _descriptions(identities[0]),
        "invitation": _invite_code(identities[0], identities[1]),
        "message_layouts": _message_layouts(),
        "config_defaults": _defaults(RunConfig),
        "run_ids": {path.stem: _run(path) for path in sorted(CONFIGS.glob("*.toml"))},
    }


def _identity(identity: Identity) -> dict[str, str]:
    return {
        "seed": identity.seed.hex(),
        "public_key": identity.public_key.hex(),
        "peer_id": identity.peer_id,
        "key_file": encode_key(identity).hex(),
        "signature_of_abc_in_context_test": identity.sign("test", b"abc").hex(),
        "tls_key_secret": identity.derive_secret("tls-key", 40).hex(),
    }


def _hashes() -> dict[str, str]:
    return {
        "blake3_of_abc": hash_bytes(b"abc").hex(),
        "parts_abc_empty_de_in_context_test": hash_parts("test", b"abc", b"", b"de").hex(),
    }


def _messages() -> list[Any]:
    block_hash = BlockHash(b"\x22" * 32)
    trainer, student = (Identity.from_seed(bytes([number]) * 32).peer_id for number in (2, 3))
    return [
        wire.Commitment(
            epoch=EpochIndex(1),
            round=RoundIndex(300),
            batch=BatchInterval(4096, 4200, gaps=(4100, 4190)),
            blob_hash=BlobHash(b"\x33" * 32),
            size_bytes=65_051,
            payload_hash=BlobHash(b"\x44" * 32),
            tokens_per_s=1_700,
            untrained=3,
        ),
        wire.Attestation(
            epoch=EpochIndex(1),
            round=RoundIndex(300),
            blobs=(),
            param_round=RoundIndex(299),
            param_roots=(ParamRoot(b"\x55" * 32), ParamRoot(b"\x66" * 32)),
            is_deserted=True,
            wanted_size=RoundSize(growth=3, bits=1.2, exchange_ms=41_000, has_early_steps=True),
        ),
        wire.Vote(Height(9), View(0), wire.VoteStep.PRECOMMIT, block_hash),
        wire.Vote(Height(9), View(1), wire.VoteStep.PREVOTE, None),
        wire.Withdraw(EpochIndex(2), "going home", 1_700_000_000_000),
        wire.Verdict(trainer, RoundIndex(288), Tier(0), helper=Helper(25)),
        wire.Verdict(trainer, RoundIndex(288), Tier(1), student, is_failed=True),
    ]


def _envelope(identity: Identity, message: Any) -> dict[str, Any]:
    sealed = wire.seal(message, RUN, identity)
    opened = wire.open_envelope(sealed, RUN)
    return {
        "seed": identity.seed.hex(),
        "run_id": RUN.hex(),
        "kind": opened.kind.name,
        "body": wire.encode(message).hex(),
        "envelope": sealed.hex(),
        "id": opened.id.hex(),
    }


def _certificate(identity: Identity) -> dict[str, Any]:
    from_s, until_s = 1_767_225_600, 1_798_761_600
    made = make_certificate(identity, from_s, until_s)
    return {
        "seed": identity.seed.hex(),
        "not_before": from_s,
        "not_after": until_s,
        "der": made.certificate_der.hex(),
        "fingerprint": made.fingerprint.hex(),
        "context": FINGERPRINT_CONTEXT,
        "signature": made.signature.hex(),
    }


def _descriptions(identity: Identity) -> dict[str, Any]:
    """Encode a run before genesis, and one with a genesis, two offers and two losses."""
    config = canonical_bytes(make_config())
    signature = identity.sign("envelope", b"not over this genesis")
    offers = tuple(
        bulk.ParameterOffer(Tier(tier), RoundIndex(300), BlobHash(bytes([tier]) * 32), 4096)
        for tier in (0, 2)
    )
    losses = (
        bulk.LossReport(None, RoundIndex(301), 2.5),
        bulk.LossReport(Tier(0), RoundIndex(300), 2.75),
    )
    begun = bulk.RunDescription(config, b"genesis", signature, Height(9), offers, losses)
    return {
        "ask": wire.encode(bulk.DescribeRequest(RUN, None)).hex(),
        "ask_for_tier_0": wire.encode(bulk.DescribeRequest(RUN, Tier(0))).hex(),
        "not_begun": wire.encode(bulk.RunDescription(config, None, None, Height(0), ())).hex(),
        "begun_genesis_is_ascii_genesis": wire.encode(begun).hex(),
    }


def _invite_code(inviter: Identity, other: Identity) -> str:
    """Return a code with a voucher: the invitation's signed bytes and its key are protocol."""
    secret, expires_ms = bytes(range(16)), 1_800_000_000_000
    unsigned = Voucher(inviter.peer_id, secret, expires_ms, 3, Signature(bytes(64)))
    signature = sign_invitation(open_voucher(RUN, unsigned)[0].invitation, inviter).signature
    addresses = (
        f"/ip4/203.0.113.7/tcp/4001/p2p/{inviter.peer_id}",
        f"/dns/a.example/tcp/4001/p2p/{other.peer_id}",
    )
    known = TrustedBlock(Height(9), BlockHash(b"\x22" * 32))
    return write_code(RUN, addresses, known, voucher=replace(unsigned, signature=signature))


def _message_layouts() -> list[str]:
    """List field numbers and types of every message, since peers refuse unknown fields.

    Names are left out: they do not travel.
    """
    layouts = []
    for path in sorted(PROTO.glob("*.proto")):
        file = import_module(f"psyche_p2p.wire.generated.{path.stem}_pb2").DESCRIPTOR
        for message in file.message_types_by_name.values():
            fields = sorted(
                (field.number, field.type, field.is_repeated) for field in message.fields
            )
            layouts.append(
                " ".join(f"{number}:{kind}{'*' if many else ''}" for number, kind, many in fields)
            )
    return sorted(layouts)


def _defaults(section: type[BaseModel]) -> dict[str, Any]:
    """List every default of the schema: a run file omits them, yet must have one run id."""
    defaults: dict[str, Any] = {}
    for name, field in section.model_fields.items():
        kind = (get_args(field.annotation) or (field.annotation,))[0]
        if get_origin(kind) is None and isinstance(kind, type) and issubclass(kind, BaseModel):
            defaults[name] = _defaults(kind)
        elif not field.is_required() and field.default_factory is None:
            defaults[name] = repr(field.default)
    return defaults


def _run(path: Path) -> dict[str, str]:
    config = load_run_config(path)
    return {"canonical": canonical_bytes(config).decode(), "run_id": run_id(config).hex()}
