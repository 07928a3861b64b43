"""`psyche-peer run create --from MODEL --data PLACE`: a run of a model and somebody's text."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from torch import Tensor

from psyche_p2p.cli.main import cli
from psyche_p2p.cli.run import create as run_create
from psyche_p2p.cli.run.group import run
from psyche_p2p.cli.start import _add_files_beside
from psyche_p2p.config import load_run_config, run_id
from psyche_p2p.data.load import load_samples
from psyche_p2p.errors import DataError, ModelError, ResourceError, StorageError
from psyche_p2p.identity import load_key
from psyche_p2p.model.checkpoint import reader as checkpoint
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.safetensors import StoredTensor, read_tensor
from psyche_p2p.node.footprint import compute_footprint
from tests.data.test_encoders import CHAT, PLAIN, write_chat_model, write_chats
from tests.data.tokenizers_here import TEXT
from tests.model.known_models import store_known_model
from tests.node.living import options_of
from tests.node.stand_in_hub import stand_in_hub


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model with a tokenizer and a chat template."""
    folder = tmp_path_factory.mktemp("known")
    store_known_model(folder, "llama", vocab_size=300)
    (folder / "chat_template.jinja").unlink()
    write_chat_model(folder, PLAIN)
    return folder


def create(model: Path | str, place: Path | str, out: Path, *words: str) -> Result:
    return CliRunner().invoke(
        run, ["create", "--from", str(model), "--data", str(place), "--out", str(out), *words]
    )


def test_text_becomes_a_run_that_can_be_started(tmp_path: Path, model: Path) -> None:
    (tmp_path / "books").mkdir()
    (tmp_path / "books" / "a.txt").write_text(TEXT * 400)
    out = tmp_path / "My Run"
    result = create(model, tmp_path / "books", out, "--trainers", "3")
    assert result.exit_code == 0, result.output + repr(result.exception)
    config = load_run_config(out / "run.toml")
    assert (config.run.name, config.members.init_min_members) == ("my-run", 3)
    assert config.data.serve_to_peers
    assert "every machine that may join can read it" in result.stdout
    assert load_key(out / "owner.key").peer_id == config.run.owner
    assert open_checkpoint(out / "checkpoint").compute_roots(config.model)[-1].hex() == (
        config.resume.param_root
    )
    assert (out / "checkpoint" / "chat_template.jinja").exists() is False
    beside = _add_files_beside(options_of(tmp_path, tier=0), out / "run.toml")
    assert (beside.checkpoint, beside.data_dir) == (out / "checkpoint", out / "tokens")
    assert compute_footprint(config, beside).serves_data
    elsewhere = _add_files_beside(options_of(tmp_path, tier=0, data_dir=tmp_path), out / "run.toml")
    assert not compute_footprint(config, elsewhere).serves_data
    assert load_samples(config, beside.data_dir).manifest.digest.hex() == config.data.manifest
    again = create(model, tmp_path / "books", out)
    assert isinstance(again.exception, StorageError), "the run is not overwritten"


def test_a_model_may_have_more_embeddings_than_its_tokens_have_numbers(tmp_path: Path) -> None:
    """Of a tokenizer with fewer words, whose tokens are stored in two bytes."""
    store_known_model(tmp_path / "model", "llama", vocab_size=(1 << 16) + 64)
    write_chat_model(tmp_path / "model", PLAIN)
    (tmp_path / "a.txt").write_text(TEXT * 400)
    result = create(tmp_path / "model", tmp_path / "a.txt", tmp_path / "run")
    assert result.exit_code == 0, result.output + repr(result.exception)
    config = load_run_config(tmp_path / "run" / "run.toml")
    assert config.data.token_bytes == 2


def test_what_was_prepared_before_is_not_thrown_away(tmp_path: Path, model: Path) -> None:
    """Somebody adds a book, and repeats a command that was interrupted."""
    books, out = tmp_path / "books", tmp_path / "run"
    books.mkdir()
    (books / "a.txt").write_text(TEXT * 400)
    tokenizer = str(model / "tokenizer.json")
    words = ["data", "prepare", str(books), "--tokenizer", tokenizer, "--out", str(out / "tokens")]
    out.mkdir()
    assert CliRunner().invoke(cli, words).exit_code == 0
    (books / "b.txt").write_text(TEXT)
    result = create(model, books, out)
    assert "holds tokens of something else" in str(result.exception)
    assert (out / "tokens" / "manifest.txt").exists()
    (books / "b.txt").unlink()
    assert create(model, books, out).exit_code == 0, "it goes on where the first one was"


def test_a_folder_with_more_than_that_is_somebodys_own(tmp_path: Path, model: Path) -> None:
    for name in ("tokens", "checkpoint"):
        (tmp_path / name).mkdir()
    (tmp_path / "checkpoint" / "config.json").write_text("{}")
    (tmp_path / "a.txt").write_text(TEXT * 400)
    result = create(model, tmp_path / "a.txt", tmp_path)
    assert isinstance(result.exception, StorageError)
    assert (tmp_path / "checkpoint" / "config.json").read_text() == "{}"


def test_a_run_made_of_a_run_keeps_what_its_model_is(tmp_path: Path, model: Path) -> None:
    (tmp_path / "a.txt").write_text(TEXT * 400)
    first, second = tmp_path / "first", tmp_path / "second"
    assert create(model, tmp_path / "a.txt", first).exit_code == 0
    words = ["create", str(first / "run.toml"), "--data-dir", str(first / "tokens")]
    result = CliRunner().invoke(run, [*words, "--no-checkpoint", "--out", str(second)])
    assert result.exit_code == 0, result.output + repr(result.exception)
    before, after = (load_run_config(folder / "run.toml") for folder in (first, second))
    assert after.model == before.model


def test_a_run_of_chats_learns_answers(tmp_path: Path, model: Path) -> None:
    chats = write_chats(tmp_path / "chats.jsonl", [CHAT] * 40)
    result = create(model, chats, tmp_path / "run", "--private-data", "--json")
    assert result.exit_code == 0, result.output + repr(result.exception)
    config = load_run_config(tmp_path / "run" / "run.toml")
    assert run_id(config).hex() == json.loads(result.stdout)["run_id"]
    assert not config.data.serve_to_peers
    rows = load_samples(config, tmp_path / "run" / "tokens").heldout_samples(0, 1)
    assert (rows < 0).any()
    assert (rows >= 0).any()


@pytest.mark.parametrize(
    ("content", "message"),
    [(b"caf\xe9", "a.txt is not UTF-8"), (b"a few", "too few")],
)
def test_what_is_no_text_begins_nothing(
    tmp_path: Path, model: Path, content: bytes, message: str
) -> None:
    (tmp_path / "a.txt").write_bytes(content)
    result = create(model, tmp_path / "a.txt", tmp_path / "run")
    assert isinstance(result.exception, DataError)
    assert message in str(result.exception)
    assert not (tmp_path / "run").exists()


def test_what_cannot_be_read_begins_nothing(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Or its folder would be in the way of the corrected command."""
    monkeypatch.setitem(sys.modules, "pyarrow.parquet", None)  # as if it were not installed
    for name in ("a.txt", "a.parquet"):
        (tmp_path / name).write_text(TEXT)
    without_tokenizer = shutil.ignore_patterns("tokenizer.json")
    mute = shutil.copytree(model, tmp_path / "mute", ignore=without_tokenizer)
    mistakes = (
        (model, "nowhere", StorageError),
        (mute, "a.txt", StorageError),
        (model, "a.parquet", ResourceError),
    )
    for source, place, kind in mistakes:
        result = create(source, tmp_path / place, tmp_path / "run")
        assert isinstance(result.exception, kind), result.output
        assert not (tmp_path / "run").exists()


def test_a_model_that_is_too_large_for_this_machine_begins_nothing(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_create, "available_bytes", lambda _: 1000)
    (tmp_path / "a.txt").write_text(TEXT)
    result = create(model, tmp_path, tmp_path / "run")
    assert isinstance(result.exception, ResourceError)
    assert not (tmp_path / "run").exists()


def test_adapters_of_a_model_that_is_too_large_need_only_its_first_layers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deep, read = tmp_path / "deep", set()
    store_known_model(deep, "llama", vocab_size=300, num_hidden_layers=12)
    write_chat_model(deep, PLAIN)
    (tmp_path / "a.txt").write_text(TEXT * 400)

    def read_noted(tensor: StoredTensor, *how: Any) -> Tensor:
        read.add(tensor.name)
        return read_tensor(tensor, *how)

    monkeypatch.setattr(checkpoint, "read_tensor", read_noted)
    monkeypatch.setattr(run_create, "available_bytes", lambda _: 500_000)
    whole = create(deep, tmp_path / "a.txt", tmp_path / "whole")
    assert "train adapters of it: --lora-rank 8 takes 0.0001" in str(whole.exception)
    assert not read
    result = create(deep, tmp_path / "a.txt", tmp_path / "run", "--lora-rank", "8")
    assert result.exit_code == 0, result.output + repr(result.exception)
    assert {name.split(".")[2] for name in read if ".layers." in name} == {"0", "1"}
    assert load_run_config(tmp_path / "run" / "run.toml").model.num_layers == 12


def test_a_model_that_is_nowhere_begins_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    (tmp_path / "a.txt").write_text(TEXT)
    result = create("nobody/nothing", tmp_path, tmp_path / "run")
    assert isinstance(result.exception, ModelError)
    assert "the Hugging Face hub does not give it" in str(result.exception)
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("some/model", "'some/model' only to those who accepted its licence; do that"),
        ("nobody/nothing", "no public model on the Hugging Face hub; check the name"),
    ],
)
def test_a_model_that_the_hub_does_not_give_says_what_to_do(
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


def test_a_mistake_is_found_before_a_model_is_fetched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may be many GB."""
    monkeypatch.setattr(run_create, "find_model", lambda _: pytest.fail("it was fetched"))
    (tmp_path / "a.txt").write_text(TEXT)
    (tmp_path / "taken").mkdir()
    for place, out, message in (("b.txt", "run", "cannot read"), ("a.txt", "taken", "exists")):
        result = create("some/model", tmp_path / place, tmp_path / out)
        assert isinstance(result.exception, StorageError)
        assert message in str(result.exception)
