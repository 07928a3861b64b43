"""`psyche-peer run create --from MODEL --data SOURCE`: a fine-tuning run with defaults."""

import json
import re
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from click.testing import CliRunner, Result
from lab.trainer.audited_run import make_setup
from lab.virtual.world import open_world
from torch import Tensor

from psyche_p2p.cli.main import cli
from psyche_p2p.cli.run.group import run
from psyche_p2p.common.errors import (
    ConfigError,
    DataError,
    DiskFull,
    ModelError,
    ResourceError,
    StorageError,
)
from psyche_p2p.config import Quantization, load_run_config
from psyche_p2p.data.load import load_samples
from psyche_p2p.data.prepare.documents import Piece
from psyche_p2p.data.prepare.encoders import Ids, TokenizerEncoder
from psyche_p2p.data.tokens import read_dataset_info
from psyche_p2p.model.checkpoint import reader as checkpoint
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.safetensors import StoredTensor, read_tensor
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.model.spec.tokenizer_files import has_chat_template, read_tokenizer_files
from psyche_p2p.node.permission.footprint import compute_footprint
from psyche_p2p.node.run_directory import add_files_beside
from psyche_p2p.node.succession.successor import save_last_model
from psyche_p2p.runs import resume
from psyche_p2p.runs.creation import create as run_create
from psyche_p2p.runs.creation import datasets, measure
from psyche_p2p.runs.progress import SILENT
from psyche_p2p.runs.result import export_result
from psyche_p2p.training.state import open_training_state
from tests.support.cli import shell
from tests.support.data.tokenizers_here import TEXT
from tests.support.model.chat_model import turn
from tests.support.model.pretrained_models import store_pretrained_model
from tests.support.node.builders import options_of
from tests.support.node.stand_in_hub import stand_in_hub
from tests.unit.data.test_encoders import CHAT, PLAIN, write_chat_model, write_chats


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model with a tokenizer and a chat template."""
    folder = tmp_path_factory.mktemp("known")
    store_pretrained_model(folder, "llama", vocab_size=300)
    (folder / "chat_template.jinja").unlink()
    write_chat_model(folder, PLAIN)
    return folder


def create(model: Path | str, data: Path | str, out: Path, *arguments: str) -> Result:
    return CliRunner().invoke(
        run, ["create", "--from", str(model), "--data", str(data), "--out", str(out), *arguments]
    )


def test_text_becomes_a_run_that_can_be_started(tmp_path: Path, model: Path) -> None:
    (tmp_path / "books").mkdir()
    (tmp_path / "books" / "a.txt").write_text(TEXT * 400)
    out = tmp_path / "My Run"
    result = create(model, tmp_path / "books", out, "--full", "--machines", "3")
    assert result.exit_code == 0, result.output + repr(result.exception)
    config = load_run_config(out / "run.toml")
    assert (config.run.name, config.members.init_min_members) == ("my-run", 3)
    assert (config.optimizer.name, config.schedule.learning_rate) == ("adamw", 5e-5)
    assert config.rounds.global_batch_size % 3 == 0
    assert config.data.serve_to_peers
    assert "every machine that may join can read the data" in result.stdout
    assert open_checkpoint(out / "checkpoint").compute_roots(config)[-1].hex() == (
        config.resume.param_root
    )
    assert (out / "checkpoint" / "chat_template.jinja").exists() is False
    beside = add_files_beside(options_of(tmp_path, tier=0), out / "run.toml")
    assert (beside.checkpoint, beside.data_dir) == (out / "checkpoint", out / "tokens")
    assert compute_footprint(config, beside).serves_data
    elsewhere = add_files_beside(options_of(tmp_path, tier=0, data_dir=tmp_path), out / "run.toml")
    assert not compute_footprint(config, elsewhere).serves_data
    assert load_samples(config, beside.data_dir).manifest.digest.hex() == config.data.manifest
    again = create(model, tmp_path / "books", out)
    assert isinstance(again.exception, StorageError), "the run is not overwritten"


def write_large(path: Path, line: str) -> Path:
    """Write a file of just over 100 MB."""
    megabyte = (line * (1_000_000 // len(line) + 1)).encode()
    with path.open("wb") as file:
        for _ in range(101):
            file.write(megabyte)
    return path


@pytest.mark.nightly
@pytest.mark.parametrize("budget", ["--tokens 600000", "--minutes 0.5"])
def test_large_data_is_tokenized_up_to_twice_the_budget_and_one_batch(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch, budget: str
) -> None:
    def count_tokens(encoder: TokenizerEncoder, pieces: Sequence[Piece]) -> Ids:
        ids = encode(encoder, pieces)
        batches.append(len(ids))
        return ids

    batches: list[int] = []
    encode = TokenizerEncoder.encode
    monkeypatch.setattr(TokenizerEncoder, "encode", count_tokens)
    large, out = write_large(tmp_path / "large.txt", TEXT), tmp_path / "run"
    result = create(model, large, out, *budget.split())
    large.unlink()
    assert result.exit_code == 0, result.output + repr(result.exception)
    config = load_run_config(out / "run.toml")
    made = read_dataset_info(out / "tokens")
    if "--tokens" in budget:
        assert sum(batches[:-1]) < 2 * 600_000 <= sum(batches) == made.tokens
    assert 2 * config.run.total_tokens <= made.tokens < 3 * config.run.total_tokens + batches[-1]
    assert config.data.truncated
    assert "the rest of the 0.1 GB is unused" in result.stderr
    assert load_samples(config, out / "tokens").heldout_count >= 30, "32, but for rounding"


@pytest.mark.nightly
def test_large_file_of_prompts_is_measured_and_tokenized_only_as_far_as_needed(
    tmp_path: Path, model: Path
) -> None:
    row = json.dumps({"question": "Who?", "answer": "7", "source": "x" * 4000}) + "\n"
    large, out = write_large(tmp_path / "large.jsonl", row), tmp_path / "run"
    with large.open("a") as file:
        file.write("a damaged line, which is never read\n")
    options = "--lora-rank 2 --reward last-number --max-completion-length 2 --tokens 50000"
    result = create(model, large, out, *options.split())
    large.unlink()
    assert result.exit_code == 0, result.output + repr(result.exception)
    needed = 2 * 50_000 / load_run_config(out / "run.toml").data.sequence_length
    batch = (2 << 20) / len(row) + 1
    assert needed <= read_dataset_info(out / "tokens").documents <= needed + batch


@pytest.mark.ci_cases("False")
@pytest.mark.parametrize("is_asked", [False, True])
def test_pretrained_model_has_tiers_and_sorted_neurons_only_on_request(
    tmp_path: Path, model: Path, is_asked: bool
) -> None:
    (tmp_path / "a.txt").write_text(TEXT * 400)
    words = ["--set", "model.max_tier=1"] if is_asked else ["--full"]
    out = tmp_path / "run"
    result = create(model, tmp_path / "a.txt", out, *words)
    assert result.exit_code == 0, result.output + repr(result.exception)
    assert load_run_config(out / "run.toml").model.max_tier == int(is_asked)
    assert is_asked or "--tier" not in result.output
    name = "model.layers.0.mlp.up_proj.weight"
    published = open_checkpoint(model).read_state()[name]
    initial = open_checkpoint(out / "checkpoint").read_state()[name]
    assert initial.equal(published) != is_asked


def test_lora_has_the_defaults_of_peft_with_adamw(tmp_path: Path, model: Path) -> None:
    chats = write_chats(tmp_path / "chats.jsonl", [CHAT] * 80)
    result = create(model, chats, tmp_path / "run", "--lora-rank", "4", "--json")
    assert result.exit_code == 0, result.output + repr(result.exception)
    bases = json.loads(result.stdout)["bases"]
    assert [base["quantization"] for base in bases] == ["none", "nf4"]
    assert 0 < bases[0]["download_bytes"] == bases[0]["disk_bytes"] < bases[1]["disk_bytes"]
    config = load_run_config(tmp_path / "run" / "run.toml")
    assert (config.optimizer.name, config.schedule.learning_rate) == ("adamw", 1e-3)
    assert config.model.lora.alpha == 8
    assert config.model.lora.quantization is Quantization.NONE


def test_kept_checkpoints_of_lora_are_counted_by_the_adapter(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base_bytes = (model / "model.safetensors").stat().st_size
    monkeypatch.setattr("psyche_p2p.runs.creation.defaults._CHECKPOINT_BYTES", 2 * base_bytes)
    chats = write_chats(tmp_path / "chats.jsonl", [CHAT] * 80)
    assert create(model, chats, tmp_path / "run", "--lora-rank", "1").exit_code == 0
    assert load_run_config(tmp_path / "run" / "run.toml").checkpoint.keep == 10


def test_options_decide_the_plan_and_one_trainer_begins(tmp_path: Path, model: Path) -> None:
    chats = write_chats(tmp_path / "chats.jsonl", [CHAT] * 80)
    options = "--lora-rank 4 --epochs 2 --learning-rate 0.02 --sequence-length 96 --batch-size 2"
    changes: tuple[str, ...] = (
        "--set",
        "optimizer.adam_beta1=0.5",
        "--set",
        "checkpoint.every_rounds=3",
    )
    changes += ("--lora-alpha", "5", "--quantization", "nf4")
    result = create(model, chats, tmp_path / "run", *options.split(), *changes)
    assert result.exit_code == 0, result.output + repr(result.exception)
    config = load_run_config(tmp_path / "run" / "run.toml")
    assert (config.schedule.learning_rate, config.round_tokens) == (0.02, 2 * 96)
    assert (config.optimizer.adam_beta1, config.checkpoint.every_rounds) == (0.5, 3)
    assert (config.members.init_min_members, config.model.lora.alpha) == (1, 5)
    assert config.model.lora.quantization is Quantization.NF4
    assert re.search(r"2 epochs in \d+ rounds of 2 samples \(about \d rows\)", result.stdout)
    assert f"psyche-peer start {tmp_path / 'run'}\n" in result.stdout


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--tokens 10", r"too small for one round of 4 samples of \d+ tokens; pass --tokens \d+"),
        ("--minutes 0.01", r"too small for one round .* including start-up; pass --minutes \d+"),
        ("--minutes 5 --epochs 1", "a run has one budget"),
        ("--set schedule.learning_rat=1", r"did you mean schedule\.learning_rate"),
        ("--set data.sequence_length=long", "must be a whole number"),
        ("--sequence-length 9999", "max_seq_len"),
    ],
)
def test_impossible_choice_is_one_line_and_leaves_no_directory(
    tmp_path: Path, model: Path, options: str, message: str
) -> None:
    (tmp_path / "a.txt").write_text(TEXT * 400)
    result = create(model, tmp_path / "a.txt", tmp_path / "run", *options.split())
    assert isinstance(result.exception, ConfigError)
    assert re.search(message, str(result.exception))
    assert "\n" not in str(result.exception)
    assert not (tmp_path / "run").exists()


def test_token_width_follows_the_tokenizer_not_the_embedding(tmp_path: Path) -> None:
    """The tokenizer's ids fit in two bytes although the model's vocabulary does not."""
    store_pretrained_model(tmp_path / "model", "llama", vocab_size=(1 << 16) + 64)
    write_chat_model(tmp_path / "model", PLAIN)
    (tmp_path / "a.txt").write_text(TEXT * 400)
    small = ("--sequence-length", "16", "--batch-size", "2")  # every token has 65,600 logits
    result = create(tmp_path / "model", tmp_path / "a.txt", tmp_path / "run", *small)
    assert result.exit_code == 0, result.output + repr(result.exception)
    config = load_run_config(tmp_path / "run" / "run.toml")
    assert config.data.token_bytes == 2


def test_interrupted_tokenization_is_kept_and_resumed(tmp_path: Path, model: Path) -> None:
    """The user adds a file, and then repeats an interrupted command."""
    books, out = tmp_path / "books", tmp_path / "run"
    books.mkdir()
    (books / "a.txt").write_text(TEXT * 400)
    tokenizer = str(model / "tokenizer.json")
    arguments = [
        "data",
        "prepare",
        str(books),
        "--tokenizer",
        tokenizer,
        "--out",
        str(out / "tokens"),
    ]
    out.mkdir()
    assert CliRunner().invoke(cli, arguments).exit_code == 0
    (books / "b.txt").write_text(TEXT)
    result = create(model, books, out)
    assert "was prepared from other inputs" in str(result.exception)
    assert (out / "tokens" / "manifest.txt").exists()
    (books / "b.txt").unlink()
    assert create(model, books, out).exit_code == 0, "the interrupted command resumes"


def test_directory_with_other_files_is_not_reused(tmp_path: Path, model: Path) -> None:
    for name in ("tokens", "checkpoint"):
        (tmp_path / name).mkdir()
    (tmp_path / "checkpoint" / "config.json").write_text("{}")
    (tmp_path / "a.txt").write_text(TEXT * 400)
    result = create(model, tmp_path / "a.txt", tmp_path)
    assert isinstance(result.exception, StorageError)
    assert (tmp_path / "checkpoint" / "config.json").read_text() == "{}"


def test_run_file_of_a_fine_tuning_needs_its_model(tmp_path: Path, model: Path) -> None:
    (tmp_path / "a.txt").write_text(TEXT * 400)
    first, second = tmp_path / "first", tmp_path / "second"
    assert create(model, tmp_path / "a.txt", first, "--full").exit_code == 0
    arguments = ["create", str(first / "run.toml"), "--data-dir", str(first / "tokens")]
    refused = CliRunner().invoke(run, [*arguments, "--out", str(second)])
    assert "would become random" in str(refused.exception)


def test_chat_data_gets_a_completion_only_loss_mask(tmp_path: Path, model: Path) -> None:
    chats = write_chats(tmp_path / "chats.jsonl", [CHAT] * 40)
    result = create(model, chats, tmp_path / "run", "--full", "--private-data", "--json")
    assert result.exit_code == 0, result.output + repr(result.exception)
    config = load_run_config(tmp_path / "run" / "run.toml")
    assert config.resume.param_root == json.loads(result.stdout)["param_root"]
    assert not config.data.serve_to_peers
    rows = load_samples(config, tmp_path / "run" / "tokens").heldout_samples(0, 1)
    assert (rows < 0).any()
    assert (rows >= 0).any()
    masked, trained = (
        re.findall(rf" {kind} \| (.*)", result.stderr) for kind in ("masked", "trained")
    )
    assert CHAT[0]["content"] in masked[0]
    assert trained[0].startswith(CHAT[1]["content"])


@pytest.mark.parametrize(
    ("content", "message"),
    [("äöüß".encode() + b"\xff", "a.txt is not UTF-8"), (b"a few", "too few")],
)
def test_invalid_text_leaves_no_directory(
    tmp_path: Path, model: Path, content: bytes, message: str
) -> None:
    (tmp_path / "a.txt").write_bytes(content)
    result = create(model, tmp_path / "a.txt", tmp_path / "run")
    assert isinstance(result.exception, DataError)
    assert message in str(result.exception)
    assert not (tmp_path / "run").exists()


def test_unreadable_input_leaves_no_directory(tmp_path: Path, model: Path) -> None:
    """A leftover directory would block the corrected command."""
    for name in ("a.txt", "a.parquet"):
        (tmp_path / name).write_text(TEXT)
    without_tokenizer = shutil.ignore_patterns("tokenizer.json")
    mute = shutil.copytree(model, tmp_path / "mute", ignore=without_tokenizer)
    mistakes = (
        (model, "nowhere", StorageError),
        (mute, "a.txt", StorageError),
        (model, "a.parquet", DataError),
    )
    for source, data, kind in mistakes:
        result = create(source, tmp_path / data, tmp_path / "run")
        assert isinstance(result.exception, kind), result.output
        assert not (tmp_path / "run").exists()


def test_model_too_large_for_host_memory_leaves_no_directory(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_create, "available_bytes", lambda _: 1000)
    (tmp_path / "a.txt").write_text(TEXT)
    result = create(model, tmp_path, tmp_path / "run", "--full")
    assert isinstance(result.exception, ResourceError)
    assert not (tmp_path / "run").exists()


def test_lora_run_of_a_large_model_reads_only_its_first_layers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deep, read = tmp_path / "deep", set()
    store_pretrained_model(deep, "llama", vocab_size=300, num_hidden_layers=12)
    write_chat_model(deep, PLAIN)
    (tmp_path / "a.txt").write_text(TEXT * 400)

    def read_noted(tensor: StoredTensor, *how: Any) -> Tensor:
        read.add(tensor.name)
        return read_tensor(tensor, *how)

    monkeypatch.setattr(checkpoint, "read_tensor", read_noted)
    monkeypatch.setattr(run_create, "available_bytes", lambda _: 500_000)
    monkeypatch.setattr(measure, "_MAX_PARAMETERS", 0)
    whole = create(deep, tmp_path / "a.txt", tmp_path / "whole", "--full")
    assert "use LoRA: with --lora-rank 8 without --full a trainer needs 0.8" in str(whole.exception)
    assert not read
    result = create(deep, tmp_path / "a.txt", tmp_path / "run")
    assert result.exit_code == 0, result.output + repr(result.exception)
    # Five layers fit in half of the free memory, and are compared with transformers.
    assert {int(name.split(".")[2]) for name in read if ".layers." in name} == set(range(5))
    assert load_run_config(tmp_path / "run" / "run.toml").model.num_layers == 12


def test_run_pins_the_revision_of_a_hub_model(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    revision = "1" * 40
    snapshot = shutil.copytree(model, tmp_path / "snapshots" / revision)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.snapshot_download", lambda *_, **__: str(snapshot))
    chats = write_chats(tmp_path / "chats.jsonl", [CHAT] * 80)
    assert create("acme/model", chats, tmp_path / "run", "--lora-rank", "1").exit_code == 0
    assert load_run_config(tmp_path / "run" / "run.toml").model.pretrained.revision == revision


def test_missing_model_leaves_no_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    (tmp_path / "a.txt").write_text(TEXT)
    result = create("unknown/model", tmp_path, tmp_path / "run")
    assert isinstance(result.exception, ModelError)
    assert "the hub download failed" in str(result.exception)
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("some/model", "'some/model' is a gated model on the Hugging Face hub; accept its licence"),
        ("unknown/model", "nor a public Hugging Face model; check the name"),
        ("private/model", "for a private or gated model run `hf auth login`"),
        ("refused/model", "the hub refuses access to 'refused/model' (HTTP 403); if it is gated"),
        ("some model", "nor a public Hugging Face model; check the name"),
        ("smollm2:135m", "name in Ollama, whose quantized models cannot be trained; give the"),
    ],
)
def test_gated_or_unknown_hub_model_error_has_a_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, message: str
) -> None:
    (tmp_path / "a.txt").write_text(TEXT)
    with stand_in_hub() as hub:
        places = {
            "ENDPOINT": hub.url,
            "HUGGINGFACE_CO_URL_TEMPLATE": f"{hub.url}/{{repo_id}}/{{revision}}/{{filename}}",
            "HF_HUB_CACHE": str(tmp_path / "cache"),
            "HF_HUB_OFFLINE": False,
        }
        for key, value in places.items():
            monkeypatch.setattr(f"huggingface_hub.constants.{key}", value)
        result = create(name, tmp_path, tmp_path / "run")
    assert isinstance(result.exception, ModelError)
    assert message in str(result.exception)
    assert not (tmp_path / "run").exists()


def test_bad_path_is_reported_before_the_model_is_downloaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The download can be many GB."""
    monkeypatch.setattr(run_create, "find_checkpoint", lambda _: pytest.fail("it was fetched"))
    (tmp_path / "a.txt").write_text(TEXT)
    (tmp_path / "taken").mkdir()
    for data, out, message in (("b.txt", "run", "cannot read"), ("a.txt", "taken", "exists")):
        result = create("some/model", tmp_path / data, tmp_path / out)
        assert isinstance(result.exception, StorageError)
        assert message in str(result.exception)


@pytest.mark.parametrize(
    ("options", "message"),
    [("--set optimizer.name=sgd", "'adamw' or 'muloco'"), ("--set rounds.epoch_s=-1", "above 0")],
)
def test_invalid_value_is_refused_before_the_model_is_downloaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: str, message: str
) -> None:
    monkeypatch.setattr(run_create, "find_checkpoint", lambda _: pytest.fail("it was fetched"))
    (tmp_path / "a.txt").write_text(TEXT)
    result = create("some/model", tmp_path / "a.txt", tmp_path / "run", *options.split())
    assert message in str(result.exception)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--sequence-length 9999", "max_seq_len"),
        ("--lora-rank 4 --set model.max_tier=1", "must be 0 in a LoRA run"),
        ("--set model.lora.rank=0", "for full fine-tuning, pass --full"),
    ],
)
def test_contradiction_is_refused_before_the_data_is_tokenized(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch, options: str, message: str
) -> None:
    monkeypatch.setattr(datasets, "prepare", lambda *_, **__: pytest.fail("it was tokenized"))
    (tmp_path / "a.txt").write_text(TEXT)
    result = create(model, tmp_path / "a.txt", tmp_path / "run", *options.split())
    assert message in str(result.exception)


def test_full_disk_leaves_only_the_tokens_which_the_same_command_reuses(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise DiskFull("no room")

    chats, out = write_chats(tmp_path / "chats.jsonl", [CHAT] * 40), tmp_path / "run"
    with monkeypatch.context() as patch:
        patch.setattr(run_create, "write_run_file", fail)
        assert isinstance(create(model, chats, out, "--full").exception, DiskFull)
        assert [path.name for path in out.iterdir()] == ["tokens"]
        words = ["create", "nano", "--sequence-length", "8", "--out", str(tmp_path / "nano")]
        assert isinstance(CliRunner().invoke(run, words).exception, DiskFull)
        assert not (tmp_path / "nano").exists()
    assert create(model, chats, out, "--full").exit_code == 0


@pytest.mark.nightly
def test_run_shuffles_chats_with_its_seed_and_a_successor_holds_out_the_same(
    tmp_path: Path, model: Path
) -> None:
    rows = [turn("user", "Which?") + turn("assistant", str(number)) for number in range(80)]
    chats = write_chats(tmp_path / "chats.jsonl", rows)
    configs = []
    for seed in (0, 7):
        out = tmp_path / str(seed)
        assert create(model, chats, out, "--set", f"data.shuffle_seed={seed}").exit_code == 0
        configs.append(load_run_config(out / "run.toml"))
    default, seeded = configs
    assert default.data.manifest != seeded.data.manifest
    wish = resume.Continuation(data=str(chats))
    tokenizer = model / "tokenizer.json"
    successor = resume._replace_data(seeded, wish, tokenizer, tmp_path / "next", SILENT)
    before = load_samples(seeded, tmp_path / "7" / "tokens").heldout_samples(0, 80)
    after = load_samples(successor, tmp_path / "next" / "tokens").heldout_samples(0, 80)
    assert before.tolist() == after.tolist() != []


def test_successor_changes_the_quantization_and_keeps_the_adapter(
    tmp_path: Path, model: Path
) -> None:
    chats = write_chats(tmp_path / "chats.jsonl", [CHAT] * 80)
    first = tmp_path / "first"
    assert create(model, chats, first, "--epochs", "1", "--lora-rank", "2").exit_code == 0
    with open_world(0) as world:
        founder = world.add()
        founder.options = add_files_beside(founder.options, first / "run.toml")
        founder.device.tokens_per_s = 10_000
        founder.start(run_file=first / "run.toml", result_dir=first)
        world.until_exit(founder)
        words = ("--home", founder.options.home, "--quantization", "nf4", "--no-start")
        assert shell.run("run", "continue", first, *words) == 0
        earlier = resume.find_predecessor(first, founder.options.home)
        founder.launch(save_last_model(earlier, tmp_path / "left-behind", founder))
        world.until_exit(founder)
    assert has_chat_template(read_tokenizer_files(tmp_path / "left-behind"))
    assert (tmp_path / "left-behind" / "tokenizer.json").exists()
    successor = tmp_path / "first-2"
    config = load_run_config(successor / "run.toml")
    assert config.model.lora.quantization is Quantization.NF4
    assert config.resume.round > 0
    files = add_files_beside(options_of(tmp_path), successor / "run.toml")
    places = {"base": files.base, "checkpoint": files.checkpoint, "data_dir": files.data_dir}
    state = open_training_state(make_setup(tmp_path, config, 0, **places))
    assert state.first_roots[-1].hex() == config.resume.param_root
    assert state.first_roots != initial_roots(config)


@pytest.mark.nightly
@pytest.mark.parametrize("rank", [("--full",), ("--lora-rank", "2")], ids=["full", "lora"])
def test_every_part_of_a_result_begins_another_run(
    tmp_path: Path, model: Path, rank: tuple[str, ...]
) -> None:
    chats = write_chats(tmp_path / "chats.jsonl", [CHAT] * 80)
    first = tmp_path / "first"
    assert create(model, chats, first, "--epochs", "1", *rank).exit_code == 0
    with open_world(0) as world:
        founder = world.add()
        founder.options = add_files_beside(founder.options, first / "run.toml")
        founder.device.tokens_per_s = 10_000
        founder.start(run_file=first / "run.toml", result_dir=first)
        parts = list(export_result(world.until_exit(founder), first))
        words = ("--home", founder.options.home, "--data", chats, "--no-start")
        assert shell.run("run", "continue", first, *words) == 0
    assert (tmp_path / "first-2" / "tokens").is_dir()
    successor = load_run_config(tmp_path / "first-2" / "run.toml")
    assert successor.model.lora.rank == (0 if "--full" in rank else 2)
    bases = []
    for source in (first, *(part for part in parts if part.name in ("model", "adapter"))):
        out = tmp_path / f"from-{source.name}"
        result = create(source, chats, out, "--lora-rank", "2", "--json")
        assert result.exit_code == 0, result.output + repr(result.exception)
        bases.append(open_checkpoint(out / "base").read_state())
    assert len(bases) == (2 if "--full" in rank else 3)
    for base in bases[1:]:
        torch.testing.assert_close(base, bases[0])
