"""A data-parallel worker process: `python -m psyche_p2p.train.worker PARENT IN OUT`.

It computes the gradients of its shard of every step, and is stateless: the weights come with each
step, and only rank 0 has an optimizer.
"""

from __future__ import annotations

import math
import os
import signal
import sys

import torch
from torch import Tensor

from psyche_p2p.config import RunConfig, decode_run_config
from psyche_p2p.distill.loss import StudentLoss, plan_round
from psyche_p2p.distill.targets import TeacherTargets
from psyche_p2p.errors import PsycheError
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.gradients import refuse_tf32
from psyche_p2p.model.nn.transformer import Transformer, unfilled_model
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.train.data_parallel import ProcessGroup, gradients_of, share_of, tensors_of
from psyche_p2p.train.devices.memory import largest_micro_batch, require_memory
from psyche_p2p.train.devices.select import choose_device, set_threads
from psyche_p2p.train.gradients import GradientAccumulator, compile_blocks
from psyche_p2p.train.ipc.messages import Failed, Step, StepDone, WorkerReady, WorkerSetup
from psyche_p2p.train.ipc.pipe import MessagePipe, die_with_parent, is_child_of


class Worker:
    """A model replica on one device, which computes its shard of every step."""

    def __init__(
        self,
        setup: WorkerSetup,
        config: RunConfig,
        model: Transformer,
        gradients: GradientAccumulator,
        group: ProcessGroup,
    ) -> None:
        self._setup = setup
        self._config = config
        self._model = model
        self._gradients = gradients
        self._group = group

    def step(self, step: Step) -> StepDone:
        """Receive a step's weights, samples and targets, and compute this shard's gradients."""
        tokens_bt, student_loss = self._receive(step)
        own = share_of(step.samples, self._setup.rank, self._setup.ranks)
        if own.start == own.stop:
            self._model.zero_grad(set_to_none=True)
            return StepDone(loss=0.0, samples=0)
        own_loss = None if student_loss is None else student_loss.samples(own)
        value = self._gradients.compute(
            step.round, tokens_bt[own], own_loss, predicted=step.predicted
        )
        return StepDone(
            loss=value if math.isfinite(value) else None,
            samples=own.stop - own.start,
            distillation=None if own_loss is None else own_loss.statistics(),
        )

    def sum_gradients(self) -> None:
        self._group.sum_onto_first(gradients_of(self._model))

    def _receive(self, step: Step) -> tuple[Tensor, StudentLoss | None]:
        """Receive the broadcasts of a step; return its samples and distillation loss, if any."""
        self._group.broadcast(self._model.parameters())
        device = next(self._model.parameters()).device
        tokens_bt = torch.empty(step.samples, step.length, dtype=torch.int64, device=device)
        if not step.positions:
            self._group.broadcast((tokens_bt,))
            return tokens_bt, None
        shape = (step.samples, step.positions, step.kept)
        targets = TeacherTargets(
            torch.empty(shape, dtype=torch.int64, device=device),
            torch.empty(shape, device=device),
            torch.empty(shape[:2], device=device),
        )
        self._group.broadcast((tokens_bt, *tensors_of(targets)))
        plan = plan_round(self._config.distillation, step.round, step.top_mass)
        loss = StudentLoss(plan, targets)
        loss.register_batch(tokens_bt)
        return tokens_bt, loss


def main() -> int:
    """Serve one trainer until it closes the pipe."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    die_with_parent()
    parent, incoming, outgoing = (int(argument) for argument in sys.argv[1:4])
    if not is_child_of(parent):
        return 0
    with os.fdopen(incoming, "rb") as commands, os.fdopen(outgoing, "wb") as events:
        pipe = MessagePipe(commands, events)
        setup = pipe.receive()
        if setup is None:
            return 0
        try:
            config, model, gradients = _prepare(setup, pipe)
        except PsycheError as error:
            pipe.send(Failed.by("WorkerSetup", error))
            pipe.receive()  # the trainer kills us once it has read the error
            return 1
        pipe.send(WorkerReady())
        device = choose_device(setup.device)
        with ProcessGroup(
            setup.rank, setup.ranks, setup.backend, setup.rendezvous, device
        ) as group:
            _serve(pipe, Worker(setup, config, model, gradients, group))
    return 0


def _prepare(
    setup: WorkerSetup, pipe: MessagePipe
) -> tuple[RunConfig, Transformer, GradientAccumulator]:
    """Build the model with uninitialized weights, which arrive with every step."""
    config = decode_run_config(setup.config.encode(), "the run's configuration")
    tier, device = Tier(setup.tier), choose_device(setup.device)
    set_threads(setup.threads, setup.cpu_processes)
    refuse_tf32(count_parameters(config.model, tier))
    require_memory(config, tier, device, trainers=0, workers=1)
    model = unfilled_model(config.model, tier, device)
    if setup.compile:
        compile_blocks(model)
    share = math.ceil(config.rounds.global_batch_size_end / setup.ranks)
    micro_batch = setup.micro_batch or largest_micro_batch(
        config, tier, device, share, setup.sharing
    )
    return config, model, GradientAccumulator(config, model, tier, micro_batch, pipe.send)


def _serve(pipe: MessagePipe, worker: Worker) -> None:
    while (command := pipe.receive()) is not None:
        if isinstance(command, Step):
            try:
                pipe.send(worker.step(command))
            except PsycheError as error:
                pipe.send(Failed.by("Step", error))
        else:
            worker.sum_gradients()


if __name__ == "__main__":
    exit_code = main()
    sys.stderr.flush()
    os._exit(exit_code)
