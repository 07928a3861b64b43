"""`eval --tasks` with the real lm-evaluation-harness."""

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

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.model.spec.tokenizer_files import make_tokenizer_files
from tests.support.cli.shell import run
from tests.support.data.tokenizers_here import TEXT, write_tokenizer
from tests.support.harness import TASKS, provide_harness, write_tasks
from tests.support.model.pretrained_models import store_pretrained_model

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:peft")
WAITING = re.compile(r".* \.\.\. \d+ s")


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
    assert (
        run("checkpoint", "export", "--slice", tmp_path / "run" / "checkpoint", sliced, "--tier", 1)
        == 0
    )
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


def test_unknown_task_and_missing_data_are_one_line(tmp_path: Path) -> None:
    store_pretrained_model(tmp_path, "llama")
    for task, cause in (("piqua", "there is no task 'piqua'"), ("piqa", "cannot load piqa")):
        done = python("-m", "psyche_p2p.cli", "eval", tmp_path, "--tasks", task)
        (line,) = (text for text in done.stderr.splitlines() if not WAITING.fullmatch(text))
        assert (done.returncode, cause in line, "--task-dir" in line) == (ExitCode.DATA, True, True)
