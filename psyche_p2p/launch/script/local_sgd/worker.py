"""A worker under Local SGD. The script's thread trains, while two others read and exchange."""

from __future__ import annotations

import queue
import time
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from copy import deepcopy
from typing import Any

from psyche_p2p.launch.script.exchange.frames import Channel, require
from psyche_p2p.launch.script.exchange.messages import Failed, Finish, Part
from psyche_p2p.launch.script.exchange.quantize import Compressed, compress
from psyche_p2p.launch.script.local_sgd.messages import (
    Adopt,
    EndRound,
    Result,
    Results,
    Start,
    Step,
)
from psyche_p2p.launch.script.local_sgd.rule import Weights
from psyche_p2p.launch.script.local_sgd.steps import take_step
from psyche_p2p.launch.script.trainer_passes import TrainerPasses
from psyche_p2p.launch.script.worker import Worker

_WARM_UP_STEPS = 16
"""Without moments, Adam's first steps move every weight by the whole learning rate."""


class LocalWorker(Worker):
    """Takes whole steps with the script's optimizer, whose state lasts for one connection."""

    activity = "taking Local SGD steps"
    passes: TrainerPasses

    def __init__(self, passes: TrainerPasses, channel: Channel) -> None:
        super().__init__(passes, channel)
        self.replica.device = "cpu"  # the optimizer needs the GPU's memory
        self.handlers |= {
            Start: self._on_start,
            Step: self._on_step,
            EndRound: self._on_end_round,
            Adopt: lambda _: self._wait_for_merge().adopt(),
        }
        self.queues[Compressed] = queue.SimpleQueue()
        self._background = ThreadPoolExecutor(1, "exchange")
        self._merging: Future[None] | None = None
        self._weights: Weights | None = None
        self._warm_up_steps = 1
        self._results: list[Result] = []
        self._failure: Failed | None = None
        self._idle_s = 0.0
        self._round_began_s = 0.0

    def serve(self) -> Finish:
        optimizer = self.passes.trainer.optimizer
        fresh: Mapping[Any, Any] = {key: deepcopy(each) for key, each in optimizer.state.items()}
        try:
            return super().serve()
        finally:
            self._background.shutdown()
            # The moments will be stale, and may be what has made this worker fail.
            optimizer.state.clear()
            optimizer.state.update(fresh)

    def receive(self) -> Any:
        began_s = time.monotonic()
        message = super().receive()
        self._idle_s += time.monotonic() - began_s
        return message

    def _on_start(self, start: Start) -> None:
        if self._weights is None:  # the host's optimizer is only so many steps ahead
            self._warm_up_steps = max(1, min(_WARM_UP_STEPS, start.steps_done))
        self.passes.seed(start.seed)
        self._weights = Weights(self.replica.layout, [w.clone() for w in self.replica.weights])
        self._weights.adopt()

    def _on_step(self, step: Step) -> None:
        if self._failure is not None:
            return
        if not self._results:
            self._round_began_s = time.monotonic() - self._idle_s
        try:
            for group in step.groups:
                group["lr"] *= min(1.0, (self._steps + 1) / self._warm_up_steps)
            self._results.append(take_step(self.passes, step, self._load))
            self._count_step()
        except Exception as error:  # noqa: BLE001 - whatever the script raises, the host takes over
            self._failure = Failed(self._explain(error))

    def _load(self, batch: Any) -> Any:
        return self.passes.adopt(Part(batch)).inputs

    def _wait_for_merge(self) -> Weights:
        require(self._weights is not None, "a round before its start")
        assert self._weights is not None
        if self._merging is not None:
            self._merging.result()
        return self._weights

    def _on_end_round(self, end: EndRound) -> None:
        busy_s = time.monotonic() - self._idle_s - self._round_began_s if self._results else 0.0
        weights = self._wait_for_merge()
        if self._failure is not None:
            self.channel.send(self._failure)
            return
        weights.end_round()
        results = Results(self._results, list(self.replica.missing), busy_s)
        self._results = []
        self._merging = self._background.submit(self._exchange, weights, end, results)

    def _exchange(self, weights: Weights, end: EndRound, results: Results) -> None:
        own = weights.quantize(end.bits)
        for message in (results, *map(compress, own)):
            self.channel.send(message)
        buckets = self.replica.layout.buckets
        others = [
            [self.take(self.queues[Compressed]).decompress(bucket.blocks) for bucket in buckets]
            for _ in end.shares[1:]
        ]
        weights.merge([own, *others], end.shares)
