"""lm-evaluation-harness for the nightly tests, and tasks on local files."""

import json
import os
import random
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from tests.support.extras import install_apart
from tests.support.paths import ROOT

_DOCUMENTS = 200
_WORDS = ("import", "return", "self", "class", "zq", "xj", "for", "in", "kw", "vv", "None", "def")
_SCORED = {"metric_list": [{"metric": "acc"}, {"metric": "acc_norm"}]}
_KINDS: dict[str, dict[str, Any]] = {
    "arc_easy": {"output_type": "multiple_choice", "doc_to_choice": "choices", **_SCORED},
    "last_word": {
        "output_type": "loglikelihood",
        "doc_to_text": "",
        "doc_to_target": "text",
        "metric_list": [{"metric": "perplexity"}],
    },
    "long_text": {
        "output_type": "loglikelihood_rolling",
        "doc_to_text": "",
        "doc_to_target": "{{text * 20}}",
        "metric_list": [{"metric": "bits_per_byte"}],
    },
    "written": {
        "output_type": "generate_until",
        "doc_to_target": "text",
        "generation_kwargs": {"until": ["e"], "max_gen_toks": 6},
        "metric_list": [{"metric": "checksum", "aggregation": "mean", "higher_is_better": True}],
    },
}
TASKS = tuple(_KINDS)
_FUNCTIONS = """
import zlib
def checksum(document, results):
    return {"checksum": zlib.crc32(results[0].encode()) % 1000}
"""


def provide_harness(cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let child processes import the harness, offline. It is installed into `cache` once."""
    if (spec := find_spec("lm_eval")) is not None:
        folder = Path(str(spec.origin)).parents[1]
    elif not (folder := cache / "harness").exists():
        install_apart(folder, "--constraint", str(ROOT / "constraints.txt"), "lm-eval==0.4.13")
        # Our pin of python-dateutil allows only an old table printer, which fails in `lm_eval`.
        install_apart(folder, "--upgrade", "pytablewriter>=1.2")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([os.environ["PYTHONPATH"], str(folder)]))
    monkeypatch.setenv("HF_HOME", str(cache / "huggingface"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def write_tasks(folder: Path) -> Path:
    """Define a task of each kind of request."""
    folder.mkdir()
    draw = random.Random(0)
    rows = (
        {"text": " ".join(draw.choices(_WORDS, k=8)), "choices": draw.sample(_WORDS, 3), "label": 0}
        for _ in range(_DOCUMENTS)
    )
    (data := folder / "rows.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    common = {"dataset_path": "json", "dataset_kwargs": {"data_files": {"test": str(data)}}}
    common |= {"test_split": "test", "doc_to_text": "text", "doc_to_target": "label"}
    for name, settings in _KINDS.items():
        values = {"task": name, **common, **settings}
        lines = [f"{key}: {json.dumps(value)}" for key, value in values.items()]
        if name == "written":
            lines.append("process_results: !function own.checksum")
        (folder / f"{name}.yaml").write_text("\n".join(lines))
    (folder / "own.py").write_text(_FUNCTIONS)
    return folder
