"""Score a model on tasks of lm-evaluation-harness, which the `eval` extra installs."""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import Any

from psyche_p2p.common.errors import DataError, PsycheError, require_library
from psyche_p2p.model.hf.hub import hub_offline_if_unreachable


class Harness:
    """Tasks with their data, which is downloaded if necessary.

    Args:
        names: Tasks, groups or tags of the harness.
        task_dir: A directory of task definitions, which take precedence. They can run code.

    Raises:
        DataError: A task is unknown, or its data cannot be loaded.
        ResourceError: The harness is not installed.
    """

    def __init__(self, names: Sequence[str], task_dir: Path | None = None) -> None:
        self._library = require_library("lm_eval", "eval", "scoring benchmarks")
        self._names = list(names)
        make_manager = require_library("lm_eval.tasks", "eval", "scoring benchmarks").TaskManager
        self._manager = make_manager(include_path=task_dir, include_defaults=False)
        # Index the harness's own tasks only if they are needed, because that takes seconds.
        if not set(names) <= set(self._manager.all_tasks):
            self._manager = make_manager(include_path=task_dir)
        if unknown := sorted(set(names).difference(self._manager.all_tasks)):
            remedy = (
                "list the tasks with `lm-eval ls tasks`, which takes about a minute, or add your "
                "own with --task-dir"
            )
            raise DataError(f"there is no task {unknown[0]!r}", remedy)
        with _failing_as(f"cannot load {', '.join(names)}"), hub_offline_if_unreachable():
            self._manager.load(self._names)  # fail before a model is loaded

    def evaluate(
        self, model: Any, limit: int | None = None, shots: int | None = None
    ) -> dict[str, dict[str, Any]]:
        """Return the metrics of a `HarnessModel` by task, as the harness's command does."""
        os.environ.setdefault("DISABLE_MULTIPROC", "1")  # a fork of this threaded process can hang
        with _failing_as("the harness failed"), redirect_stdout(sys.stderr):
            found = self._library.simple_evaluate(
                model, tasks=self._names, task_manager=self._manager, limit=limit, num_fewshot=shots
            )
        # A metric's key is METRIC,FILTER, where the filter "none" is not worth showing.
        return {
            task: {
                key.removesuffix(",none"): value
                for key, value in metrics.items()
                if "," in key and isinstance(value, int | float)
            }
            for task, metrics in found["results"].items()
        }


@contextmanager
def _failing_as(what: str) -> Iterator[None]:
    try:
        yield
    except PsycheError:
        raise
    except Exception as error:  # tasks are code, and may raise anything
        cause = f"{type(error).__name__} {error}".splitlines()[0][:200]
        remedy = "check the access to its dataset, or define it on local files with --task-dir"
        raise DataError(f"{what}: {cause}", remedy) from error
