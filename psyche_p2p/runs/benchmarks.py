"""Score a model on tasks of lm-evaluation-harness, which the `eval` extra installs.

Run as a module, it is a peer's scoring process. It prints each task's digest and size, then the
marks of every share that standard input asks for, all as JSON lines. A string is an error.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, redirect_stdout, suppress
from pathlib import Path
from typing import Any

from psyche_p2p.config.schema import BENCHMARKS, SHARE_DOCUMENTS
from psyche_p2p.errors import DataError, PsycheError, ResourceError, require_library
from psyche_p2p.hashing import hash_bytes

_LOWEST_PRIORITY = 19


class Harness:
    """Tasks with their data, which is downloaded if necessary.

    Args:
        names: Tasks, groups or tags of the harness.
        task_dir: A directory of task definitions, which take precedence. They can run code.

    Raises:
        DataError: A task is unknown, or its data cannot be had.
        ResourceError: The harness is not installed.
    """

    def __init__(self, names: Sequence[str], task_dir: Path | None = None) -> None:
        self._library = require_library("lm_eval", "eval", "scoring benchmarks")
        self._names = list(names)
        make_manager = require_library("lm_eval.tasks", "eval", "scoring benchmarks").TaskManager
        self._manager = make_manager(include_path=task_dir, include_defaults=False)
        if not set(names) <= set(self._manager.all_tasks):  # its own take seconds to index
            self._manager = make_manager(include_path=task_dir)
        if unknown := sorted(set(names).difference(self._manager.all_tasks)):
            cure = "`lm-eval ls tasks` lists them, and --task-dir adds your own"
            raise DataError(f"there is no task {unknown[0]!r}", cure)
        with _failing_as(f"cannot load {', '.join(names)}"):
            self._tasks = self._manager.load(self._names)["tasks"]

    def evaluate(
        self, model: Any, limit: int | None = None, shots: int | None = None
    ) -> dict[str, dict[str, Any]]:
        """Return the metrics of a `HarnessModel` by task, as the harness's command does."""
        os.environ.setdefault("DISABLE_MULTIPROC", "1")  # a fork of this threaded process can hang
        with _failing_as("the harness failed"), redirect_stdout(sys.stderr):
            found = self._library.simple_evaluate(
                model, tasks=self._names, task_manager=self._manager, limit=limit, num_fewshot=shots
            )
        return {
            task: {
                key.removesuffix(",none"): value
                for key, value in metrics.items()
                if "," in key and isinstance(value, int | float)
            }
            for task, metrics in found["results"].items()
        }

    def describe(self, name: str, limit: int) -> tuple[str, int]:
        """Return a digest of the questions and answers of a task, and their number."""
        task, texts = self._tasks[name], []
        for _, document in task.doc_iterator(limit=limit):
            choices = task.config.doc_to_choice is not None and task.doc_to_choice(document)
            texts.append([task.doc_to_text(document), choices, task.doc_to_target(document)])
        digest = hash_bytes(json.dumps([task.config.target_delimiter, texts]).encode())
        return digest.hex(), len(texts)

    def mark(self, model: Any, name: str, documents: range) -> int:
        """Return a bit for each document, set if the model's zero-shot answer is right."""
        (task := self._tasks[name]).set_config("num_fewshot", 0)
        found = self._library.evaluate(
            model, {"tasks": {name: task}}, samples={name: list(documents)}, bootstrap_iters=0
        )
        rows, metric = found["samples"][name], BENCHMARKS[name][1]
        return sum(int(row[metric]) << documents.index(row["doc_id"]) for row in rows)


@contextmanager
def _failing_as(what: str) -> Iterator[None]:
    try:
        yield
    except PsycheError:
        raise
    except Exception as error:  # tasks are code, and may raise anything
        cause = f"{type(error).__name__} {error}".splitlines()[0][:200]
        cure = "check the access to its dataset, or define it on local files with --task-dir"
        raise DataError(f"{what}: {cause}", cure) from error


def _answer(job: dict[str, Any]) -> Iterator[Any]:
    import torch  # late, so that it loads at the lowest priority

    from psyche_p2p.model.checkpoint.reader import open_checkpoint
    from psyche_p2p.model.spec.memory import estimate_merge_bytes
    from psyche_p2p.runs.infer import as_harness_model, load_checkpoint
    from psyche_p2p.train.devices.memory import available_bytes

    folder, base = Path(job["folder"]), Path(job["base"]) if job["base"] else None
    harness = Harness(job["tasks"], Path(job["task_dir"]) if job["task_dir"] else None)
    need = estimate_merge_bytes(open_checkpoint(base or folder).config)
    if need > available_bytes(torch.device("cpu")):
        raise ResourceError(f"a second copy of the model takes {need / 1e9:.1f} GB", "free some")
    model = as_harness_model(load_checkpoint(folder, device=job["device"], base=base))
    yield (tasks := {name: harness.describe(name, job["documents"]) for name in job["tasks"]})
    for name, share in map(json.loads, sys.stdin):
        documents = range(share * SHARE_DOCUMENTS, tasks[name][1])[:SHARE_DOCUMENTS]
        yield harness.mark(model, name, documents)


def _serve(job: dict[str, Any]) -> None:
    os.nice(_LOWEST_PRIORITY)
    with suppress(OSError):  # Linux: be killed before the trainer, and yield to other sessions too
        Path("/proc/self/oom_score_adj").write_text("1000")
        if os.getsid(0) == os.getpid():
            Path("/proc/self/autogroup").write_text(str(_LOWEST_PRIORITY))
    with os.fdopen(os.dup(1), "w", buffering=1) as answers:
        os.dup2(2, 1)  # libraries print
        try:
            with _failing_as("the harness failed"):
                answers.writelines(f"{json.dumps(answer)}\n" for answer in _answer(job))
        except PsycheError as error:
            answers.write(f"{json.dumps(str(error))}\n")


if __name__ == "__main__":
    _serve(json.loads(sys.argv[1]))
