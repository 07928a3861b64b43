"""`eval --tasks` and a run's shared benchmarks, with the real lm-evaluation-harness."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig, get_peft_model
from tokenizers import Tokenizer

from psyche_p2p.config.schema import BENCHMARKS
from psyche_p2p.errors import ExitCode
from psyche_p2p.events import Benchmarked, CheckpointWritten
from psyche_p2p.model.spec.tokenizer_files import make_tokenizer_files
from psyche_p2p.node.benchmarks.benchmarker import WORKER
from tests.support.cli.shell import run
from tests.support.data.tokenizers_here import TEXT, write_tokenizer
from tests.support.harness import DOCUMENTS, TASKS, provide_harness, write_tasks
from tests.support.model.pretrained_models import store_pretrained_model
from tests.support.node.faults.network import Network

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:peft")
WAITING = re.compile(r".* \.\.\. \d+ s")
LIST_DEFINITIONS = """
import json, sys
from lm_eval.tasks import TaskManager
index = TaskManager().task_index
from lm_eval.tasks._yaml_loader import load_yaml
found = {name: load_yaml(index[name].yaml_path, resolve_func=False) for name in sys.argv[1:]}
print(json.dumps(found))
"""


@pytest.fixture(autouse=True)
def _harness(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    provide_harness(tmp_path_factory.getbasetemp(), monkeypatch)


def python(*arguments: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def evaluate(model: Path, tasks: Path, *options: object) -> Any:
    done = python("-m", "psyche_p2p.cli", "eval", model, "--task-dir", tasks, "--json", *options)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def ask_harness(model: str, tasks: Path, out: Path) -> Any:
    """Return the results of the harness's own command."""
    command = ["-m", "lm_eval", "--model_args", f"{model},dtype=float32", "--device", "cpu"]
    command += ["--tasks", ",".join(TASKS), "--include_path", str(tasks), "--limit", "40"]
    done = python(*command, "--batch_size", 1, "--output_path", out)
    assert done.returncode == 0, done.stderr
    (path,) = out.rglob("results_*.json")
    results = json.loads(path.read_text())["results"]
    return {
        (task, key.removesuffix(",none")): value
        for task, metrics in results.items()
        for key, value in metrics.items()
        if key.endswith(",none") and "stderr" not in key
    }


def test_scores_equal_the_harness_command_for_full_sliced_and_lora(tmp_path: Path) -> None:
    full, sliced, adapter = (tmp_path / name for name in ("full", "sliced", "adapter"))
    model = store_pretrained_model(full, "llama", vocab_size=300)
    tokenizer = Tokenizer.from_file(str(write_tokenizer(full / "tokenizer.json")))
    # as in chat models, generation ends with another special token than the tokenizer's EOS
    tokenizer.add_special_tokens([tokenizer.id_to_token(model.config.eos_token_id)])
    for name, data in make_tokenizer_files(tokenizer.to_str().encode(), "<|endoftext|>").items():
        (full / name).write_bytes(data)
    (tmp_path / "text.txt").write_text(TEXT * 2000)
    create = ["run", "create", "--from", full, "--data", tmp_path / "text.txt"]
    assert run(*create, "--set", "model.max_tier=1", "--out", tmp_path / "run") == 0
    assert run("checkpoint", "slice", tmp_path / "run" / "checkpoint", sliced, "--tier", 1) == 0
    model.name_or_path = str(full)
    torch.manual_seed(0)
    lora = LoraConfig(r=2, target_modules=["q_proj", "up_proj"], init_lora_weights=False)
    get_peft_model(model, lora).save_pretrained(str(adapter))
    tasks = write_tasks(tmp_path / "tasks")
    options = ("--tasks", ",".join(TASKS), "--limit", 40)

    with_base, alone = evaluate(adapter, tasks, *options), evaluate(sliced, tasks, *options)
    seen: list[Any] = []
    for ours, arguments in (
        (with_base["base"], f"pretrained={full}"),
        (alone["model"], f"pretrained={sliced}"),
        (with_base["model"], f"pretrained={full},peft={adapter}"),
    ):
        theirs = ask_harness(arguments, tasks, tmp_path / f"results-{len(seen)}")
        assert len(theirs) == 5
        assert {key: ours[key[0]][key[1]] for key in theirs} == pytest.approx(theirs, rel=1e-3)
        seen.append(theirs)
    assert seen[0] != seen[1] != seen[2] != seen[0]

    job = {"folder": adapter, "base": full.rename(tmp_path / "moved"), "task_dir": tasks}
    settings = {"device": "cpu", "tasks": ["arc_easy"], "documents": 40}
    command = [*WORKER, json.dumps({**job, **settings}, default=str)]
    answers = subprocess.check_output(command, input='["arc_easy", 1]\n["arc_easy", 0]', text=True)
    _, *shares = map(json.loads, answers.splitlines())
    assert sum(marks.bit_count() for marks in shares) / 40 == seen[2]["arc_easy", "acc_norm"]


def test_unknown_task_and_missing_data_are_one_line(tmp_path: Path) -> None:
    store_pretrained_model(tmp_path, "llama")
    for task, cause in (("piqua", "there is no task 'piqua'"), ("piqa", "cannot load piqa")):
        done = python("-m", "psyche_p2p.cli", "eval", tmp_path, "--tasks", task)
        (line,) = (text for text in done.stderr.splitlines() if not WAITING.fullmatch(text))
        assert (done.returncode, cause in line, "--task-dir" in line) == (ExitCode.DATA, True, True)


def test_allowlist_names_the_datasets_and_metrics_of_the_harness() -> None:
    done = python("-c", LIST_DEFINITIONS, *BENCHMARKS)
    for name, found in json.loads(done.stdout).items():
        dataset, metric = BENCHMARKS[name]
        assert found["dataset_path"] == dataset
        assert metric in [entry["metric"] for entry in found["metric_list"]]
        assert not found.get("dataset_kwargs")
        assert not found.get("unsafe_code")


def test_three_peers_reach_the_score_of_one_and_name_the_one_that_invents(tmp_path: Path) -> None:
    folders = [write_tasks(tmp_path / f"tasks-{n}", invents=n == 2) for n in range(3)]
    words = {n: ["--task-dir", str(folder)] for n, folder in enumerate(folders)}
    settings = ["members.init_min_members=3", 'benchmarks.tasks=["arc_easy"]']
    settings += ["run.total_tokens=30000", "checkpoint.every_rounds=8", "checkpoint.keep=9"]
    with Network(tmp_path, (0, 0, 0), settings, words=words, expected_ends=range(3)) as network:
        *honest, cheater = network.peers
        network.until("the end", lambda: all(p.exit_code == 0 for p in network.peers), 900)
        network.require_equal_roots()
    last = network.noted(honest[0], CheckpointWritten)[-1]
    alone = evaluate(Path(last.folder), folders[0], "--tasks", "arc_easy")["model"]["arc_easy"]
    right = round(alone["acc_norm"] * DOCUMENTS)
    for peer in honest:
        score = network.noted(peer, Benchmarked)[-1]
        assert score == Benchmarked(last.param_round, 0, "arc_easy", right, DOCUMENTS, DOCUMENTS)
        assert "arc_easy results" in network.accusations(peer, cheater)[0]
        assert not any(network.accusations(peer, other) for other in honest)
        (readme,) = peer.home.glob("runs/*/model/README.md")
        assert f"| {last.param_round} | {score.accuracy:.1%} |" in readme.read_text()
        assert f"| held-out loss | 0 | {last.param_round} |" in readme.read_text()
