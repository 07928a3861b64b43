"""Ctrl-C, crashes and `--resume`, with a real Trainer and real signals."""

from __future__ import annotations

import multiprocessing
import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from torch.nn.utils import parameters_to_vector
from transformers import TrainerCallback

from psyche_p2p.launch.script import checkpoints
from psyche_p2p.launch.script.checkpoints import choose_checkpoint, save_on_interrupt
from psyche_p2p.launch.script.session import HostOptions, HostSession
from psyche_p2p.launch.script.trainer import attach
from tests.support.launch.sleepy_trainer import make_trainer

pytestmark = pytest.mark.filterwarnings("ignore")  # transformers', and Python's about forking


class _Signal(TrainerCallback):  # type: ignore[misc]
    """Sends signals during a step. Ctrl-C also reaches the loader's processes, as at a terminal."""

    def __init__(self, step: int, *numbers: int) -> None:
        self._step = step
        self._numbers = numbers

    def on_step_begin(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        for number in self._numbers if state.global_step + 1 == self._step else ():
            if number == signal.SIGINT:
                for child in multiprocessing.active_children():
                    assert child.pid is not None
                    os.kill(child.pid, number)
                    child.join(0.2)
                    assert child.is_alive()
            signal.raise_signal(number)


@pytest.fixture(autouse=True)
def _default_handlers() -> Iterator[None]:
    defaults = checkpoints._DEFAULT_HANDLERS
    former = {number: signal.signal(number, handler) for number, handler in defaults.items()}
    yield
    assert {number: signal.signal(number, old) for number, old in former.items()} == defaults


def train(trainer: Any, *callbacks: Any, resume: bool = False) -> list[float]:
    for callback in callbacks:
        trainer.add_callback(callback)
    checkpoint = choose_checkpoint(trainer, None, resume=resume)
    with save_on_interrupt(trainer):
        trainer.train(checkpoint)
    return parameters_to_vector(trainer.model.parameters()).tolist()


def restart_process() -> None:
    checkpoints.forget_trainings()


@pytest.mark.parametrize(
    ("step", "numbers", "changes"),
    [
        (7, [signal.SIGINT], {"save_strategy": "no"}),
        (3, [signal.SIGINT], {"dataloader_num_workers": 2}),
        (5, [signal.SIGTERM, signal.SIGTERM], {"save_only_model": True}),
        (12, [signal.SIGINT], {}),
    ],
)
def test_interrupted_training_resumes_bit_for_bit(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    step: int,
    numbers: list[int],
    changes: dict[str, Any],
) -> None:
    expected = train(make_trainer(tmp_path / "whole", **changes))
    with pytest.raises(KeyboardInterrupt if signal.SIGINT in numbers else SystemExit):
        train(make_trainer(tmp_path, **changes), _Signal(step, *numbers))
    assert train(make_trainer(tmp_path, **changes), resume=True) == expected
    said = capsys.readouterr().err
    assert f"resuming from {tmp_path}/checkpoint-{step}." in said
    assert ("a crash leaves no checkpoint" in said) == any("save" in name for name in changes)


@pytest.mark.parametrize("keys", [_Signal(1, signal.SIGINT), _Signal(3, *[signal.SIGINT] * 2)])
def test_ctrl_c_in_the_first_step_or_twice_stops_at_once(tmp_path: Path, keys: _Signal) -> None:
    with pytest.raises(KeyboardInterrupt):
        train(make_trainer(tmp_path), keys)
    assert not list(tmp_path.iterdir())


def test_crash_while_overwriting_an_earlier_experiment_resumes_bit_for_bit(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    train(make_trainer(tmp_path, save_steps=4, learning_rate=0.5))
    restart_process()
    trainer = make_trainer(tmp_path, save_steps=4)
    save = trainer._save_optimizer_and_scheduler
    trainer._save_optimizer_and_scheduler = lambda path: 1 / 0 if path[-1] == "8" else save(path)
    with pytest.raises(ZeroDivisionError):
        train(trainer)
    assert f"from scratch, although {tmp_path}/checkpoint-12 exists" in capsys.readouterr().err
    for requested in (None, True, f"{tmp_path}/checkpoint-8"):
        assert choose_checkpoint(trainer, requested, resume=True) == f"{tmp_path}/checkpoint-4"
        assert choose_checkpoint(trainer, requested, resume=False) == requested
    assert train(make_trainer(tmp_path), resume=True) == train(make_trainer(tmp_path / "whole"))


def test_two_trainings_in_one_directory_resume_their_own_checkpoints(tmp_path: Path) -> None:
    first = train(make_trainer(tmp_path), resume=True)
    with pytest.raises(KeyboardInterrupt):
        train(make_trainer(tmp_path, learning_rate=0.1), _Signal(3, signal.SIGINT), resume=True)
    restart_process()
    assert train(make_trainer(tmp_path), resume=True) == first
    checkpoint = choose_checkpoint(make_trainer(tmp_path), None, resume=True)
    assert checkpoint == f"{tmp_path}/checkpoint-3"


def test_notebook_resumes_its_last_training_and_not_an_earlier_trial(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class WithoutWorkers(HostSession):
        def accept(self, timeout_s: float) -> None:
            time.sleep(timeout_s)

    session = WithoutWorkers(HostOptions())
    monkeypatch.setattr("psyche_p2p.launch.script.trainer.start_session", lambda *_: session)
    for steps in (2, 3):
        attach(trainer := make_trainer(tmp_path, max_steps=steps))
        trainer.train()
    restart_process()
    assert choose_checkpoint(trainer, None, resume=True) == f"{tmp_path}/checkpoint-3"


def test_own_handler_and_other_threads_are_left_as_they_are(tmp_path: Path) -> None:
    with ThreadPoolExecutor() as pool:
        expected = pool.submit(train, make_trainer(tmp_path)).result()
    signal.signal(signal.SIGTERM, lambda number, _: signal.signal(number, signal.SIG_DFL))
    assert train(make_trainer(tmp_path), _Signal(3, signal.SIGTERM)) == expected
