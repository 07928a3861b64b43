"""A real peer with faults: `python -m tests.node.faults.liar FAULT,FAULT,... start ...`.

It is the liar of the lab (tools/lab/attacks/byzantine_peer.py), which tests can also have do what no network
should be left with for long. `TWO_BLOBS`, `DIE_PROPOSING`, `CORRUPT` and `FLIP_SERVED` wait for a
file of their name in the peer's home.
"""

from __future__ import annotations

import os
import shlex
import signal
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
from lab.attacks.byzantine_peer import Liar, origin_of

from psyche_p2p import events
from psyche_p2p.blobs import read_layout, read_teacher_targets, seal_run_targets
from psyche_p2p.cli.main import main
from psyche_p2p.config import ModelConfig
from psyche_p2p.ids import Tier
from psyche_p2p.member.effects import Effect, Send
from psyche_p2p.member.inputs import Input, TargetsMade
from psyche_p2p.model.spec.schema import Schema, model_schema
from psyche_p2p.net.bulk.chunks import OpenBlob
from psyche_p2p.node import peer as node_peer
from psyche_p2p.node.network import bulk_endpoint
from psyche_p2p.node.network.bulk_endpoint import ServedRun
from psyche_p2p.wire import Commitment, Proposal
from psyche_p2p.wire.requests import RunDescription

TWO_BLOBS = "two-blobs"
DIE_PROPOSING = "die-proposing"
CORRUPT = "corrupt"
FLIP_SERVED = "flip-served"
OTHER_CONFIG = "other-config"
BAD_TARGETS = "bad-targets"
OTHER_SCHEMA = "other-schema"


class FaultyPeer(Liar):
    """Takes part as it should but for its faults."""

    home: Path
    teaches_badly: bool

    def _tell(self, news: Input | events.Event) -> None:
        if isinstance(news, TargetsMade) and self.teaches_badly:
            news = TargetsMade(self.with_too_much_probability(news.commitment))
        super()._tell(news)

    def _perform(self, effect: Effect) -> None:
        said = effect.envelope.message if isinstance(effect, Send) else None
        if isinstance(said, Proposal) and _is_ordered(DIE_PROPOSING):
            (self.home / DIE_PROPOSING).unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        super()._perform(effect)
        if isinstance(said, Commitment) and _is_ordered(TWO_BLOBS):
            self._outbox.send(self._signer.seal(self.with_no_votes(said)))

    def with_too_much_probability(self, honest: Commitment) -> Commitment:
        """Targets that claim more than all of the probability."""
        made = read_layout(self.store.read(honest.blob_hash))
        top = read_teacher_targets(made)
        sealed = seal_run_targets(
            self._config,
            origin_of(made.header),
            replace(top, logsumexp=top.logsumexp - np.float32(4)),
        )
        return self.with_blob(honest, sealed)


def _is_ordered(fault: str) -> bool:
    return (FaultyPeer.home / fault).exists()


class ForgingRun(ServedRun):
    """Serves a configuration that is not the run's."""

    def describe(self, wanted: Tier | None) -> RunDescription:
        told = super().describe(wanted)
        return replace(told, config=told.config.replace(b"128", b"256"))


def _other_schema(config: ModelConfig) -> Schema:
    """Of a version of this software whose model has one thing more."""
    return dict(sorted({**model_schema(config), "config.qk_norm": "True"}.items()))


_read_truly = OpenBlob.read


def _read(blob: OpenBlob, index: int) -> bytes:
    data = bytearray(_read_truly(blob, index))
    if _is_ordered(FLIP_SERVED):
        data[len(data) // 2] ^= 1
    return bytes(data)


def _begin(faults: list[str], arguments: list[str]) -> None:
    FaultyPeer.home = home = Path(arguments[arguments.index("--home") + 1])
    FaultyPeer.teaches_badly = BAD_TARGETS in faults
    if CORRUPT in faults:
        trainer = [sys.executable, "-m", "tests.node.faults.bad_memory", str(home / CORRUPT)]
        arguments = [*arguments, "--trainer-command", shlex.join(trainer)]
    replacements: list[tuple[object, str, object]] = [
        (node_peer, "Peer", FaultyPeer),
        (OpenBlob, "read", _read),
    ]
    if OTHER_CONFIG in faults:
        replacements.append((node_peer, "ServedRun", ForgingRun))
    if OTHER_SCHEMA in faults:
        replacements.append((bulk_endpoint, "model_schema", _other_schema))
    for module, name, part in replacements:
        setattr(module, name, part)
    main(arguments)


if __name__ == "__main__":
    _begin(sys.argv[1].split(","), sys.argv[2:])
