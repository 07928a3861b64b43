"""Sample generations: their prompt, their time limit, and that they leave training unchanged."""

from pathlib import Path

import numpy as np
import pytest
import torch
from lab.trainer.commands import make_train

from psyche_p2p.common.errors import DataError
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.training import sampling
from psyche_p2p.training.ipc.messages import Generate, Progressed
from psyche_p2p.training.sampling import BUILTIN_PROMPT, choose_prompt, generate_sample
from psyche_p2p.training.state import open_training_state
from psyche_p2p.training.trainer import Trainer
from tests.support.data.tokenizers_here import write_tokenizer
from tests.support.model.pretrained_models import make_pretrained_run
from tests.support.training.teams import make_setup

UNLIMITED_S = 1e6
TRAIN = make_train(0, 0, 5, learning_rate_to_bits(0.01))


@pytest.fixture(scope="module")
def nano() -> RunConfig:
    return load_run_config(Path("nano"))


def test_prompt_is_a_chats_question_or_the_start_of_a_text() -> None:
    tokens = np.arange(1, 41)
    chat = np.where((tokens < 21) | (tokens > 30), ~tokens, tokens)
    assert choose_prompt(chat) == [*range(1, 21)]
    assert choose_prompt(tokens) == [*range(1, 17)]


def test_generation_stops_at_its_time_limit(tmp_path: Path, nano: RunConfig) -> None:
    state = open_training_state(make_setup(tmp_path, nano, 1))
    sample = generate_sample(state, 0.0)
    assert (sample.prompt, len(sample.text)) == (BUILTIN_PROMPT, 1)


def test_uncached_generation_on_a_cpu_uses_no_bf16_kernels(
    tmp_path: Path, nano: RunConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their cache, with entries for each context length, exceeded the printed memory."""
    state = open_training_state(make_setup(tmp_path, nano, 1))
    monkeypatch.setattr(type(state), "precision", Precision.BFLOAT16)
    dtypes = set()
    for module in state.model.modules():
        if isinstance(module, torch.nn.Linear):
            module.register_forward_hook(lambda _module, _inputs, output: dtypes.add(output.dtype))
    generate_sample(state, 0.0)
    assert dtypes == {torch.float32}


@pytest.mark.slow
def test_progress_is_reported_after_every_micro_batch(tmp_path: Path, nano: RunConfig) -> None:
    reports: list[object] = []
    state = open_training_state(make_setup(tmp_path, nano, 2, micro_batch=2))
    Trainer(state, reports.append).train(TRAIN)
    assert reports == [Progressed(0, done, 5) for done in (2, 4, 5)]


@pytest.mark.slow
@pytest.mark.parametrize(("family", "lora"), [("llama", 0), ("qwen3", 4)])
def test_cached_generation_leaves_the_next_update_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str, lora: int
) -> None:
    """An auditor re-executes the round without generating."""
    monkeypatch.setattr(sampling, "_UNCACHED_PARAMETERS", 0)
    config = make_pretrained_run(tmp_path, family, lora=lora)
    base, checkpoint = str(tmp_path / "known"), tmp_path / "run/checkpoint"
    places = {"base": base} if lora else {"checkpoint": checkpoint}
    setup = make_setup(tmp_path, config, 0, data_dir=tmp_path / "tokens", **places)
    states = [open_training_state(setup) for _ in range(2)]
    writer, auditor = (Trainer(state, lambda _: None) for state in states)
    with pytest.raises(DataError):  # the tokenizer is invalid
        writer.generate(Generate(UNLIMITED_S))
    write_tokenizer((tmp_path / "known" if lora else checkpoint) / "tokenizer.json")
    sample = writer.generate(Generate(UNLIMITED_S))
    assert sample.prompt
    assert sample.text
    assert writer.train(TRAIN).commitment.blob_hash == auditor.train(TRAIN).commitment.blob_hash
