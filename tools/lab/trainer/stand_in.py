"""A stand-in trainer that sleeps and then publishes an update from `lab.bench.recordings`.

It implements the trainer's IPC protocol without torch. Each update gets its own header and a few
flipped signs, because equal payloads count as copies. The parameter roots are a hash chain over the
applied blobs, so peers agree exactly if they applied the same blobs in the same order.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np

from psyche_p2p.blobs import BlobStore, Origin, read_layout, read_update, seal_dense, seal_update
from psyche_p2p.codec import SignUpdate, VectorLayout
from psyche_p2p.config import decode_run_config, run_id
from psyche_p2p.errors import LocalError
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import (
    EpochIndex,
    ParamRoot,
    PeerId,
    RoundIndex,
    Tier,
)
from psyche_p2p.optim.aggregation import SignAggregator
from psyche_p2p.train.ipc import messages
from psyche_p2p.train.ipc.pipe import MessagePipe, decode_message
from psyche_p2p.train.ipc.rounds import make_commitment, store_pieces
from psyche_p2p.wire import BlobKind
from psyche_p2p.wire.requests import ParameterOffer

_FLIPPED_SIGNS = 16
_SHORTEST_SAMPLE_S = 1e-4


class StandIn:
    """The stand-in's handler of trainer commands."""

    def __init__(self, setup: messages.Setup, folder: Path, sample_s: float, step_s: float) -> None:
        self._setup = setup
        self._sample_s = sample_s
        self._step_s = step_s
        self._config = decode_run_config(setup.config.encode(), "the run's configuration")
        self._run_id = run_id(self._config)
        self._aggregator = SignAggregator(self._config.model, Tier(setup.tier))
        tokens_per_s = self._config.data.sequence_length / max(sample_s, _SHORTEST_SAMPLE_S)
        self._speed = messages.Measured(tokens_per_s, step_s)
        self.ready: messages.Ready = decode_message(
            (folder / f"tier{setup.tier}.json").read_bytes()
        )
        self._update = read_update(read_layout((folder / f"tier{setup.tier}.blob").read_bytes()))
        self._loss = self._update.header.loss
        self._signs = _rotate_rows(self._update.signs, self._update.layout, setup.peer)
        self._store = BlobStore.open(Path(setup.store), setup.store_bytes)
        self._roots = self.ready.roots

    def respond(self, command: messages.Command) -> messages.Event:
        match command:
            case messages.Train():
                return self._train(command)
            case messages.Apply():
                return self._apply(command)
            case messages.Measure():
                return self._speed
            case messages.Evaluate(samples=samples, tiers=tiers):
                losses = (self._loss,) * len(tiers)
                return messages.Evaluated(tiers, losses, samples, (self._loss,) * samples)
            case messages.Save(folder=folder):
                return messages.Saved(folder, self._roots[-1])
            case messages.Snapshot():
                return self._snapshot(command)
            case _:
                raise LocalError(f"the stand-in trainer does not support {type(command).__name__}")

    def _train(self, command: messages.Train) -> messages.Trained:
        """Sleep and seal an update. Only the sleep counts as training; sealing is overhead."""
        batch = command.batch
        steps = min(self._config.optimizer.local_steps * command.stretch, batch.size)
        seconds = batch.size * self._sample_s + steps * self._step_s
        time.sleep(seconds)
        tokens = batch.size * self._config.data.sequence_length
        origin = replace(self._origin(command.epoch, command.round), batch=batch)
        signs = self._flip_signs(command.round)
        sealed = seal_update(
            origin,
            self._update.layout,
            store_pieces(self._store, self._aggregator, origin, signs, command.shard_count)
            or signs,
            tokens=tokens,
            loss=self._loss,
        )
        self._store.add(sealed)
        return messages.Trained(
            commitment=make_commitment(sealed),
            loss=self._loss,
            tokens=tokens,
            seconds=seconds,
            speed=self._speed,
        )

    def _apply(self, command: messages.Apply) -> messages.Applied:
        closed = command.closed
        blobs = [update.blob_hash for update in closed.accepted]
        blobs += [held.blob_hash for held in closed.sums]
        self._roots = tuple(
            ParamRoot(hash_parts("stand-in root", root, *blobs)) for root in self._roots
        )
        return messages.Applied(closed.round, self._roots, 0.0)

    def _snapshot(self, command: messages.Snapshot) -> messages.Snapshotted:
        held = {"roots": np.frombuffer(b"".join(self._roots), np.uint8)}
        origin = replace(self._origin(0, command.param_round), producer=None)
        sealed = seal_dense(BlobKind.PARAMETERS, origin, held)
        blob, size = self._store.add(sealed), sealed.manifest.size_bytes
        return messages.Snapshotted(
            ParameterOffer(Tier(command.tier), origin.round, blob, size), 0.0
        )

    def _flip_signs(self, round_index: int) -> SignUpdate:
        signs = self._signs
        seed = hash_parts("stand-in votes", self._setup.peer.encode(), str(round_index).encode())
        changed = np.random.default_rng(list(seed)).integers(len(signs), size=_FLIPPED_SIGNS)
        down = signs.down.copy()
        down[changed] = ~down[changed]
        return replace(signs, down=down)

    def _origin(self, epoch: int, round_index: int) -> Origin:
        return Origin(
            run_id=self._run_id,
            epoch=EpochIndex(epoch),
            round=RoundIndex(round_index),
            tier=Tier(self._setup.tier),
            schema_hash=self.ready.schema_hash,
            producer=PeerId(self._setup.peer),
        )


def _rotate_rows(signs: SignUpdate, layout: VectorLayout, peer: str) -> SignUpdate:
    """Rotate every row by a peer's own offset: a sum of equal updates would be too sparse."""
    values_n, rng = np.zeros(layout.size, np.int8), np.random.default_rng(list(peer.encode()))
    values_n[signs.positions] = signs.values
    for tensor in layout.split(values_n).values():
        tensor[...] = np.roll(tensor, rng.integers(tensor.shape[-1]), -1)
    return SignUpdate.of(values_n)


def serve(folder: Path, sample_s: float, step_s: float) -> None:
    """Respond to a peer's commands until it closes the pipe."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    incoming, outgoing = sys.argv[-2:]
    with (
        suppress(BrokenPipeError),  # the peer was killed
        os.fdopen(int(incoming), "rb") as commands,
        os.fdopen(int(outgoing), "wb") as events,
    ):
        pipe = MessagePipe(commands, events)
        setup = pipe.receive()
        if setup is None:
            return
        stand_in = StandIn(setup, folder, sample_s, step_s)
        pipe.send(stand_in.ready)
        while (command := pipe.receive()) is not None:
            pipe.send(stand_in.respond(command))
