"""The `checkpoint`, `eval`, `generate` and schema commands."""

import io
import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.common.ids import Tier
from psyche_p2p.config import load_run_config
from psyche_p2p.data.prepare.encoders import load_tokenizer
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec.tokenizer_files import read_tokenizer_files
from tests.support.cli.shell import run
from tests.support.data.tokenizers_here import TEXT, write_tokenizer
from tests.support.paths import ROOT

NANO = ROOT / "configs" / "nano.toml"


class Shell:
    """Runs `psyche-peer` in this process and keeps what it printed."""

    def __init__(self, capfd: pytest.CaptureFixture[str]) -> None:
        self._capfd = capfd
        self.error = ""

    def __call__(self, *arguments: object, code: int = 0) -> str:
        found = run(*arguments)
        captured = self._capfd.readouterr()
        self.error = captured.err
        assert found == code, captured.err
        return captured.out

    def json(self, *arguments: object, code: int = 0) -> dict[str, Any]:
        values: dict[str, Any] = json.loads(self(*arguments, "--json", code=code))
        return values


@pytest.fixture
def shell(capfd: pytest.CaptureFixture[str]) -> Shell:
    return Shell(capfd)


@pytest.fixture(scope="module")
def nano(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An untrained nano checkpoint and its slice to tier 1, at `nano` and `nano-t1`."""
    folder = tmp_path_factory.mktemp("checkpoints")
    write_initial(NANO, 3, folder / "nano")
    assert (
        run("checkpoint", "export", "--slice", "--tier", 1, folder / "nano", folder / "nano-t1")
        == 0
    )
    return folder / "nano"


def write_initial(run_file: Path, seed: int, out: Path) -> None:
    model = load_run_config(run_file).model
    write_checkpoint(out, model, initial_state(model, seed))


def test_info_reports_the_held_tier(shell: Shell, nano: Path) -> None:
    whole = shell.json("inspect", "model", nano)
    part = shell.json("inspect", "model", f"{nano}-t1")
    assert (whole["tier"], whole["ffn_width"], whole["parameters"]) == (0, 512, 1_115_264)
    assert (part["tier"], part["ffn_width"], part["base_ffn_width"]) == (1, 256, 512)
    assert part["schema_hash"] == whole["schema_hash"]
    assert whole["parameter_root"] is None, "no run has confirmed these weights"
    assert '"quantization": "none"' in shell("inspect", "model", nano)


@pytest.mark.slow
def test_a_slice_of_a_slice_is_a_slice_of_the_model(
    shell: Shell, nano: Path, tmp_path: Path
) -> None:
    shell("checkpoint", "export", "--slice", "--tier", 2, f"{nano}-t1", tmp_path / "t2")
    shown = shell.json("inspect", "model", "--verify", tmp_path / "t2")
    full = open_checkpoint(nano)
    assert shown["weights_hash"] == full.compute_tree(full.config).root(Tier(2)).hex()


def test_run_directory_stands_for_its_result(shell: Shell, nano: Path, tmp_path: Path) -> None:
    shutil.copy(NANO, tmp_path / "run.toml")
    shutil.copytree(nano, tmp_path / "model")
    shell("checkpoint", "export", "--slice", "--tier", 1, tmp_path, tmp_path / "slice")
    assert shell.json("inspect", "model", "--verify", tmp_path / "slice")["tier"] == 1
    whole = shell.json("inspect", "model", tmp_path)
    assert whole["weights_hash"] == shell.json("inspect", "model", nano)["weights_hash"]


def test_unmerged_adapter_is_not_exported_as_a_model(shell: Shell, tmp_path: Path) -> None:
    shutil.copy(NANO, tmp_path / "run.toml")
    adapter = tmp_path / "adapter"
    adapter.mkdir()
    (adapter / "adapter_config.json").write_text("{}")
    shell("checkpoint", "export", tmp_path, tmp_path / "out", code=8)
    assert f"{str(adapter)!r} holds a LoRA adapter; merge it" in shell.error


def test_merging_a_slice_back_gives_the_same_root(shell: Shell, nano: Path, tmp_path: Path) -> None:
    out = shell("checkpoint", "merge", f"{nano}-t1", nano, tmp_path / "merged")
    assert out.strip().endswith(shell.json("inspect", "model", nano)["weights_hash"])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["export", "--slice", "--tier", "1", "{nano}-t1", "{out}"], "a --tier above 1"),
        (
            ["export", "--slice", "--tier", "3", "{nano}", "{out}"],
            "tier 3 is not one of this model's tiers",
        ),
        (["merge", "{nano}", "{nano}-t1", "{out}"], "is not a slice of"),
        (["export", "--tier", "0", "{nano}-t1", "{out}"], "not the larger tier 0"),
        (["export", "{out}", "{out}"], "is not a checkpoint: it has no config.json"),
    ],
)
def test_invalid_request_is_refused_and_writes_nothing(
    shell: Shell, nano: Path, tmp_path: Path, arguments: list[str], message: str
) -> None:
    out = tmp_path / "out"
    filled = [argument.format(nano=nano, out=out) for argument in arguments]
    shell("checkpoint", *filled, code=8)
    assert message in shell.error
    assert shell.error.count("\n") == 1
    assert not out.exists()


@pytest.mark.slow
def test_an_existing_checkpoint_is_not_replaced(shell: Shell, nano: Path, tmp_path: Path) -> None:
    arguments = ["checkpoint", "export", "--slice", nano, tmp_path / "c", "--tier"]
    shell(*arguments, 1)
    shell(*arguments, 2, code=5)
    assert "exists already; choose another name, or delete it" in shell.error


def test_the_schema_hash_is_the_same_for_every_tier(shell: Shell, nano: Path) -> None:
    printed = {
        shell.json("inspect", "model", source, *tier)["schema_hash"]
        for source, tier in (
            (nano, []),
            (nano, ["--tier", "0"]),
            (nano, ["--tier", "2"]),
            (f"{nano}-t1", []),
            (f"{nano}-t1", ["--tier", "1"]),
            (NANO, []),
            (NANO, ["--tier", "1"]),
        )
    }
    assert len(printed) == 1
    assert len(printed.pop().strip()) == 64
    shell("inspect", "model", f"{nano}-t1", "--tier", "0", code=8)
    shell("inspect", "model", NANO, "--tier", "5", code=8)


def test_schema_diff_names_the_field(shell: Shell, nano: Path, tmp_path: Path) -> None:
    assert shell("inspect", "model", nano, "--diff", f"{nano}-t1") == "the schemas are equal\n"
    changed = tmp_path / "changed.toml"
    changed.write_text(NANO.read_text().replace("max_seq_len = 128", "max_seq_len = 256"))
    assert (
        shell("inspect", "model", nano, "--diff", changed, code=11)
        == "config.max_seq_len: 128 | 256\n"
    )
    shown = shell.json("inspect", "model", nano, "--diff", changed, code=11)
    assert shown["differences"] == [{"field": "config.max_seq_len", "a": "128", "b": "256"}]


@pytest.mark.slow
def test_eval_measures_the_loaded_tier_or_all(shell: Shell, nano: Path, tmp_path: Path) -> None:
    shown = shell.json("eval", nano, "--data", NANO, "--samples", 3, "--all-tiers")
    assert [row["tier"] for row in shown["model"]] == [0, 1, 2]
    for row in shown["model"]:
        assert row["loss"] == pytest.approx(5.55, abs=0.15)  # untrained: about log 256
        assert row["tokens"] == 3 * 128
    assert "FFN width" not in shell.error
    text = tmp_path / "text.txt"
    text.write_text("print('hello')\n" * 40)
    (line,) = shell("eval", f"{nano}-t1", "--data", text).splitlines()
    assert line.startswith("model tier 1: loss 5.")
    assert "(599 tokens)" in line
    assert "FFN width:         256 / 256 (100%)" in shell.error


@pytest.mark.slow
def test_eval_refuses_too_little_text(shell: Shell, nano: Path, tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text("a")
    shell("eval", nano, "--data", tmp_path / "text.txt", code=8)
    assert "nothing to evaluate on" in shell.error
    shell("eval", nano, code=2)
    assert "give a text with --data" in shell.error


@pytest.mark.slow
def test_run_directory_shows_its_result_beside_its_initial_model(
    shell: Shell, nano: Path, tmp_path: Path
) -> None:
    run_folder, prompt = tmp_path / "run", ("--prompt", "def ", "--max-new-tokens", 5)
    shell("run", "create", "nano", "--sequence-length", 8, "--out", run_folder)
    before = shell.json("eval", run_folder, "--samples", 1)
    initial = shell("generate", run_folder, *prompt)
    shell("generate", run_folder, *prompt, "--compare", code=8)
    (run_folder / "model").symlink_to(nano)
    after = shell.json("eval", run_folder, "--samples", 1)
    assert after["base"] == before["model"] != after["model"]
    result = shell("generate", nano, *prompt)
    assert shell("generate", run_folder, *prompt, "--compare") == (
        f"--- base: {run_folder}/checkpoint\n{initial}--- model: {run_folder}/model\n{result}"
    )


@pytest.mark.slow
def test_generated_text_cannot_command_the_terminal(
    shell: Shell, nano: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_clipboard(*_: object, on_text: Any, **__: object) -> None:
        on_text("one\n\ttwo\x1b]52;c;ZXZpbA==\x07\r\x9b")

    monkeypatch.setattr("psyche_p2p.runs.infer.generate", set_clipboard)
    assert shell("generate", nano, "--prompt", "a") == "one\n\ttwo]52;c;ZXZpbA==\n"


@pytest.mark.slow
def test_byte_level_checkpoint_has_a_tokenizer_that_no_run_pins(nano: Path) -> None:
    from transformers import AutoTokenizer  # takes seconds

    tokenizer, text = AutoTokenizer.from_pretrained(nano), "".join(map(chr, range(700))) + " ☃ ."
    assert tokenizer(text)["input_ids"] == list(text.encode())
    assert tokenizer.decode(list(text.encode())) == text
    assert read_tokenizer_files(nano) == {}


@pytest.mark.slow
def test_generate_is_deterministic_per_seed(shell: Shell, nano: Path) -> None:
    base = ["generate", nano, "--prompt", "def ", "--max-new-tokens", "20"]
    first = shell(*base, "--seed", 1)
    assert first.startswith("def ")
    assert shell(*base, "--seed", 1) == first
    assert shell(*base, "--seed", 2) != first
    greedy = [*base, "--temperature", "0", "--seed"]
    assert shell(*greedy, 1) == shell(*greedy, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        ([], 2, "give a --prompt, or"),
        (["--chat", "--compare"], 2, "give a --prompt"),
        (["--chat"], 9, "this model has no chat template; give it a text to continue"),
        (["--prompt", ""], 8, "the prompt is empty"),
        (["--prompt", "a", "--device", "tpu"], 10, "there is no device"),
        (["--prompt", "a", "--top-p", "0"], 8, "cannot sample with"),
        (["--prompt", "a", "--temperature", "nan"], 8, "cannot sample with"),
    ],
)
def test_generate_refuses_invalid_options(
    shell: Shell, nano: Path, options: list[str], code: int, message: str
) -> None:
    shell("generate", nano, *options, code=code)
    assert message in shell.error


@pytest.mark.slow
def test_new_model_keeps_the_tokenizer_of_its_data_and_generates(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The tokenizer works both in `generate` and in transformers."""
    tokenizer = write_tokenizer(tmp_path / "tokenizer.json", vocab_size=600)
    (tmp_path / "book.txt").write_text(TEXT * 1000)
    tokens, run_file = tmp_path / "tokens", tmp_path / "own.toml"
    words = ["prepare", tmp_path / "book.txt", "--tokenizer", tokenizer, "--out", tokens]
    said = shell("data", *words).split("in the run's configuration:")[1]
    assert "vocab_size = " in said, "or more, it says"
    data = said.split("[data]")[1].strip()
    text = NANO.read_text().replace("vocab_size = 256", "vocab_size = 600")
    run_file.write_text(text.replace('provider = "builtin"', data))
    shell(
        "run",
        "create",
        run_file,
        "--sequence-length",
        8,
        "--data-dir",
        tokens,
        "--out",
        tmp_path / "run",
    )
    checkpoint = tmp_path / "run" / "checkpoint"
    made = load_run_config(tmp_path / "run" / "run.toml")
    assert made.resume.param_root, "joining peers get the tokenizer from the first peer"
    said = shell("generate", checkpoint, "--prompt", "Würde", "--max-new-tokens", 5)
    assert said.startswith("Würde")
    shell("generate", checkpoint, "--chat", "--prompt", "Würde", code=9)
    assert "has no chat template" in shell.error
    (checkpoint / "psyche.json").unlink()  # or it would notice that a template comes
    settings = json.loads((checkpoint / "tokenizer_config.json").read_text())
    template = "{% for message in messages %}{{ message.content }}{% endfor %}"
    changed = json.dumps(settings | {"chat_template": template})
    (checkpoint / "tokenizer_config.json").write_text(changed)
    words = ["generate", checkpoint, "--prompt", "Würde"]
    assert not shell(*words, "--chat", "--max-new-tokens", 5).startswith("Würde"), "only the answer"
    typed = io.StringIO("Die\n\nWürde\n")
    monkeypatch.setattr("sys.stdin", typed)
    answers = shell(*words[:2], "--chat", "--max-new-tokens", 1, "--temperature", 0).splitlines()
    assert len(answers) == 2
    both = f"Die{answers[0]}Würde"
    asked = shell(*words[:2], "--chat", "--prompt", both, "--max-new-tokens", 1, "--temperature", 0)
    assert asked.splitlines() == answers[1:], "it remembers what was said"
    (checkpoint / "generation_config.json").write_text(json.dumps({"eos_token_id": [*range(600)]}))
    assert shell(*words).strip() == "Würde", "whatever the model says is its end"
    from transformers import AutoTokenizer  # takes seconds

    theirs = AutoTokenizer.from_pretrained(checkpoint)
    assert theirs("Die Würde")["input_ids"] == load_tokenizer(tokenizer).encode("Die Würde").ids
    assert theirs.eos_token == "<|endoftext|>"
    plain = tmp_path / "plain"
    write_initial(run_file, 0, plain)
    words = ["generate", plain, "--prompt", "Die", "--max-new-tokens", 1]
    shell(*words, code=9)
    assert "--tokenizer" in shell.error
    assert shell(*words, "--tokenizer", tokenizer).startswith("Die")
