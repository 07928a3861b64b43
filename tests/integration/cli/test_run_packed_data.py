"""A run file takes the packing length and the held-out rows from the prepared data."""

import json
import re
import shlex
from contextlib import closing
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from psyche_p2p.common.errors import DataError, ExitCode
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.data.load import load_samples
from psyche_p2p.data.samples import MixedSamples, Samples
from psyche_p2p.data.tokens import read_dataset_info
from psyche_p2p.model.spec.packing import to_ids
from psyche_p2p.runs.creation import create as run_create
from tests.support.cli import shell
from tests.support.data.tokenizers_here import write_tokenizer
from tests.support.data.web_server import WebServer
from tests.support.model.chat_model import END, TEMPLATE, turn, write_rows
from tests.unit.runs.test_plan import MEASURED

Output = pytest.CaptureFixture[str]
LENGTH = 160
TOKENIZER = "model/tokenizer.json"
RUN = """
[run]
name = "packed"
total_tokens = 200_000
[rounds]
global_batch_size = 8
[model]
vocab_size = 320
hidden_size = 16
intermediate_size = 32
num_layers = 1
num_attention_heads = 2
num_key_value_heads = 2
max_seq_len = 512
[schedule]
learning_rate = 1e-3
[data]
"""


@pytest.fixture(autouse=True)
def _two_datasets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pack chats whose template keeps only the last reasoning, and so splits each row into four."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(run_create, "measure_model", lambda *_: MEASURED)
    Path("model").mkdir()
    write_tokenizer(Path(TOKENIZER))
    Path("model/tokenizer_config.json").write_text(json.dumps({"eos_token": END}))
    content = "{% if loop.last %}{{ m.reasoning }}{% endif %}{{ m.content }}"
    Path("model/chat_template.jinja").write_text(TEMPLATE.replace("{{ m.content }}", content))
    reply = {"role": "assistant", "content": "Yes.", "reasoning": "Hm."}
    for name, numbers in (("a", range(60)), ("b", range(100, 130))):
        rows = [{"messages": [*turn("user", f"#{number}?"), reply] * 4} for number in numbers]
        source = write_rows(Path(f"{name}.jsonl"), rows)
        options = ("--tokenizer", TOKENIZER, "--sample-tokens", LENGTH, "--out", name)
        assert shell.run("data", "prepare", source, *options) == ExitCode.OK


def name_files(folder: str) -> str:
    return f'provider = "tokens"\nfiles = ["{folder}/shard-*.bin"]\ntoken_bytes = 4\n'


def mix(*places: str) -> str:
    parts = [
        f'[[data.parts]]\nname = "part{number}"\nweight = 1\n{place}'
        for number, place in enumerate(places)
    ]
    return 'provider = "mixture"\n' + "".join(parts)


def create(data: str, *options: object) -> int:
    Path("packed.toml").write_text(RUN + data)
    return shell.run("run", "create", "packed.toml", "--data-dir", ".", "--out", "run", *options)


def read_created() -> RunConfig:
    return load_run_config(Path("run/run.toml"))


def find_rows(tokens_bt: Samples) -> set[str]:
    text = Tokenizer.from_file(TOKENIZER).decode(to_ids(tokens_bt).ravel().tolist())
    return set(re.findall(r"#\d+", text))


@pytest.mark.parametrize(
    "data", [name_files("a"), mix(name_files("a"), name_files("b"))], ids=["one", "mixture"]
)
def test_no_heldout_row_is_trained_on(data: str) -> None:
    assert create(f"sequence_length = {LENGTH}\n{data}") == ExitCode.OK
    samples = load_samples(read_created(), Path())
    heldout = find_rows(samples.heldout_samples(0, samples.heldout_count))
    trained = find_rows(samples.train_samples(BatchInterval(0, 1000)))  # several epochs
    assert heldout
    assert not heldout & trained


def test_plan_and_eval_of_a_mixture_use_all_heldout_samples(capsys: Output) -> None:
    assert create(mix(name_files("a"), name_files("b"))) == ExitCode.OK
    assert [read_dataset_info(Path(name)).heldout_tail for name in "ab"] == [11, 6]
    assert ", 17 held out" in capsys.readouterr().out
    samples = load_samples(read_created(), Path())
    assert isinstance(samples, MixedSamples)
    each = [part.samples.heldout_samples(0, 99) for part in samples.parts]
    predicted = sum(int((samples_bt[:, 1:] >= 0).sum()) for samples_bt in each)
    assert shell.run("eval", "run", "--data-dir", ".") == ExitCode.OK
    assert f"({predicted} tokens)" in capsys.readouterr().out


def test_plan_of_a_mixture_shows_each_parts_epochs_and_loss_mask(capsys: Output) -> None:
    capsys.readouterr()
    assert create(mix(name_files("a"), name_files("b"))) == ExitCode.OK
    printed = capsys.readouterr()
    assert "data:    a mixture in samples of 160 tokens" in printed.out
    config = read_created()
    parts = re.findall(r"50% from (\w+): ([\d.]+) epochs of (\d+) samples", printed.out)
    assert [name for name, _, _ in parts] == ["part0", "part1"]
    for name, epochs, samples in parts:
        tokens = float(epochs) * int(samples) * LENGTH
        assert tokens == pytest.approx(config.run.total_tokens / 2, rel=0.05)
        assert re.search(f"of {name}, a sample.*\n +masked .*\n +trained .*Yes", printed.err)


def test_length_and_heldout_rows_come_from_a_web_server_too() -> None:
    with closing(WebServer(Path("a"))) as server:
        served = f'provider = "http"\nmirrors = ["{server.address}"]\ntoken_bytes = 4\n'
        assert create(mix(served, name_files("b")), "--allow-host", server.host) == ExitCode.OK
    data = read_created().data
    assert data.sequence_length == LENGTH
    tails = [read_dataset_info(Path(name)).heldout_tail for name in "ab"]
    assert [part.heldout_tail for part in data.parts] == tails


@pytest.mark.parametrize("is_mixed", [False, True])
def test_other_length_is_refused_and_the_advised_command_repacks(
    capsys: Output, is_mixed: bool
) -> None:
    def describe(folder: str) -> str:
        return "sequence_length = 200\n" + (
            mix(name_files(folder)) if is_mixed else name_files(folder)
        )

    assert create(describe("a")) == ExitCode.DATA
    error = " ".join(capsys.readouterr().err.split())
    assert "packed for a sequence length of 160, but data.sequence_length is 200" in error
    (command,) = re.findall("psyche-peer (data prepare .*DIR)", error)
    given = {"IN": "a.jsonl", "FILE": TOKENIZER, "DIR": "repacked"}
    assert shell.run(*(given.get(word, word) for word in shlex.split(command))) == ExitCode.OK
    assert create(describe("repacked")) == ExitCode.OK


def test_parts_of_different_lengths_are_all_named_and_the_longest_is_advised(
    capsys: Output,
) -> None:
    prepare = ("data", "prepare", "b.jsonl", "--tokenizer", TOKENIZER, "--sample-tokens", 200)
    assert shell.run(*prepare, "--out", "long") == ExitCode.OK
    parts = mix(name_files("a"), name_files("long"))
    for length in (LENGTH, 200):
        assert create(f"sequence_length = {length}\n{parts}") == ExitCode.DATA
        error = " ".join(capsys.readouterr().err.split())
        assert re.search(r"a/\S+ was packed .* of 160 and long/\S+ was packed .* of 200", error)
        assert re.search(r"longest, 200, and pack the input of a/\S+ into .*-tokens 200 ", error)


def test_plain_text_suits_any_length() -> None:
    Path("text.txt").write_text("Some words. " * 1000)
    assert shell.run("data", "prepare", "text.txt", "--bytes", "--out", "text") == ExitCode.OK
    data = 'provider = "tokens"\nfiles = ["text/shard-*.bin"]\n'
    assert create(f"sequence_length = 8\n{data}", "--sequence-length", 77) == ExitCode.OK


def test_packed_datasets_cannot_be_concatenated(capsys: Output) -> None:
    assert create(f"sequence_length = {LENGTH}\n{name_files('[ab]')}") == ExitCode.DATA
    assert "mixture" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("key", "value", "cause"),
    [("sequence_length", 80, "of 160, but .* is 80"), ("heldout_tail", 0, "held-out rows")],
)
def test_run_file_that_was_edited_later_is_refused(key: str, value: int, cause: str) -> None:
    assert create(name_files("a")) == ExitCode.OK
    config = read_created()
    edited = config.model_copy(update={"data": config.data.model_copy(update={key: value})})
    with pytest.raises(DataError, match=cause):
        load_samples(edited, Path())
