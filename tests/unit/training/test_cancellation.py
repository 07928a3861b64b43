"""A cancelled round stops within a micro-batch, and leaves the trainer as it was."""

import queue
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.training.audits.replay import AuditExecutor
from psyche_p2p.training.cancellation import RoundCancelled
from psyche_p2p.training.dispatcher import CommandDispatcher
from psyche_p2p.training.ipc.messages import Cancel, Cancelled, Evaluate, Paused, Progressed
from psyche_p2p.training.trainer import Trainer
from tests.support.training.messages import ONE_EARLY_STEP, ask_targets, close_round
from tests.unit.training.test_distillation import OPTIMIZERS, config_with, trainer_in
from tests.unit.training.test_step import make_command, make_config, open_trainer


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_cancel_overtakes_a_waiting_command_and_later_work_is_unaffected(
    tmp_path: Path, optimizer: str
) -> None:
    config = make_config(optimizer)
    undisturbed = open_trainer(tmp_path, config)
    progress: list[object] = []
    has_begun, is_cancelled = threading.Event(), threading.Event()

    def hold_up(event: object) -> None:
        progress.append(event)
        has_begun.set()
        assert is_cancelled.wait(60)

    trainer = Trainer(open_trainer(tmp_path, config)._state, hold_up)
    trainer.gradients.micro_batch = 1
    responses = queue.SimpleQueue[Any]()
    submit = CommandDispatcher(trainer, AuditExecutor(trainer._state), responses.put).submit
    submit(make_command(config, 0))
    assert has_begun.wait(60)
    submit(Evaluate(2))
    submit(Cancel(0))
    is_cancelled.set()
    assert responses.get(timeout=60) == Cancelled("ComputeUpdate")
    assert progress == [Progressed(0, 1, 4)]
    undisturbed.gradients.micro_batch = 1
    assert responses.get(timeout=60) == undisturbed.evaluate(Evaluate(2))
    later = make_command(config, 1)
    assert trainer.train(later).commitment == undisturbed.train(later).commitment


def test_cancel_discards_the_early_steps_of_its_round_only(tmp_path: Path) -> None:
    config = make_config("muloco")
    trainer = open_trainer(tmp_path, config)
    early = replace(make_command(config, 1), lookahead=ONE_EARLY_STEP)
    assert trainer.compute(early) == Paused()
    for index in (0, 1):
        trainer.cancel(Cancel(index))
        assert (trainer._paused is None) == (index == early.round)
    trainer.apply(close_round(make_command(config, 0)))
    with pytest.raises(RoundCancelled):
        trainer.compute(early)


def test_targets_of_a_cancelled_round_are_not_made(tmp_path: Path) -> None:
    teacher = trainer_in(tmp_path, 0, config_with())
    teacher.cancel(Cancel(0))
    with pytest.raises(RoundCancelled):
        teacher.make_targets(ask_targets(0, 0, 4))
    assert teacher.make_targets(ask_targets(1, 0, 4)).commitment.round == 1
