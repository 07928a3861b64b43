"""`distribute`: workers for any training loop, as in plain PyTorch, accelerate or Lightning.

With a worker, the wrapped function runs the backward passes too, so that all machines run theirs
at the same time. It returns an ordinary loss, whose `backward` hands over the finished gradient.
"""

from __future__ import annotations

import atexit
import math
import sys
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial, wraps
from typing import Any, NoReturn, ParamSpec

import torch
from torch import Tensor, nn

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.launch.script.channel import find_session
from psyche_p2p.launch.script.checks import list_dropout
from psyche_p2p.launch.script.exchange.messages import Finish, Part
from psyche_p2p.launch.script.host.pool import Pool
from psyche_p2p.launch.script.host.report import HOST
from psyche_p2p.launch.script.host.step import Distributor
from psyche_p2p.launch.script.mirror import Mirror
from psyche_p2p.launch.script.passes import Passes
from psyche_p2p.launch.script.rows import Rows, count_rows, list_tensors, measure_work, take_rows
from psyche_p2p.launch.script.session import HostSession, WorkerSession, say
from psyche_p2p.launch.script.worker import Worker, work_for_host

_INITIAL_FP16_SCALE = 2.0**16
P = ParamSpec("P")


def distribute(model: nn.Module, loss_fn: Callable[P, Tensor]) -> Callable[P, Tensor]:
    """Make a plain PyTorch training loop data-parallel under `psyche-peer launch`.

    Each call of the returned function splits its batch among the machines. The loop keeps its own
    `backward`, gradient scaler, accumulation, clipping and optimizer. On a worker, the first call
    never returns: it computes gradients for the host, and exits when the host's script ends.
    Without `launch`, `loss_fn` is returned unchanged.

    Args:
        model: The model that is trained.
        loss_fn: Runs the forward pass on its arguments, and returns the mean loss of their rows.
            The rows are the first dimension of every tensor among the arguments. A mean with
            class weights does not qualify, since it divides by the sum of its rows' weights.

    Returns:
        A function with the same arguments and result. Under `torch.no_grad()` it uses no worker.

    Raises:
        ConfigError: With `--local-sgd`, which needs a Trainer, and under torchrun.

    Example:
        ```python
        # Run this script with: psyche-peer launch --on pc2 train.py
        import torch
        from torch.nn.functional import mse_loss

        model = torch.nn.Linear(8, 1)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
        loss_fn = psyche_p2p.distribute(model, lambda x, y: mse_loss(model(x), y))

        for step in range(100):
            x = torch.randn(64, 8)
            loss = loss_fn(x, x.sum(dim=1, keepdim=True))
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        ```
    """
    session = find_session()
    return loss_fn if session is None else distribute_in(session, model, loss_fn)


def distribute_in(
    session: HostSession | WorkerSession, model: nn.Module, loss_fn: Callable[P, Tensor]
) -> Callable[P, Tensor]:
    """Do as `distribute`, in a given session."""
    if session.is_training:
        say(
            "warning: only a script's first loss function is distributed, so this one runs "
            "without workers"
        )
        return loss_fn
    session.trainings += 1
    session.is_training = True
    passes = LossPasses(model, loss_fn)
    end = _Host(session, passes) if isinstance(session, HostSession) else _Worker(session, passes)
    end.open()

    @wraps(loss_fn)
    def distributed(*arguments: P.args, **named: P.kwargs) -> Any:
        if not torch.is_grad_enabled():
            return loss_fn(*arguments, **named)
        if torch.distributed.is_available() and torch.distributed.is_initialized():
            raise ConfigError("launch cannot be combined with torchrun", "use one of the two")
        return end.compute_loss({"arguments": arguments, "named": named})

    return distributed


class LossPasses(Passes):
    """The passes of a loss function. A batch holds its positional and its named arguments."""

    splits_unknown_loss = True
    advice = "use a larger batch, with a loss that is a mean over its rows"
    split_condition = "the same first dimension in all tensors, and a mean over it"

    def __init__(self, model: nn.Module, loss_fn: Callable[..., Tensor]) -> None:
        super().__init__(Mirror({"model": model, "loss_fn": loss_fn}, "__main__"))
        self._model = model
        self._loss_fn = loss_fn
        self.loss_scale = 1.0

    @property
    def model(self) -> nn.Module:
        return self._model

    def call(self, batch: Any) -> Tensor:
        return self._loss_fn(*batch["arguments"], **batch["named"])

    def train(self, part: Part) -> Tensor:
        # A worker never leaves its script's autocast block, which caches the cast weights.
        torch.clear_autocast_cache()
        loss = self.call(part.inputs).float() * part.weight
        kind = self.device.type
        with torch.autocast(kind, enabled=False) if self._is_in_autocast() else nullcontext():
            (loss * self.loss_scale).backward()  # type: ignore[no-untyped-call]
        return loss.detach()

    def split(self, batch: Any) -> Rows | None:
        count = count_rows(batch)
        if count < 2:
            return None
        return Rows([1] * count, [1] * count, partial(take_rows, batch, count))

    def list_settings(self) -> dict[str, str]:
        return {"dropout": str(sorted(set(list_dropout(self.mirror).values())))}

    def _is_in_autocast(self) -> bool:
        kind = self.device.type
        return torch.amp.is_autocast_available(kind) and torch.is_autocast_enabled(kind)

    def get_loss_scale(self) -> float:
        return self.loss_scale

    def set_loss_scale(self, scale: float) -> None:
        self.loss_scale = scale


class _Precomputed(torch.autograd.Function):
    """A loss whose gradient is known already, times `scale`."""

    @staticmethod
    def forward(context: Any, loss: Tensor, known: Any, *_trained: Tensor) -> Tensor:
        context.known = known
        return loss.clone()

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(context: Any, factor: Tensor) -> Any:
        if context.known is None:
            raise RuntimeError("a loss of psyche_p2p.distribute allows only one backward pass")
        gradients, scale = context.known
        context.known = None  # autograd takes a tensor that nothing else holds without a copy
        if (ratio := float(factor) / scale) != 1:
            for gradient in list_tensors(gradients):
                gradient.mul_(ratio)
        return None, None, *gradients


class _Host:
    def __init__(self, session: HostSession, passes: LossPasses) -> None:
        self._passes = passes
        self._pool = Pool(session, passes)
        self._distributor = Distributor(self._pool, passes)
        self._steps = 0
        self._has_measured = False
        self._factor: Tensor | None = None
        """What the loop has last multiplied a loss by. It also has the loss's dtype and device."""

    def open(self) -> None:
        if self._pool.options.local_sgd:
            raise ConfigError("--local-sgd needs a transformers Trainer", "leave it out")
        if self._pool.options.resume:
            say(
                "--resume only keeps the workers' invite code valid; this loop must load its own "
                "checkpoint"
            )
        self._pool.open()
        atexit.register(self._close)

    def _close(self) -> None:
        has_failed = hasattr(sys, "last_value")  # the workers then wait for the next host
        if not has_failed:
            self._distributor.settle()
            self._pool.finish(Finish(self._steps, math.nan, {}, [], required=[]))
        self._pool.close(waits=not has_failed)

    def compute_loss(self, batch: Any) -> Any:
        pool = self._pool
        self._steps += 1
        if self._steps == 1:
            pool.on_first_step()
        pool.poll(is_by_script=True)  # all that happens between two calls is the script's loop
        self._distributor.begin_step(self._steps)
        loss: Any = (
            self._distribute(batch) if pool.workers and self._can_precompute(batch) else None
        )
        if loss is None:
            loss = self._passes.call(batch)
            pool.report.work[HOST] += measure_work(batch)
        pool.poll()
        if not (torch.is_tensor(loss) and loss.numel() == 1):
            pool.stop(
                "the function passed to distribute must return only the loss, as a scalar tensor"
            )
        elif loss.requires_grad:
            loss.register_hook(self._on_backward)  # type: ignore[no-untyped-call]
        return loss

    def _on_backward(self, factor: Tensor) -> None:
        self._factor = factor.detach()

    def _can_precompute(self, batch: Any) -> bool:
        if any(tensor.requires_grad for tensor in list_tensors(batch)):
            self._pool.stop("an argument of the loss function requires grad")
        for tensor in self._passes.find_layout().tensors.values():
            if tensor._backward_hooks or tensor._post_accumulate_grad_hooks:
                self._pool.stop("a parameter has a gradient hook, which would run twice")
        return self._pool.stop_reason is None

    def _distribute(self, batch: Any) -> Tensor | None:
        if self._factor is None:
            return None
        passes = self._passes
        # Follow a GradScaler, or else small gradients would underflow in fp16.
        factor = abs(float(self._factor))
        passes.set_loss_scale(factor if 1 < factor < math.inf else 1.0)
        layout = passes.find_layout()
        accumulated = layout.swap_gradients({})
        try:
            loss = self._train(batch)
        except torch.cuda.OutOfMemoryError:
            self._pool.stop("its GPU has no memory left for a second copy of the gradient")
            return None
        finally:
            gradients = layout.swap_gradients(accumulated)
        known = (list(gradients.values()), passes.get_loss_scale())
        value = torch.full_like(self._factor, loss)
        precomputed: Tensor = _Precomputed.apply(value, known, *layout.tensors.values())  # type: ignore[no-untyped-call]
        return precomputed

    def _train(self, batch: Any) -> float:
        if self._has_measured:
            return sum(outcome.loss for outcome in self._distributor.train([batch]))
        self._has_measured = True
        began_s = time.monotonic()
        loss = float(self._passes.train(Part(batch)))
        self._distributor.on_single_step(measure_work(batch), time.monotonic() - began_s)
        return loss


class _Worker:
    def __init__(self, session: WorkerSession, passes: LossPasses) -> None:
        self._session = session
        self._passes = passes

    def open(self) -> None:
        self._passes.mirror.start()

    def compute_loss(self, batch: Any) -> NoReturn:
        passes = self._passes
        passes.example = batch
        # The loop may use fp16. In any other precision, a power of two changes nothing.
        passes.set_loss_scale(_INITIAL_FP16_SCALE)
        finish = work_for_host(
            self._session, passes, lambda _, channel: Worker(passes, channel), wants_weights=False
        )
        say(f"the training is complete after {finish.steps:,} steps; the host has the result")
        sys.exit(0)
