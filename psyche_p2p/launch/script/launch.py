"""Run an unchanged script, and distribute every Trainer that it trains.

    python launch.py script.py [ARGUMENT ...]
    python launch.py -m module [ARGUMENT ...]

`psyche-peer launch` starts this program in the script's Python. It imports only the standard
library before the script runs, because scripts set environment variables first, and Unsloth must
precede transformers.
"""

from __future__ import annotations

import os
import random
import runpy
import sys
from collections.abc import Callable, Sequence
from functools import wraps
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pathlib import Path
from traceback import print_exception
from types import MethodType, ModuleType, TracebackType
from typing import Any

from psyche_p2p.common.errors import PsycheError
from psyche_p2p.launch.script.channel import find_session, inherit_session
from psyche_p2p.launch.script.environment import SEED_VARIABLE, report_stage
from psyche_p2p.launch.script.publishing import WORKER_PATCHES
from psyche_p2p.launch.script.second_device import copy_on_write, is_second_device
from psyche_p2p.launch.script.session import WorkerSession, say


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


def _distribute_trainers(module: ModuleType) -> None:
    original = module.Trainer.train

    @wraps(original)
    def train(trainer: Any, *arguments: Any, **named: Any) -> Any:
        session = find_session()
        if session is None:  # in a process that the script has forked
            return original(trainer, *arguments, **named)
        from psyche_p2p.launch.script.trainer import train_in

        begun = session.trainings
        result = train_in(session, trainer, MethodType(original, trainer), *arguments, **named)
        if session.trainings > begun:  # else this call was nested in another
            report_stage("finished")
        return result

    module.Trainer.train = train


def _after_import(name: str, on_import: Callable[[ModuleType], None]) -> None:
    if name in sys.modules:  # by a `sitecustomize`
        on_import(sys.modules[name])
    else:
        sys.meta_path.insert(0, _AfterImport(name, on_import))


def _seed_generators(seed: int) -> None:
    """Make a script without seeds split and shuffle alike on all machines, and after a restart."""
    option = f"all machines need launch --seed {seed}" if seed else "change it with launch --seed"
    say(f"random, numpy, torch and string hashes start from the seed {seed}; {option}")
    random.seed(seed)
    _after_import("numpy.random", lambda module: module.seed(seed))
    _after_import("torch", lambda module: module.manual_seed(seed))


def _warn_if_unused() -> None:
    session = find_session()
    if session is not None and not session.trainings:
        say(
            "warning: the script did not run a Trainer in its own process, so launch has "
            "distributed nothing; if the script starts another program, launch that program, and "
            "if it has a custom training loop, call psyche_p2p.distribute"
        )


def _warn_before(execute: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function with which a script becomes another program, and so never returns to us."""

    @wraps(execute)
    def warn_and_execute(path: Any, *arguments: Any, **named: Any) -> Any:
        if isinstance(path, int) or os.access(path, os.X_OK):  # `execvp` tries all of $PATH
            _warn_if_unused()
        return execute(path, *arguments, **named)

    return warn_and_execute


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
        # Under `python`, `__file__` is absolute. runpy also puts this path into `sys.argv[0]`.
        runpy.run_path(str(Path(target).absolute()), run_name="__main__")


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
    session = inherit_session()
    _seed_generators(int(os.environ[SEED_VARIABLE]))
    _after_import("transformers.trainer", _distribute_trainers)
    if isinstance(session, WorkerSession):
        for name, patch in WORKER_PATCHES.items():
            _after_import(name, patch)
    if is_second_device():
        for name, wrap_saving in copy_on_write().items():
            _after_import(name, wrap_saving)
    os.execv = _warn_before(os.execv)
    os.execve = _warn_before(os.execve)
    try:
        _run(sys.argv[1:])
    except SystemExit:
        _warn_if_unused()
        raise
    except KeyboardInterrupt:
        if session.trainings:
            sys.excepthook = _show_interrupt
        raise  # so that the process dies of SIGINT, which also ends a shell's loop
    except Exception as error:  # noqa: BLE001 - shown as the interpreter would show it
        sys.last_value = error
        if isinstance(error, PsycheError):
            print(f"error: {error}", file=sys.stderr)  # noqa: T201
            return error.exit_code
        traceback = _skip_launcher(error.__traceback__)
        sys.excepthook(type(error), error.with_traceback(traceback), traceback)
        return 1
    _warn_if_unused()
    return 0


if __name__ == "__main__":
    sys.exit(_main())
