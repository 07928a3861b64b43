"""`psyche-peer data score`: from prepared data and a server to a directory of scores."""

from pathlib import Path

import numpy as np
import pytest

from psyche_p2p.cli.exit_codes import _exit_code
from psyche_p2p.cli.main import cli
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.data.prepare.harmony import VOCAB_SIZE
from tests.support.annotators.teacher_server import serve
from tests.support.data.synth_rows import write_synth


@pytest.mark.nightly
def test_a_server_scores_prepared_data(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rows, tokens = str(write_synth(tmp_path / "synth_001.parquet")), str(tmp_path / "tokens")
    assert _exit_code(cli, ["data", "prepare", rows, "--format", "synth", "--out", tokens]) == 0
    uniform = np.full(VOCAB_SIZE, -np.log(VOCAB_SIZE), np.float32)
    command = ["data", "score", tokens, "--share", "1", "--out", str(tmp_path / "scores")]
    with serve(np.broadcast_to(uniform, (VOCAB_SIZE, VOCAB_SIZE))) as address:
        assert _exit_code(cli, [*command, "--teacher", address]) == ExitCode.OK
    assert "reasoning: mean log-probability -12.211, deciles -12.21" in capsys.readouterr().out


def test_megatron_scores_align_with_its_tokens(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows, tokens = str(write_synth(tmp_path / "synth_001.parquet")), tmp_path / "tokens"
    command = ["data", "prepare", rows, "--format", "synth", "--out", str(tokens), "--megatron"]
    assert _exit_code(cli, [*command, "--sample-tokens", "128"]) == ExitCode.OK
    uniform = np.full(VOCAB_SIZE, -np.log(VOCAB_SIZE), np.float32)
    scores = tmp_path / "scores"
    command = ["data", "score", str(tokens), "--share", "0.7", "--out", str(scores)]
    with serve(np.broadcast_to(uniform, (VOCAB_SIZE, VOCAB_SIZE))) as address:
        assert _exit_code(cli, [*command, "--teacher", address]) == ExitCode.OK
        assert _exit_code(cli, [*command, "--teacher", address, "--megatron"]) == ExitCode.OK
    assert "GPTDataset ignores the scores" in capsys.readouterr().err
    assert address not in (scores / "scores.json").read_text(), "a server's URL is a secret"

    spans, logprobs = (
        tokens / "megatron/conversations_spans",
        scores / "megatron/conversations_scores",
    )
    lengths = np.fromfile(f"{spans}.idx", "<i4", 3, offset=34)
    assert np.array_equal(np.fromfile(f"{logprobs}.idx", "<i4", 3, offset=34), lengths)
    is_learned = np.fromfile(f"{spans}.bin", "u1") > 0
    is_learned[-lengths[2] :] = False  # the share is two of three
    assert np.array_equal(np.isfinite(np.fromfile(f"{logprobs}.bin", "<f4")), is_learned)


def test_directory_without_a_model_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows, tokens = str(write_synth(tmp_path / "synth_001.parquet")), str(tmp_path / "tokens")
    assert _exit_code(cli, ["data", "prepare", rows, "--format", "synth", "--out", tokens]) == 0
    command = ["data", "score", tokens, "--out", str(tmp_path / "scores")]
    assert _exit_code(cli, [*command, "--teacher", str(tmp_path)]) == ExitCode.MODEL
    assert "transformers cannot open" in capsys.readouterr().err
    assert not (tmp_path / "scores").exists()
