"""Run an unchanged script, and make the first Trainer that it trains a peer.

    python launch.py script.py [ARGUMENT ...]
    python launch.py -m module [ARGUMENT ...]

`psyche-peer launch` becomes this program. It imports only the standard library before the script
runs, because scripts set environment variables first, and Unsloth must precede transformers.
"""

from __future__ import annotations

import os
import random
import runpy
import sys
import time
from collections.abc import Callable, Sequence
from functools import wraps
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pathlib import Path
from traceback import print_exception
from types import ModuleType, TracebackType
from typing import Any

from psyche_p2p.script.environment import JOIN_VARIABLE, SEED_VARIABLE, became_peer
from psyche_p2p.script.publishing import GUEST_PATCHES
from psyche_p2p.script.second_device import copy_on_write, is_second_device


class _AfterImport:
    """An import hook that calls a function on one module, as soon as that has been executed."""

    def __init__(self, name: str, on_import: Callable[[ModuleType], None]) -> None:
        self._name = name
        self._on_import = on_import
        self._is_searching = False

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name != self._name or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = find_spec(name)
        finally:
            self._is_searching = False
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_call(module: ModuleType) -> None:
            execute(module)
            self._on_import(module)

        spec.loader.exec_module = execute_and_call  # type: ignore[method-assign]
        return spec


def _attach_first_trainer(module: ModuleType) -> None:
    train_alone = module.Trainer.train
    has_trained = False

    @wraps(train_alone)
    def train(trainer: Any, resume_from_checkpoint: object = None, *more: Any, **named: Any) -> Any:
        nonlocal has_trained
        began_s = time.monotonic()  # these imports take seconds, which the script alone is spared
        from psyche_p2p.script.placement import find_placement
        from psyche_p2p.script.trainer import attached, is_attached

        is_first = not has_trained
        has_trained = True
        if is_attached(trainer):  # the script has called `attach` itself
            return train_alone(trainer, resume_from_checkpoint, *more, **named)
        if not is_first:
            _warn("an invite code is for one training, so each machine does this further one alone")
            return train_alone(trainer, resume_from_checkpoint, *more, **named)
        placement = find_placement(None, None, trainer.args.output_dir, None)
        with attached(trainer, placement, resume_from_checkpoint, began_s):
            return train_alone(trainer, None, *more, **named)

    module.Trainer.train = train


def _after_import(name: str, on_import: Callable[[ModuleType], None]) -> None:
    if name in sys.modules:  # by a `sitecustomize`
        on_import(sys.modules[name])
    else:
        sys.meta_path.insert(0, _AfterImport(name, on_import))


def _seed_generators(seed: int) -> None:
    """Make a script without seeds split and shuffle alike on all machines, and after a restart."""
    option = f"all machines need launch --seed {seed}" if seed else "launch --seed changes it"
    _say(f"random, numpy, torch and string hashes start from the seed {seed}; {option}")
    random.seed(seed)
    _after_import("numpy.random", lambda module: module.seed(seed))
    _after_import("torch", lambda module: module.manual_seed(seed))


def _warn_if_alone() -> None:
    if not became_peer.is_set():
        _warn(
            "the script has trained no Trainer in its own process, so launch has shared nothing; "
            "if it starts another program, launch that one, and give a loop psyche_p2p.Sampler"
        )


def _warn_before(execute: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function with which a script becomes another program, and so never returns to us."""

    @wraps(execute)
    def warn_and_execute(path: Any, *arguments: Any, **named: Any) -> Any:
        if isinstance(path, int) or os.access(path, os.X_OK):  # `execvp` tries all of $PATH
            _warn_if_alone()
        return execute(path, *arguments, **named)

    return warn_and_execute


def _say(line: str) -> None:
    print(f"psyche: {line}", file=sys.stderr, flush=True)  # noqa: T201


def _warn(line: str) -> None:
    _say(f"warning: {line}")


def _run(arguments: Sequence[str]) -> None:
    """Run a script or a module with the `sys.argv` and `sys.path` that `python` would give it."""
    is_module = arguments[0] == "-m"
    target, *rest = arguments[1:] if is_module else arguments
    sys.argv = [target, *rest]
    if is_module:
        sys.path.insert(0, str(Path.cwd()))
        runpy.run_module(target, run_name="__main__", alter_sys=True)
    else:
        sys.path.insert(0, str(Path(target).resolve().parent))
        runpy.run_path(target, run_name="__main__")


def _skip_launcher(traceback: TracebackType | None) -> TracebackType | None:
    """Return a traceback from the script's first frame on."""
    ours = (globals(), vars(runpy))
    while traceback is not None and any(traceback.tb_frame.f_globals is each for each in ours):
        traceback = traceback.tb_next
    return traceback


def _show_interrupt(
    kind: type[BaseException], error: BaseException, traceback: TracebackType | None
) -> None:
    """Show only the script's line: a model's frames would push "how to resume" off the screen."""
    print_exception(kind, error, _skip_launcher(traceback), limit=1, chain=False)


def _main() -> int:
    if not getattr(sys.flags, "safe_path", False):
        del sys.path[0]  # this directory, whose modules must not shadow the script's
    _seed_generators(int(os.environ[SEED_VARIABLE]))
    _after_import("transformers.trainer", _attach_first_trainer)
    if os.environ.get(JOIN_VARIABLE):
        for name, patch in GUEST_PATCHES.items():
            _after_import(name, patch)
    if is_second_device():
        for name, wrap_saving in copy_on_write().items():
            _after_import(name, wrap_saving)
    os.execv = _warn_before(os.execv)
    os.execve = _warn_before(os.execve)
    try:
        _run(sys.argv[1:])
    except SystemExit:
        _warn_if_alone()
        raise
    except KeyboardInterrupt:
        if became_peer.is_set():
            sys.excepthook = _show_interrupt
        raise  # so that the process dies of SIGINT, which also ends a shell's loop
    except Exception as error:  # noqa: BLE001 - shown as the interpreter would show it
        from psyche_p2p.common.errors import PsycheError

        sys.last_value = error
        if isinstance(error, PsycheError):
            print(f"error: {error}", file=sys.stderr)  # noqa: T201
            return error.exit_code
        traceback = _skip_launcher(error.__traceback__)
        sys.excepthook(type(error), error.with_traceback(traceback), traceback)
        return 1
    _warn_if_alone()
    return 0


if __name__ == "__main__":
    sys.exit(_main())
