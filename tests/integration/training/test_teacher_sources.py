"""How a run pins its teacher, and how a trainer obtains it: downloaded, its own, or a server."""

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import psyche_p2p
from psyche_p2p.annotators.teachers import API_KEY_VARIABLE, Reply, Teacher
from psyche_p2p.common.errors import (
    ConfigError,
    ModelError,
    RemoteError,
    ResourceError,
    Unavailable,
)
from psyche_p2p.common.ids import PeerId, Tier
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.node.jobs.local_model import require_teacher
from psyche_p2p.node.permission.consent import describe_footprint
from psyche_p2p.node.permission.footprint import compute_footprint
from psyche_p2p.node.permission.terms import Consent
from psyche_p2p.node.run_directory import add_files_beside
from psyche_p2p.runs.creation.create import CreatedRun
from psyche_p2p.training.ipc.messages import Download, Setup
from psyche_p2p.training.teacher import load_teacher, open_run_teacher, open_teacher
from tests.support.annotators.teacher_server import Refusal, Settings, Table, serve
from tests.support.data.web_server import WebServer
from tests.support.model.chat_model import write_chat_model, write_rows
from tests.support.node.builders import options_of
from tests.support.training.grpo import ROWS
from tests.support.training.opd import create_opd_run, write_teacher

CPU = torch.device("cpu")
VOCAB = 320
REPLY = Reply(np.arange(40, 60), 5)
Run = tuple[RunConfig, Path]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    folder = tmp_path_factory.mktemp("opd")
    return create_opd_run(folder)[0], folder


def create(run: Run, out: Path, teacher: str | Path, **options: Any) -> CreatedRun:
    places = {"model": run[1] / "student", "data": write_rows(out / "prompts.jsonl", ROWS)}
    options = {"max_completion_length": 8, **places, **options}
    return psyche_p2p.create_run(out / "run", teacher=teacher, **options).created


def open_with(config: RunConfig, **fields: Any) -> Teacher:
    teacher = open_run_teacher(config, Setup("", "", 0, "", 0, **fields), CPU)
    assert teacher is not None
    return teacher


def make_table(seed: int, rows: int = VOCAB) -> Table:
    logits = 3 * torch.randn(rows, rows, generator=torch.manual_seed(seed))
    return logits.log_softmax(1).numpy()


@contextmanager
def serving(run: Run, **settings: Any) -> Iterator[str]:
    settings = {"tokenizer": run[1] / "student" / "tokenizer.json"} | settings
    with serve(make_table(0), settings=Settings(**settings)) as url:
        yield url


def swap_two_tokens(folder: Path) -> Path:
    path = folder / "tokenizer.json"
    values = json.loads(path.read_text())
    vocab = values["model"]["vocab"]
    vocab["a"], vocab["Ġ"] = vocab["Ġ"], vocab["a"]
    path.write_text(json.dumps(values))
    return folder


def test_joiner_is_told_of_the_teacher_and_counts_it(run: Run, tmp_path: Path) -> None:
    config, folder = run
    options = options_of(tmp_path, tier=Tier(0))
    footprint = compute_footprint(config, options)
    prompt = "\n".join(describe_footprint(config, options, footprint))
    assert "teacher:  a model of the founder's (" in prompt
    assert ", teacher 0." in prompt
    assert "the base model and the teacher, to every machine" in prompt
    own = compute_footprint(config, replace(options, teacher="http://gpu"))
    assert footprint.memory_bytes - own.memory_bytes == 4 * config.teacher.parameters
    assert footprint.disk_bytes - own.disk_bytes > 4 * config.teacher.parameters
    assert not own.models[1].is_served
    founder = add_files_beside(options, folder / "run" / "run.toml")
    assert compute_footprint(config, founder).models[1].is_served


def test_teacher_is_downloaded_from_peers_and_scores_like_transformers(
    run: Run, tmp_path: Path
) -> None:
    config, folder = run
    shutil.copytree(folder / "teacher", tmp_path / "peers" / "0" / "teacher")
    web = WebServer(tmp_path / "peers")
    try:
        teacher = open_with(config, teacher_download=Download(tmp_path / "got", peers=web.address))
    finally:
        web.close()
    assert {path.name for path in (tmp_path / "got").iterdir()} == {
        "config.json",
        "model.safetensors",
    }
    (expected,) = open_teacher(str(folder / "teacher"), "vllm", "cpu", VOCAB).score([REPLY], 8)
    (found,) = teacher.score([REPLY], 8)
    np.testing.assert_allclose(found.top_logprobs_tk, expected.top_logprobs_tk, atol=1e-5)


@pytest.mark.parametrize("family", ["gpt2", "gpt_neox", "qwen3", "qwen3_moe"])
def test_pinned_loader_matches_transformers(family: str, tmp_path: Path) -> None:
    from transformers import AutoConfig, AutoModelForCausalLM

    shape = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    if family != "gpt2":
        shape["intermediate_size"] = 32
    if family.startswith("qwen3"):
        shape |= {"num_key_value_heads": 2, "head_dim": 8}
    if family == "qwen3_moe":
        shape |= {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8}
    config = AutoConfig.for_model(family, vocab_size=64, initializer_range=0.3, **shape)
    build: Any = AutoModelForCausalLM.from_config
    build(config).save_pretrained(tmp_path)
    (found,) = load_teacher(open_checkpoint(tmp_path), CPU).score([REPLY], 0)
    (expected,) = open_teacher(str(tmp_path), "vllm", "cpu", 64).score([REPLY], 0)
    np.testing.assert_allclose(found.logprobs_t, expected.logprobs_t, atol=1e-4)


def test_hostile_pins_are_refused(run: Run, tmp_path: Path) -> None:
    config, folder = run
    download = Download(folder / "teacher")
    with pytest.raises(ModelError, match="not the model that its configuration declares"):
        open_with(with_changes(config, {"teacher.parameters": 1}), teacher_download=download)
    huge = with_changes(config, {"teacher.parameters": 10**13})
    with pytest.raises(ResourceError, match=r"the teacher needs 40000\.0 GB.*; serve the teacher"):
        open_with(huge, teacher_download=Download(tmp_path, url="http://never.asked/"))
    with pytest.raises(ModelError, match=r"not this run's teacher: model\.safetensors"):
        open_with(config, teacher_download=Download(folder / "student"))


def test_own_teacher_must_pass_the_probe(run: Run, tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    config, folder = run
    load: Any = AutoModelForCausalLM.from_pretrained
    load(folder / "teacher", dtype=torch.bfloat16).save_pretrained(tmp_path / "rounded")
    assert open_with(config, teacher=str(tmp_path / "rounded")).score([REPLY], 8)
    with pytest.raises(ConfigError, match="the teacher is not the run's"):
        open_with(config, teacher=str(write_teacher(tmp_path / "other", seed=2)))


def test_other_tokenizer_of_equal_size_is_refused(run: Run, tmp_path: Path) -> None:
    other = swap_two_tokens(write_chat_model(tmp_path / "other"))
    with pytest.raises(ModelError, match=r"has another tokenizer: its token \d+ is"):
        create(run, tmp_path, other)
    with (
        serving(run, tokenizer=other / "tokenizer.json") as url,
        pytest.raises(ModelError, match="server has another tokenizer"),
    ):
        create(run, tmp_path, url)
    assert not (tmp_path / "run").exists()


def test_model_that_transformers_lacks_is_referred_to_a_server(run: Run, tmp_path: Path) -> None:
    path = write_chat_model(tmp_path / "other") / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"model_type": "acme"}))
    with pytest.raises(
        ModelError, match=r"must be a supported model.*; serve the teacher with vLLM"
    ):
        create(run, tmp_path, path.parent)


@pytest.mark.parametrize("extra_rows", [-8, 64])
def test_padding_rows_may_differ(run: Run, tmp_path: Path, extra_rows: int) -> None:
    from transformers import AutoModelForCausalLM

    load: Any = AutoModelForCausalLM.from_pretrained
    for name, rows in (("student", VOCAB + 8), ("teacher", VOCAB + 8 + extra_rows)):
        model = load(shutil.copytree(run[1] / name, tmp_path / name))
        model.resize_token_embeddings(rows, mean_resizing=False)
        model.lm_head.weight.data[VOCAB:].normal_()  # likely enough to be among the top-k
        model.save_pretrained(tmp_path / name)
    config = create(run, tmp_path, tmp_path / "teacher", model=tmp_path / "student").config
    teacher = open_with(config, teacher=str(tmp_path / "teacher"))
    (scores,) = teacher.score([Reply(np.array([5, 6, VOCAB + 7, 7]), 1)], 8)
    assert scores.logprobs_t[1] == -30
    assert scores.top_ids_tk.max() < VOCAB + 8
    assert all(len(set(ids_k)) == 8 for ids_k in scores.top_ids_tk.tolist())


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [({"max_logprobs": 5}, "--max-logprobs 8"), ({"max_model_len": 16}, "--max-model-len")],
)
def test_servers_limit_is_named_before_the_run_exists(
    run: Run, tmp_path: Path, settings: dict[str, int], remedy: str
) -> None:
    with serving(run, **settings) as url, pytest.raises(RemoteError, match=remedy):
        create(run, tmp_path, url)
    assert not (tmp_path / "run" / "run.toml").exists()


def test_run_holds_neither_the_servers_url_nor_its_key(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(API_KEY_VARIABLE, "sk-secret")
    with serving(run, api_key="sk-secret") as url:
        created = create(run, tmp_path, f"{url}/v1")
    assert any(line.startswith("teacher: a server, which scores") for line in created.summary.lines)
    for path in filter(Path.is_file, (tmp_path / "run").rglob("*")):
        assert url.removeprefix("http://").encode() not in path.read_bytes()
        assert b"sk-secret" not in path.read_bytes()
    options = options_of(tmp_path, tier=Tier(0))
    assert compute_footprint(created.config, options).scores_from_founder
    with pytest.raises(ConfigError, match="give its URL as --teacher"):
        require_teacher(created.config, options, PeerId(created.config.run.founder))


def test_consent_with_an_own_teacher_does_not_cover_sending_rollouts_to_the_founder(
    run: Run, tmp_path: Path
) -> None:
    with serving(run) as url:
        config = create(run, tmp_path, url).config
    forwarded = options_of(tmp_path, tier=Tier(0))
    given, needed = (
        Consent.of(config, options, compute_footprint(config, options))
        for options in (replace(forwarded, teacher=url), forwarded)
    )
    assert given.list_excess(needed) == ["send rollouts to the founder"]


def test_server_that_returns_with_another_model_is_refused(run: Run, tmp_path: Path) -> None:
    def fail(response: Any) -> Any:
        if is_down:
            raise Refusal(503)
        return response

    is_down = False
    table = make_table(0)
    settings = Settings(tokenizer=run[1] / "student" / "tokenizer.json")
    with serve(table, fail, settings) as url:
        teacher = open_with(create(run, tmp_path, url).config, teacher=url)
        is_down = True
        with pytest.raises(Unavailable):
            teacher.score([REPLY], 8)
        table[:] = make_table(1)
        is_down = False
        with pytest.raises(ConfigError, match="the teacher is not the run's"):
            teacher.score([REPLY], 8)
