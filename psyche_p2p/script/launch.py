"""Run an unchanged script, and make the first Trainer that it trains a peer.

    python launch.py script.py [ARGUMENT ...]
    python launch.py -m module [ARGUMENT ...]

`psyche-peer launch` becomes this program. It imports only the standard library before the script
runs, because scripts set environment variables first, and Unsloth must precede transformers.
"""

from __future__ import annotations

import runpy
import sys
from collections.abc import Callable, Sequence
from functools import wraps
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any

_PEER_MODULE = "psyche_p2p.script.peer"
"""Whatever makes a script a peer imports this."""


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
        with attached(trainer, placement, resume_from_checkpoint):
            return train_alone(trainer, None, *more, **named)

    module.Trainer.train = train


def _warn(line: str) -> None:
    print(f"psyche: warning: {line}", file=sys.stderr)  # noqa: T201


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


def _main() -> int:
    if not getattr(sys.flags, "safe_path", False):
        del sys.path[0]  # this directory, whose modules must not shadow the script's
    sys.meta_path.insert(0, _AfterImport("transformers.trainer", _attach_first_trainer))
    try:
        _run(sys.argv[1:])
    except Exception as error:  # noqa: BLE001 - shown as the interpreter would show it
        from psyche_p2p.common.errors import PsycheError

        if isinstance(error, PsycheError):
            print(f"error: {error}", file=sys.stderr)  # noqa: T201
            return error.exit_code
        traceback = _skip_launcher(error.__traceback__)
        sys.excepthook(type(error), error.with_traceback(traceback), traceback)
        return 1
    if _PEER_MODULE not in sys.modules:
        _warn("the script has trained no Trainer, so it ran alone; a loop needs psyche_p2p.Sampler")
    return 0


if __name__ == "__main__":
    sys.exit(_main())
