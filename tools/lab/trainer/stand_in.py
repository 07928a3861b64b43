"""A stand-in trainer that sleeps, and then publishes noise of the size of a real update.

It implements the trainer's IPC protocol without torch. Each update gets its own header and first
block, because equal payloads count as copies. The parameter roots are a hash chain over the applied
blobs, so peers agree exactly if they applied the same blobs in the same order. The shipped
trainer's clock ends a round. An audit takes as long as the training did, and passes.
"""

import math
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Iterable, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.blobs import (
    BlobStore,
    Origin,
    list_tensors,
    read_dense,
    read_layout,
    seal_dense,
    seal_update,
)
from psyche_p2p.blobs.layout import draft_header
from psyche_p2p.codec import BLOCK, Quantized, quantize
from psyche_p2p.common.errors import LocalError
from psyche_p2p.common.ids import BlobHash, EpochIndex, ParamRoot, PeerId, RoundIndex, Tier
from psyche_p2p.config import decode_run_config, run_id
from psyche_p2p.crypto.hashing import hash_bytes, hash_parts
from psyche_p2p.model.spec.schema import (
    count_parameters,
    model_schema,
    parameter_shapes,
    schema_hash,
)
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.optimizer import split_samples
from psyche_p2p.optim.pacer import Pacer
from psyche_p2p.training.clock import TrainerClock
from psyche_p2p.training.ipc import messages
from psyche_p2p.training.ipc.pipe import MessagePipe
from psyche_p2p.training.ipc.rounds import compute_norm_bound, list_shards, make_commitment
from psyche_p2p.wire import BlobKind
from psyche_p2p.wire.requests import ParameterOffer

_SHORTEST_SAMPLE_S = 1e-4
_LOSS, _AUDIT_LIMIT = 1.0, 0.2


class StandIn:
    """The stand-in's handler of trainer commands."""

    def __init__(self, setup: messages.Setup, sample_s: float, step_s: float) -> None:
        self._setup = setup
        self._tier = Tier(setup.tier)
        self._sample_s = sample_s
        self._step_s = step_s
        config = self._config = decode_run_config(setup.config.encode(), "the run's configuration")
        self._run_id = run_id(config)
        tokens_per_s = config.data.sequence_length / max(sample_s, _SHORTEST_SAMPLE_S)
        self._speed = messages.Measured(tokens_per_s, step_s)
        self._store = BlobStore.open(Path(setup.store), setup.store_bytes)
        self._rng = np.random.default_rng(list(setup.peer.encode()))
        self._noise: dict[tuple[float, int], list[Quantized]] = {}
        """The stripes of an update, by its bits and shards."""
        tiers = range(config.model.max_tier, self._tier - 1, -1)
        self._roots = tuple(ParamRoot(hash_bytes(bytes([tier]))) for tier in tiers)
        self._rounds = 0
        self.clock = TrainerClock()
        self.has_begun = threading.Event()
        """Set once the last command no longer reads the weights, so that a round may be applied."""
        self.has_begun.set()
        self._paused: dict[RoundIndex, Pacer] = {}
        """The round whose early steps have been slept through, if any."""
        self._cancelled_through = -1
        self._cancelling = threading.Condition()
        self._replay_s = 0.0
        """The time that the suspended replay still takes."""
        self.ready = messages.Ready(
            device="cpu",
            precision="float32",
            parameters=count_parameters(config.model, self._tier),
            schema_hash=schema_hash(model_schema(config.model)),
            data_manifest=BlobHash(bytes.fromhex(config.data.manifest) or hash_bytes(b"")),
            roots=self._roots,
            memory_bytes=0,
            helper=setup.helper,
            seconds=0.0,
        )

    def respond(self, command: messages.TrainerCommand) -> messages.TrainerEvent:
        match command:
            case messages.ComputeUpdate():
                return self._train(command)
            case messages.Apply():
                return self._apply(command)
            case messages.Rebuild():
                return messages.Rebuilt(is_done=True)
            case messages.Reexecute():
                return self._replay(command)
            case messages.Measure():
                return self._speed
            case messages.Evaluate(samples=samples, tiers=tiers):
                losses = (_LOSS,) * len(tiers)
                return messages.Evaluated(tiers, losses, samples, (_LOSS,) * samples)
            case messages.Answer():
                return messages.Answered()
            case messages.Save():
                return messages.Saved(self._roots[-1])
            case messages.Snapshot():
                return self._snapshot(command)
            case messages.Load():
                return self._load(command)
            case _:
                raise LocalError(f"the stand-in trainer does not support {type(command).__name__}")

    def cancel(self, command: messages.Cancel) -> None:
        with self._cancelling:
            self._cancelled_through = max(self._cancelled_through, command.round)
            self._cancelling.notify()

    def _train(self, command: messages.ComputeUpdate) -> messages.TrainerEvent:
        """Sleep through the steps that the clock allows, and then seal an update."""
        index = command.round
        param_round = self._rounds
        self.has_begun.set()
        pacer = self._paused.pop(index, None)
        pacer = pacer or self.clock.open_pacer(index, lambda: self._rounds >= index)
        parts = split_samples(command.batch.size, command.offered_steps)
        is_early = param_round < index and command.local_steps > 1
        if not self._config.optimizer.traits.has_local_steps:
            delays_s = self._list_gradient_delays(pacer, command.batch.size)
        else:
            steps = pacer.list_early_steps(parts) if is_early else pacer.list_steps(parts)
            delays_s = (self._compute_training_s(part.stop - part.start, 1) for part, _ in steps)
        if not self._sleep_through(index, delays_s):
            return messages.Cancelled("ComputeUpdate")
        if is_early:
            self._paused = {index: pacer}
            return messages.Paused()
        return self._seal(command, pacer, param_round)

    def _list_gradient_delays(self, pacer: Pacer, offered: int) -> Iterator[float]:
        pacer.begin()
        while pacer.samples < min(offered, pacer.find_end()):
            yield self._sample_s
            pacer.advance(pacer.samples + 1)
        yield self._step_s

    def _sleep_through(self, index: int, delays_s: Iterable[float]) -> bool:
        """Sleep for a round's work; return False if it is cancelled."""
        due_s = time.monotonic()
        for delay_s in delays_s:
            due_s += delay_s  # so each sleep makes up for what the last one overran
            with self._cancelling:
                left_s = due_s - time.monotonic()
                if self._cancelling.wait_for(lambda: index <= self._cancelled_through, left_s):
                    return False
        return True

    def _seal(
        self, command: messages.ComputeUpdate, pacer: Pacer, param_round: int
    ) -> messages.UpdateStored:
        """Store an update. Only the sleep counts as training; sealing is overhead."""
        model = self._config.model
        tokens = pacer.samples * self._config.data.sequence_length
        origin = self._origin(command.epoch, command.round)
        draft = draft_header(
            BlobKind.UPDATE,
            replace(origin, batch=command.batch, param_round=param_round),
            list_tensors(parameter_shapes(model, self._tier)),
            tokens=tokens,
            loss=_LOSS,
            max_tier=model.max_tier,
            prefix=pacer.prefix,
        )
        shards = list_shards(model, command.shard_count)
        sealed, pieces = seal_update(draft, shards, self._draw_update(command))
        for blob in (*pieces, sealed):
            self._store.add(blob)
        return messages.UpdateStored(
            commitment=make_commitment(sealed),
            loss=_LOSS,
            tokens=tokens,
            seconds=self._compute_training_s(pacer.samples, max(1, pacer.steps)),
            speed=self._speed,
        )

    def _replay(self, command: messages.Reexecute) -> messages.Reexecuted | messages.Suspended:
        work = command.work
        self.has_begun.set()
        if not command.is_resumed:
            samples = work.update.samples
            steps = math.ceil(work.closed.offered_steps * samples / work.update.batch.size)
            self._replay_s = self._compute_training_s(samples, steps)
        time.sleep(seconds := min(self._replay_s, command.seconds))
        self._replay_s -= seconds
        if self._replay_s:
            return messages.Suspended(seconds, is_confirming=False)
        return messages.Reexecuted(work.round, 0.0, _AUDIT_LIMIT, seconds)

    def _compute_training_s(self, samples: int, local_steps: int) -> float:
        return samples * self._sample_s + min(local_steps, samples) * self._step_s

    def _apply(self, command: messages.Apply) -> messages.RoundApplied:
        closed = command.closed
        blobs = [update.blob_hash for update in closed.accepted]
        blobs += [held.blob_hash for held in closed.sums]
        self._roots = tuple(
            ParamRoot(hash_parts("stand-in root", root, *blobs)) for root in self._roots
        )
        self._rounds = closed.round + 1
        return messages.RoundApplied(closed.round, self._roots, 0.0)

    def _snapshot(self, command: messages.Snapshot) -> messages.Snapshotted:
        held = {"roots": np.stack([np.frombuffer(root, np.uint8) for root in self._roots])}
        origin = replace(self._origin(0, command.param_round), producer=None)
        sealed = seal_dense(BlobKind.PARAMETERS, origin, held)
        blob, size = self._store.add(sealed), sealed.manifest.size_bytes
        return messages.Snapshotted(
            ParameterOffer(Tier(command.tier), origin.round, blob, size), 0.0
        )

    def _load(self, command: messages.Load) -> messages.Loaded:
        self._paused.clear()
        view = read_layout(self._store.read(command.blob))
        rows = read_dense(view)["roots"][: len(self._roots)]
        self._roots = tuple(ParamRoot(row.tobytes()) for row in rows)
        self._rounds = view.header.round if command.rounds is None else command.rounds
        return messages.Loaded(RoundIndex(self._rounds), self._roots)

    def _draw_update(self, command: messages.ComputeUpdate) -> list[Quantized]:
        """Return noise of half the norm bound; only its first block is drawn for each round."""
        if (key := (command.bits, command.shard_count)) not in self._noise:
            rms = compute_norm_bound(self._config, 1) / 2 / math.sqrt(self.ready.parameters)
            stripes = list_stripes(self._config.model, command.shard_count)
            counts = (stripe.count_values(self._tier) for stripe in stripes)
            self._noise[key] = [self._draw_blocks(count_b, rms, command.bits) for count_b in counts]
        self._rng.shuffle(self._noise[key][0].integers_bk[0])
        return self._noise[key]

    def _draw_blocks(self, counts_b: NDArray[np.float32], rms: float, bits: float) -> Quantized:
        values_bk = self._rng.standard_normal((len(counts_b), BLOCK), np.float32)
        values_bk *= np.float32(rms) * (np.arange(BLOCK) < counts_b[:, None])
        return quantize(values_bk, counts_b, bits)

    def _origin(self, epoch: int, round_index: int) -> Origin:
        return Origin(
            run_id=self._run_id,
            epoch=EpochIndex(epoch),
            round=RoundIndex(round_index),
            tier=self._tier,
            schema_hash=self.ready.schema_hash,
            producer=PeerId(self._setup.peer),
        )


def serve(sample_s: float, step_s: float) -> None:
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
        stand_in = StandIn(setup, sample_s, step_s)
        pipe.send(stand_in.ready)
        ordering = ThreadPoolExecutor(1)  # this thread stays free to read a cancellation or a stop
        device = ThreadPoolExecutor(1)
        while (command := pipe.receive()) is not None:
            if isinstance(command, messages.Cancel):
                stand_in.cancel(command)
            elif isinstance(command, messages.StopIn):
                stand_in.clock.stop_in(command.round, command.seconds)
            else:
                ordering.submit(_schedule, stand_in, pipe, command, device)
    os._exit(0)  # without waiting for the other threads


def _schedule(
    stand_in: StandIn, pipe: MessagePipe, command: messages.TrainerCommand, device: Executor
) -> None:
    """Run commands in order. As in the shipped trainer, a round is applied beside early steps."""
    stand_in.has_begun.wait()
    if isinstance(command, messages.Apply | messages.Rebuild | messages.Save | messages.Snapshot):
        _respond(stand_in, pipe, command)
        return
    device.submit(stand_in.has_begun.clear).result()  # once the earlier command has ended
    work = device.submit(_respond, stand_in, pipe, command)
    work.add_done_callback(lambda _: stand_in.has_begun.set())


def _respond(stand_in: StandIn, pipe: MessagePipe, command: messages.TrainerCommand) -> None:
    try:
        pipe.send(stand_in.respond(command))
    except BrokenPipeError:
        os._exit(0)
    except Exception:  # noqa: BLE001 - an executor would swallow it
        traceback.print_exc()
        os._exit(1)
