"""What `run create --from MODEL --data SOURCE` chooses unasked: LoRA, and enough steps."""

import re
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import create_autospec

import pytest
from tokenizers import Tokenizer

import psyche_p2p
from psyche_p2p.common.errors import ConfigError
from psyche_p2p.config import load_run_config
from psyche_p2p.data.prepare import preparation
from psyche_p2p.data.prepare.encoders import TokenizerEncoder
from psyche_p2p.data.tokens import read_dataset_info
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.runs.creation import create as run_create
from psyche_p2p.runs.creation import sample_length
from psyche_p2p.runs.creation.lora_defaults import choose_method
from psyche_p2p.runs.creation.plan import count_rounds, count_steps
from psyche_p2p.runs.creation.request import Choices, Dataset, Request
from tests.integration.cli.test_run_from_data import create
from tests.support.data.tokenizers_here import TEXT
from tests.support.model.chat_model import (
    END,
    TEMPLATE,
    make_pairs,
    turn,
    write_chat_model,
    write_rows,
)
from tests.support.model.pretrained_models import store_pretrained_model
from tests.unit.runs.test_plan import MEASURED

LONGEST = 256
"""The model's context."""
LONG_REPLY = turn("assistant", "7" * 170)
SHORT = {"messages": turn("user", "Who?") + turn("assistant", "The fox.")}
LONG = {"messages": turn("user", "Who?") + LONG_REPLY}
DISTILLATION = "--set distillation.enabled=true --set model.max_tier=1"
GRPO = "--reward exact-match --max-completion-length 8"


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_chat_model(tmp_path_factory.mktemp("model"))


@pytest.fixture(autouse=True)
def _known_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_create, "measure_model", lambda *_: MEASURED)


class Plan:
    """The run that the command creates for some rows."""

    def __init__(self, folder: Path, model: Path, rows: list[Any], options: str = "") -> None:
        data = write_rows(folder / "rows.jsonl", rows)
        result = create(model, data, folder / "run", *options.split())
        assert result.exit_code == 0, result.output + repr(result.exception)
        self.output = result.output
        self.config = load_run_config(folder / "run" / "run.toml")
        self.steps = count_rounds(self.config)
        self.length = self.config.data.sequence_length
        self.lost_rows = read_dataset_info(folder / "run" / "tokens").skipped


@pytest.mark.parametrize(
    ("rows", "options"),
    [
        ([SHORT] * 200, "--epochs 2"),
        ([SHORT] * 200, ""),
        ([SHORT] * 140, "--epochs 2"),  # twice the batch would leave over 30 steps, but not 40
        ([SHORT] * 200, "--epochs 2 --batch-size 8"),
        ([SHORT] * 200, "--tokens 12000"),
        ([{"text": TEXT}] * 400, "--epochs 1"),
    ],
)
def test_small_dataset_gets_forty_steps(
    tmp_path: Path, model: Path, rows: list[Any], options: str
) -> None:
    plan = Plan(tmp_path, model, rows, options)
    assert 40 <= plan.steps < 80
    assert plan.length < LONGEST
    assert plan.config.schedule.kind == "warmup_stable_decay"
    assert not plan.lost_rows
    assert "warning" not in plan.output


@pytest.mark.parametrize("rows", [[SHORT] * 1000, list(make_pairs(500, "a", "b", "c"))])
def test_step_has_about_eight_rows(tmp_path: Path, model: Path, rows: list[Any]) -> None:
    plan = Plan(tmp_path, model, rows, "--epochs 2")
    assert plan.steps == pytest.approx(2 * len(rows) / 8, rel=0.3)
    assert plan.config.schedule.kind == "warmup_stable_decay"
    assert plan.config.rounds.max_batch_growth == 1
    assert not plan.lost_rows


def test_larger_batch_is_not_cancelled_by_shorter_samples(tmp_path: Path, model: Path) -> None:
    planned = Plan(tmp_path, model, [SHORT] * 600).config
    batch = 4 * planned.rounds.global_batch_size
    given = Plan(tmp_path / "again", model, [SHORT] * 600, f"--batch-size {batch}").config
    assert given.round_tokens == 4 * planned.round_tokens


@pytest.mark.parametrize(("long_rows", "given"), [(10, ""), (0, f"--sequence-length {LONGEST}")])
def test_steps_of_many_rows_get_a_warning_whose_option_gives_more_steps(
    tmp_path: Path, model: Path, long_rows: int, given: str
) -> None:
    rows = [SHORT] * 600 + [LONG] * long_rows
    plan = Plan(tmp_path, model, rows, given)
    assert not plan.lost_rows
    (advice,) = re.findall("for smaller steps.* pass (.*)", plan.output)
    advised = Plan(tmp_path / "again", model, rows, f"{given} {advice}")
    assert advised.steps == pytest.approx(3 * len(rows) / 8, rel=0.35)
    assert "smaller steps" not in advised.output


@pytest.mark.parametrize(
    ("rows", "options", "expected"),
    [
        ([SHORT] * 200, DISTILLATION, (64, 4, 67, 16, "warmup_stable_decay")),
        ([SHORT] * 2000, DISTILLATION, (256, 16, 30, 16, "cosine")),
        ([{"prompt": "Who?", "answer": "7"}] * 400, GRPO, (96, 16, 69, 16, "cosine")),
    ],
)
def test_distillation_and_grpo_do_not_get_the_recipe(
    tmp_path: Path, model: Path, rows: list[Any], options: str, expected: tuple[object, ...]
) -> None:
    plan = Plan(tmp_path, model, rows, options)
    rounds = plan.config.rounds
    sizes = (plan.length, rounds.global_batch_size, plan.steps, rounds.max_batch_growth)
    assert (*sizes, plan.config.schedule.kind) == expected


@pytest.mark.parametrize("is_fully_surveyed", [True, False])
def test_rows_that_are_read_to_choose_the_length_are_tokenized_once(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch, is_fully_surveyed: bool
) -> None:
    monkeypatch.setattr(preparation, "_BATCH_BYTES", 2000)
    if not is_fully_surveyed:
        monkeypatch.setattr(sample_length, "_SURVEYED_TOKENS", 1000)
        monkeypatch.setattr(sample_length, "_CACHED_TOKENS", 1000)
    encode = create_autospec(
        TokenizerEncoder.encode_chats, side_effect=TokenizerEncoder.encode_chats
    )
    monkeypatch.setattr(TokenizerEncoder, "encode_chats", encode)
    rows = [
        LONG,
        *({"messages": turn("user", "Who?") + turn("assistant", str(n))} for n in range(199)),
    ]
    plan = Plan(tmp_path, model, rows)
    assert sum(len(call.args[1]) for call in encode.call_args_list) == len(rows)
    assert (plan.length < LONGEST) == is_fully_surveyed
    given = Plan(tmp_path / "again", model, rows, f"--sequence-length {plan.length}")
    assert given.config.data.manifest == plan.config.data.manifest


def test_gpu_gets_local_steps_and_the_named_option_turns_them_off(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gpu = replace(MEASURED, is_on_cpu=False, sample_s=0.01)
    monkeypatch.setattr(run_create, "measure_model", lambda *_: gpu)
    plan = Plan(tmp_path, model, [SHORT] * 400, "--epochs 16")
    (option,) = re.findall(r"(--set \S+) turns them off", plan.output)
    advised = Plan(tmp_path / "again", model, [SHORT] * 400, f"--epochs 16 {option}")
    assert (plan.config.optimizer.name, advised.config.optimizer.name) == ("muloco", "adamw")
    assert count_steps(plan.config) == count_rounds(advised.config)
    assert plan.length == advised.length
    assert option not in advised.output


def test_given_schedule_stays(tmp_path: Path, model: Path) -> None:
    schedule = Plan(tmp_path, model, [SHORT] * 40, "--set schedule.kind=linear").config.schedule
    assert (schedule.kind, schedule.decay_tokens, schedule.final_ratio) == ("linear", 0, 0.1)


def test_one_chat_in_a_hundred_is_cut_and_reported(tmp_path: Path, model: Path) -> None:
    plan = Plan(tmp_path, model, [SHORT] * 198 + [LONG] * 2, "--epochs 2")
    assert plan.steps >= 40
    assert re.search("truncated 2 rows .*\n.*--sequence-length", plan.output)
    assert "200 rows, packed into" in plan.output


def test_more_long_chats_stay_whole_and_the_advised_budget_has_the_steps(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preparation, "_BATCH_BYTES", 1000)  # the long ones are in the last batch
    rows = [SHORT] * 197 + [LONG] * 3
    plan = Plan(tmp_path, model, rows, "--epochs 2")
    assert not plan.lost_rows
    (budget,) = re.findall("warning: a model learns little .* pass (.*)", plan.output)
    assert 39 <= Plan(tmp_path / "again", model, rows, budget).steps <= 41


def test_no_pair_is_lost_for_more_steps(tmp_path: Path, model: Path) -> None:
    pairs = list(make_pairs(200, "a", "b", "c"))
    pairs[-1]["rejected"] = LONG_REPLY
    plan = Plan(tmp_path, model, pairs, "--epochs 1")
    assert not plan.lost_rows
    assert (plan.config.objective.name, plan.config.model.lora.rank) == ("dpo", 8)
    assert "--full" not in plan.output


@pytest.mark.parametrize(
    ("options", "rank", "line"),
    [
        ("", 8, "LoRA of rank 8 (pass --full for full fine-tuning)"),
        ("--lora-alpha 4 --quantization nf4", 8, "on an NF4 base"),
        ("--learning-rate 2e-5", 8, "under a tenth of the default for LoRA"),
        ("--full", 0, "method:  full fine-tuning\n"),
        ("--set model.max_tier=1", 0, "full fine-tuning, because LoRA has no tiers"),
    ],
)
def test_plan_names_what_is_trained(
    tmp_path: Path, model: Path, options: str, rank: int, line: str
) -> None:
    plan = Plan(tmp_path, model, [SHORT] * 40, options)
    assert plan.config.model.lora.rank == rank
    assert line in plan.output


def test_python_has_the_same_default_and_a_preset_gets_no_lora(tmp_path: Path, model: Path) -> None:
    def find_rank(name: str, **arguments: Any) -> int:
        return psyche_p2p.create_run(tmp_path / name, **arguments).created.config.model.lora.rank

    data = write_rows(tmp_path / "rows.jsonl", [{"text": TEXT}] * 100)
    assert find_rank("default", model=model, data=data) == 8
    assert find_rank("full", model=model, data=data, full=True) == 0
    file = {"run_file": tmp_path / "full" / "run.toml", "data_dir": tmp_path / "full" / "tokens"}
    assert find_rank("file", model=model, **file) == 0
    assert find_rank("preset", run_file="nano") == 0
    pretrained = tmp_path / "preset" / "checkpoint"
    request = Request(out=tmp_path, source=Dataset("data"), pretrained=str(pretrained))
    base = open_checkpoint(pretrained)
    method = choose_method(request, base.config, has_pairs=False, has_new_tokens=False)
    assert method.lora_rank is None
    with pytest.raises(ConfigError, match=r"--full: .* trains LoRA"):
        find_rank("again", run_file=tmp_path / "default" / "run.toml", full=True)


def test_template_with_new_tokens_gets_all_weights_unless_lora_is_asked_for(
    tmp_path: Path, model: Path
) -> None:
    base = Path(shutil.copytree(model, tmp_path / "base"))
    tokenizer = Tokenizer.from_file(str(base / "tokenizer.json"))
    tokenizer.add_special_tokens(["<|end|>"])
    tokenizer.save(str(base / "tokenizer.json"))
    (base / "chat_template.jinja").write_text(TEMPLATE.replace(END, "<|end|>"))
    assert (
        "full fine-tuning, because LoRA would freeze" in Plan(tmp_path, base, [SHORT] * 40).output
    )
    asked = Plan(tmp_path / "asked", base, [SHORT] * 40, "--quantization none")
    assert asked.config.model.lora.rank == 8
    assert "never been trained on <|end|>" in asked.output


@pytest.mark.parametrize(
    ("family", "changes", "has_new_tokens", "rank"),
    [
        ("gpt2", {}, False, 8),
        ("llama", {"distillation.enabled": True}, False, None),
        ("llama", {"model.lora.rank": 4}, True, 4),
        ("mixtral", {}, True, 8),  # it has only LoRA
    ],
)
def test_default_suits_the_family_and_the_settings(
    tmp_path: Path, family: str, changes: dict[str, Any], has_new_tokens: bool, rank: int | None
) -> None:
    store_pretrained_model(tmp_path, family)
    choices = Choices(changes=changes)
    request = Request(out=tmp_path, source=Dataset("data"), pretrained="model", choices=choices)
    base = open_checkpoint(tmp_path)
    method = choose_method(request, base.config, has_pairs=False, has_new_tokens=has_new_tokens)
    assert method.lora_rank == rank


@pytest.mark.parametrize(
    "option", ["--lora-rank 8", "--lora-alpha 4", "--quantization nf4", "--set model.lora.alpha=4"]
)
def test_full_with_an_option_of_lora_is_refused_at_once(tmp_path: Path, option: str) -> None:
    result = create("no/model", "no-data", tmp_path / "run", "--full", *option.split())
    assert isinstance(result.exception, ConfigError)
    assert "takes no LoRA options" in str(result.exception)
