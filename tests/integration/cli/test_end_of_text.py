"""A model that is trained from scratch stops generating where its data ends a document."""

import json
from pathlib import Path

import pytest
import torch
from tokenizers import Tokenizer
from transformers import AutoModelForCausalLM, GenerationConfig

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.generation import Sampling
from psyche_p2p.model.spec.tokenizer_files import read_eos_tokens, read_tokenizer_files
from psyche_p2p.runs import infer
from psyche_p2p.runs.creation import create as run_create
from tests.integration.cli.test_run_packed_data import RUN
from tests.support.cli import shell
from tests.support.data.tokenizers_here import TEXT, write_tokenizer
from tests.unit.runs.test_plan import MEASURED

_DATA = 'provider = "tokens"\nfiles = ["shard-*.bin"]\nsequence_length = 16\n'


@pytest.fixture(autouse=True)
def _text(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(run_create, "measure_model", lambda *_: MEASURED)
    write_tokenizer(Path("tokenizer.json"))
    Path("text.txt").write_text(TEXT * 100)
    Path("scratch.toml").write_text(RUN + _DATA)


def create_model(*options: str) -> Path:
    """Return the initial model of a run on the text, which is prepared with these options."""
    source = ("text.txt", "--tokenizer", "tokenizer.json")
    assert shell.run("data", "prepare", *source, "--out", "data", *options) == ExitCode.OK
    places = ("--data-dir", "data", "--out", "run")
    assert shell.run("run", "create", "scratch.toml", *places) == ExitCode.OK
    return Path("run/checkpoint")


def test_transformers_and_generate_stop_at_the_separator() -> None:
    initial = create_model()
    eos_token = Tokenizer.from_file("tokenizer.json").token_to_id("<|endoftext|>")
    assert json.loads((initial / "config.json").read_text())["eos_token_id"] == eos_token
    assert GenerationConfig.from_pretrained(initial).eos_token_id == [eos_token]

    # With equal logits, greedy decoding takes the first token.
    assert eos_token == 0
    checkpoint = open_checkpoint(initial)
    state = {name: torch.zeros_like(tensor) for name, tensor in checkpoint.read_state().items()}
    options = WriteOptions(tokenizer_files=read_tokenizer_files(initial))
    write_checkpoint(Path("model"), checkpoint.config, state, options=options)
    model = AutoModelForCausalLM.from_pretrained("model")
    assert model.generate(torch.tensor([[5, 6]]), max_new_tokens=9).tolist() == [[5, 6, eos_token]]
    greedy = Sampling(temperature=0)
    streamed: list[str] = []
    loaded = infer.load_checkpoint(Path("model"))
    infer.generate(loaded, "a", sampling=greedy, on_text=streamed.append)
    assert streamed == ["a"], "only the prompt"


def test_any_token_of_the_vocabulary_can_be_the_separator() -> None:
    files = read_tokenizer_files(create_model("--separator", "#"))
    assert read_eos_tokens(files) == {Tokenizer.from_file("tokenizer.json").token_to_id("#")}


def test_data_without_a_separator_gives_no_eos_token() -> None:
    assert not read_eos_tokens(read_tokenizer_files(create_model("--separator", "")))
