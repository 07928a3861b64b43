"""`psyche-peer data prepare` and `inspect data`: what they print, and how they refuse."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from psyche_p2p.cli.exit_codes import _exit_code
from psyche_p2p.cli.main import cli
from psyche_p2p.cli.terminal import show_progress
from psyche_p2p.common.errors import ExitCode
from tests.support.data.synth_rows import write_synth
from tests.support.data.tokenizers_here import TEXT, write_tokenizer


def name_command(verb: str, *arguments: str) -> list[str]:
    return [*(("inspect", "data") if verb == "info" else ("data", verb)), *arguments]


def run(*arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(cli, name_command(*arguments), standalone_mode=False)
    if result.exception is not None:
        return getattr(result.exception, "exit_code", -1), str(result.exception)
    return int(result.return_value or 0), result.stdout


@pytest.fixture
def texts(tmp_path: Path) -> Path:
    (tmp_path / "a.txt").write_text(TEXT * 9000)
    with (tmp_path / "b.jsonl").open("w") as file:
        file.writelines(json.dumps({"body": TEXT}) + "\n" for _ in range(100))
    return tmp_path


def test_bytes_are_prepared_and_described(texts: Path) -> None:
    out = str(texts / "out")
    code, printed = run("prepare", str(texts / "a.txt"), "--bytes", "--out", out, "--json")
    made = json.loads(printed)
    assert (code, made["documents"], made["token_bytes"]) == (0, 1, 2)
    assert made["tokens"] == made["text_bytes"] + 1 == len((TEXT * 9000).encode()) + 1
    code, printed = run("info", out, "--check", "--json")
    described = json.loads(printed)
    assert (code, described["manifest"], described["bad"]) == (0, made["manifest"], [])
    code, printed = run("prepare", str(texts / "a.txt"), "--bytes", "--out", out)
    assert f"manifest {made['manifest']}" in printed


def test_json_lines_are_tokenized(texts: Path) -> None:
    tokenizer = str(write_tokenizer(texts / "tokenizer.json"))
    arguments = ["prepare", str(texts / "b.jsonl"), "--tokenizer", tokenizer, "--field", "body"]
    code, printed = run(*arguments, "--out", str(texts / "out"), "--json")
    made = json.loads(printed)
    assert (code, made["documents"], made["separator"]) == (0, 100, "<|endoftext|>")
    assert made["tokens"] < made["text_bytes"]
    arguments += ["--separator", "", "--out", str(texts / "out2"), "--json"]
    assert json.loads(run(*arguments)[1])["tokens"] == made["tokens"] - 100


@pytest.mark.slow
def test_rows_of_synth_become_conversations(tmp_path: Path) -> None:
    rows, out = str(write_synth(tmp_path / "synth_001.parquet")), str(tmp_path / "out")
    code, printed = run("prepare", rows, "--format", "synth", "--out", out, "--json")
    made = json.loads(printed)
    assert (code, made["documents"], made["vocab_size"], made["token_bytes"]) == (0, 3, 201_088, 4)
    tokenizer = json.loads((tmp_path / "out" / "tokenizer.json").read_bytes())
    assert {"id": 200_007, "content": "<|end|>"}.items() <= tokenizer["added_tokens"][9].items()


@pytest.mark.slow
def test_split_selects_rows_of_synth(tmp_path: Path) -> None:
    rows, out = str(write_synth(tmp_path / "synth_001.parquet")), str(tmp_path / "out")
    words = ("prepare", rows, "--format", "synth", "--out", out, "--json", "--split")
    assert run(*words, "test")[0] == ExitCode.DATA
    made = json.loads(run(*words, "train[2:4]")[1])
    assert made["documents"] == 1
    assert list(made["skipped"].values()) == [[1, "synth_001.parquet row 2"]]


@pytest.mark.slow
def test_a_copy_for_megatron_comes_with_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows, out = str(write_synth(tmp_path / "synth_001.parquet")), tmp_path / "out"
    command = ["data", "prepare", rows, "--format", "synth", "--out", str(out)]
    assert _exit_code(cli, command) == ExitCode.OK
    assert not (out / "megatron").exists()
    assert _exit_code(cli, [*command, "--megatron"]) == ExitCode.OK
    assert "GPTDataset ignores the spans: mask the prompts" in capsys.readouterr().err
    names = [f"conversations_{name}" for name in ("spans.bin", "spans.idx", "tokens.bin")]
    found = sorted(path.name for path in (out / "megatron").iterdir())
    assert found == [*names, "conversations_tokens.idx"]


@pytest.mark.slow
def test_rows_of_synth_that_are_skipped_are_counted_and_the_first_is_named(tmp_path: Path) -> None:
    rows, out = str(write_synth(tmp_path / "synth_001.parquet")), str(tmp_path / "out")
    _, printed = run("prepare", rows, "--format", "synth", "--out", out)
    reason = "without a question, a reasoning or an answer"
    assert f"\nskipped 3 rows {reason}, the first is synth_001.parquet row 1\n" in printed
    _, printed = run("prepare", rows, "--format", "synth", "--out", out, "--json")
    assert json.loads(printed)["skipped"] == {reason: [3, "synth_001.parquet row 1"]}
    cramped = ["--format", "synth", "--out", str(tmp_path / "none"), "--sample-tokens", "9"]
    code, said = run("prepare", rows, *cramped)
    assert code == ExitCode.DATA
    assert "skipped 3 rows that exceed the sequence length, the first is synth_001.parquet" in said


def test_every_corrupted_file_is_listed(
    texts: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("psyche_p2p.data.prepare.preparation.DEFAULT_FILE_BYTES", 1 << 20)
    out = texts / "out"
    run("prepare", str(texts / "a.txt"), "--bytes", "--out", str(out))
    first, last = sorted(out.glob("shard-*.bin"))
    data = bytearray(first.read_bytes())
    data[200_000] ^= 1
    first.write_bytes(data)
    (out / f"{last.name}.blocks").unlink()
    assert _exit_code(cli, ["inspect", "data", str(out), "--check"]) == ExitCode.DATA
    said = capsys.readouterr().err
    assert f"error: {first.name} is damaged: 1 of 16 blocks, the first from byte 196608" in said
    assert f"error: {last.name} cannot be verified" in said


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["prepare", "a.txt", "--out", "out"], ExitCode.USAGE),
        (["prepare", "a.txt", "--out", "out", "--bytes", "--tokenizer", "t"], ExitCode.USAGE),
        (["prepare", "a.txt", "--out", "out", "--bytes", "--separator", "x"], ExitCode.USAGE),
        (["prepare", "--out", "out", "--bytes"], ExitCode.USAGE),
        (["prepare", "a.txt", "--out", "out", "--bytes", "--format", "synth"], ExitCode.USAGE),
        (["prepare", "a.txt", "--out", "out", "--bytes", "--megatron"], ExitCode.USAGE),
        (["prepare", "none.txt", "--out", "out", "--bytes"], ExitCode.STORAGE),
        (["prepare", "a.txt", "--out", "a.txt", "--bytes"], ExitCode.STORAGE),
        (["prepare", "a.txt", "--out", "out", "--tokenizer", "a.txt"], ExitCode.DATA),
        (["prepare", "b.jsonl", "--out", "out", "--bytes"], ExitCode.DATA),
        (["info", "."], ExitCode.DATA),
        (["info", "a.txt"], ExitCode.DATA),
    ],
)
def test_refusals_end_in_the_documented_exit_code(
    texts: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str], code: ExitCode
) -> None:
    monkeypatch.chdir(texts)
    assert _exit_code(cli, name_command(*arguments)) == code


def test_progress_without_a_terminal_prints_periodic_lines(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    now_s = iter([0.0, 1.0, 11.0, 12.0, 22.0])
    monkeypatch.setattr("psyche_p2p.cli.terminal.time.monotonic", lambda: next(now_s))
    with show_progress("preparing", 100_000_000) as on_done:
        for done in (10, 21, 31, 43):
            on_done(done * 1_000_000)
    assert capsys.readouterr().err.splitlines() == [
        "preparing: 21 of 100 MB, 1.0 MB/s",
        "preparing: 43 of 100 MB, 1.5 MB/s",
    ]
