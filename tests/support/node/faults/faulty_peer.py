"""A real peer with faults: `python -m tests.support.node.faults.faulty_peer FAULT,... start ...`.

It extends the lab's Byzantine peer with crashes, corruption and a mismatched run or model.
`DIE_PROPOSING`, `DIE_SCATTERING`, `CORRUPT` and `FLIP_SERVED` are triggered by a file of that name
in the peer's home.
"""

from __future__ import annotations

import os
import signal
import sys
from dataclasses import replace
from pathlib import Path

from lab.attacks.byzantine_peer import ByzantineDriver, with_byzantine_trainer
from lab.trainer.options import TrainerOptions

from psyche_p2p.blobs import read_layout
from psyche_p2p.cli.main import main
from psyche_p2p.codec import StripeSum
from psyche_p2p.config import ModelConfig
from psyche_p2p.ids import Tier
from psyche_p2p.member.effects import Effect, Send
from psyche_p2p.model.spec.schema import Schema, model_schema
from psyche_p2p.net.bulk.chunks import OpenBlob
from psyche_p2p.node import peer as node_peer
from psyche_p2p.node import services
from psyche_p2p.node.network import bulk_endpoint
from psyche_p2p.node.network.bulk_endpoint import ServedRun
from psyche_p2p.wire import BlobKind, ChunkManifest, Proposal
from psyche_p2p.wire.requests import RunDescription

DIE_PROPOSING = "die-proposing"
DIE_SCATTERING = "die-scattering"
"""Die when asked for a second piece, so that one group has a part of the update."""
CORRUPT = "corrupt"
FLIP_SERVED = "flip-served"
FALSE_SUM = "false-sum"
OTHER_CONFIG = "other-config"
OTHER_SCHEMA = "other-schema"


class FaultyPeer(ByzantineDriver):
    """A driver that follows the protocol except for its faults."""

    home: Path

    def _perform(self, effect: Effect) -> None:
        message = effect.envelope.message if isinstance(effect, Send) else None
        if isinstance(message, Proposal) and _is_ordered(DIE_PROPOSING):
            (self.home / DIE_PROPOSING).unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        super()._perform(effect)


def _is_ordered(fault: str) -> bool:
    return (FaultyPeer.home / fault).exists()


class ForgingRun(ServedRun):
    """Serves a configuration that is not the run's."""

    def describe(self, wanted: Tier | None) -> RunDescription:
        description = super().describe(wanted)
        return replace(description, config=description.config.replace(b"128", b"256"))


def _other_schema(config: ModelConfig) -> Schema:
    """Return the schema of a software version whose model has an extra field."""
    return dict(sorted({**model_schema(config), "config.qk_norm": "True"}.items()))


_read_truly = OpenBlob.read
_scattered: dict[int, ChunkManifest] = {}
"""The first piece that was served in each round."""


def _read(blob: OpenBlob, index: int) -> bytes:
    data = bytearray(_read_truly(blob, index))
    if _is_ordered(DIE_SCATTERING) and (header := read_layout(data).header).kind is BlobKind.PIECE:
        first = _scattered.setdefault(header.round, blob.manifest)
        if first != blob.manifest:
            (FaultyPeer.home / DIE_SCATTERING).unlink()
            os.kill(os.getpid(), signal.SIGKILL)
    if _is_ordered(FLIP_SERVED):
        data[len(data) // 2] ^= 1
    return bytes(data)


_encode_truly = StripeSum.encode


def _encode_reversed(true: StripeSum) -> bytes:
    return _encode_truly(replace(true, signs=replace(true.signs, down=~true.signs.down)))


def _begin(faults: list[str], arguments: list[str]) -> None:
    FaultyPeer.home = home = Path(arguments[arguments.index("--home") + 1])
    if CORRUPT in faults:
        arguments = [*arguments, *TrainerOptions(bit_flips=home / CORRUPT).peer_arguments()]
    if "witness" not in arguments:
        arguments = with_byzantine_trainer(arguments)
    replacements: list[tuple[object, str, object]] = [
        (node_peer.Peer, "driver_type", FaultyPeer),
        (OpenBlob, "read", _read),
    ]
    if FALSE_SUM in faults:
        replacements.append((StripeSum, "encode", _encode_reversed))
    if OTHER_CONFIG in faults:
        replacements.append((services, "ServedRun", ForgingRun))
    if OTHER_SCHEMA in faults:
        replacements.append((bulk_endpoint, "model_schema", _other_schema))
    for module, name, part in replacements:
        setattr(module, name, part)
    main(arguments)


if __name__ == "__main__":
    _begin(sys.argv[1].split(","), sys.argv[2:])
