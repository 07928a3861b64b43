"""Ctrl-C and `--resume` on the host, with the Trainer's own checkpoints."""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NoReturn
from zipfile import is_zipfile

from transformers import TrainerCallback

from psyche_p2p.launch.script.environment import RESUME_COMMAND_VARIABLE
from psyche_p2p.launch.script.session import say

_STATE_FILE = "trainer_state.json"
"""The Trainer writes this file of a checkpoint last."""
_INDEX_FILE = "psyche_training_index"
"""Marks the checkpoints of a script's later trainings, if they share the first one's directory."""
_DEFAULT_HANDLERS: dict[int, Any] = {
    signal.SIGINT: signal.default_int_handler,
    signal.SIGTERM: signal.SIG_DFL,
}
_finished_trainings = Counter[Path]()
"""The number of trainings that this process has finished, by output directory."""


def choose_checkpoint(trainer: Any, requested: object, *, resume: bool) -> object:
    """Return the `resume_from_checkpoint` for a host's `train()`, given the script's own."""
    args = trainer.args
    if args.save_strategy == "no" or args.save_only_model:
        setting = 'save_strategy="no"' if args.save_strategy == "no" else "save_only_model"
        say(f"with {setting}, a crash leaves no checkpoint to resume from; Ctrl-C saves one")
    folder = Path(args.output_dir)
    newest = _find_newest(folder)
    if not resume:
        if newest is not None and not requested:
            say(f"training starts from scratch, although {newest} exists; {_advise_resuming()}")
        return requested
    # Many scripts pass their directory's last checkpoint, which a crash may have left incomplete.
    if isinstance(requested, str | Path) and _is_complete(Path(requested)):
        is_own = Path(requested).resolve().parent == folder.resolve()
        if is_own or newest is None:
            newest = Path(requested)
    if newest is None:
        say(f"warning: {folder} has no complete checkpoint, so there is nothing to resume")
        return requested
    say(
        f"resuming from {newest}. A Trainer restores its weights, optimizer, schedule and position "
        "in the data, so it ignores a changed learning rate. It does not restore what the script "
        "and its callbacks have changed, such as unfrozen layers or a moving average"
    )
    return str(newest)


def forget_trainings() -> None:
    """Count the next training as the first: a notebook does not repeat its earlier ones."""
    _finished_trainings.clear()


def _find_newest(folder: Path) -> Path | None:
    index = _finished_trainings[folder.resolve()]
    found = [
        path
        for path in folder.glob("checkpoint-*")
        if _is_complete(path) and _read_index(path) == index
    ]
    # By time first, because an earlier experiment may have left checkpoints of later steps.
    found.sort(key=lambda path: ((path / _STATE_FILE).stat().st_mtime, len(path.name), path.name))
    return found[-1] if found else None


def _is_complete(checkpoint: Path) -> bool:
    try:
        json.loads((checkpoint / _STATE_FILE).read_bytes())
    except (OSError, ValueError):
        return False
    return is_zipfile(checkpoint / "optimizer.pt")  # which a truncated file is not


def _read_index(checkpoint: Path) -> int:
    try:
        return int((checkpoint / _INDEX_FILE).read_text())
    except (OSError, ValueError):
        return 0


def _advise_resuming() -> str:
    if command := os.environ.get(RESUME_COMMAND_VARIABLE):
        return f"resume with: {command}"
    return "resume with psyche_p2p.attach(trainer, resume=True)"


class _Saver(TrainerCallback):  # type: ignore[misc]
    """Turns a signal into a checkpoint at the end of the step, and then into an exception.

    After `should_training_stop`, the script would save and publish a half-trained model.
    """

    def __init__(self, undo: ExitStack) -> None:
        self.pending_signal: int | None = None
        self._undo = undo
        self._pid = os.getpid()
        self._has_progress = False
        self._is_saving = False

    def on_signal(self, number: int, _frame: object) -> None:
        if os.getpid() != self._pid:
            # Ctrl-C also reaches a DataLoader's forked processes, which the step still needs.
            if number == signal.SIGTERM:
                os._exit(128 + number)
            return
        # A job scheduler signals the launcher too, so one SIGTERM can arrive twice.
        is_second_ctrl_c = self.pending_signal is not None and number == signal.SIGINT
        if is_second_ctrl_c or not self._has_progress:
            _stop(number)
        self.pending_signal = number
        with suppress(RuntimeError):  # the signal has interrupted a write to the same stream
            say("finishing this step to save a checkpoint; another Ctrl-C stops at once")

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._has_progress = True
        if self.pending_signal is not None:
            self._is_saving = True
            control.should_save = True
            if args.save_strategy == "best":  # the evaluation would decide whether to save
                control.should_evaluate = False
            for name in ("save_only_model", "push_to_hub"):
                self._undo.callback(setattr, args, name, getattr(args, name))
                setattr(args, name, False)
        self.on_epoch_end(args, state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if control.should_save:
            # An earlier experiment's file would make a half-overwritten checkpoint look complete.
            (_locate(args, state) / _STATE_FILE).unlink(missing_ok=True)

    def on_save(self, args: Any, state: Any, _control: Any, **_: Any) -> None:
        checkpoint = _locate(args, state)
        with suppress(FileNotFoundError):  # a hyperparameter search saves elsewhere
            if index := _finished_trainings[checkpoint.parent.resolve()]:
                (checkpoint / _INDEX_FILE).write_text(str(index))
            else:
                (checkpoint / _INDEX_FILE).unlink()
        if self._is_saving:
            say(f"saved {checkpoint}; {_advise_resuming()}")
            _stop(self.pending_signal)


def _locate(args: Any, state: Any) -> Path:
    return Path(args.output_dir, f"checkpoint-{state.global_step}")


def _stop(number: int | None) -> NoReturn:
    if number == signal.SIGTERM:
        sys.exit(128 + signal.SIGTERM)
    raise KeyboardInterrupt


@contextmanager
def save_on_interrupt(trainer: Any) -> Iterator[None]:
    """Make Ctrl-C finish the step, save a checkpoint and raise KeyboardInterrupt.

    SIGTERM does the same, and raises SystemExit. A signal that the script handles is left to it.
    """
    with ExitStack() as undo:
        saver = _Saver(undo)
        trainer.add_callback(saver)
        undo.callback(trainer.pop_callback, saver)
        can_handle = threading.current_thread() is threading.main_thread()
        for number, default in _DEFAULT_HANDLERS.items():
            if can_handle and signal.getsignal(number) == default:
                undo.callback(signal.signal, number, signal.signal(number, saver.on_signal))
        yield
    if saver.pending_signal is not None:
        say("the last step was already over, so no further checkpoint was saved")
        _stop(saver.pending_signal)
    _finished_trainings[Path(trainer.args.output_dir).resolve()] += 1
