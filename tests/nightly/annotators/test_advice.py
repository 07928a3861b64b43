"""What `data score`, `distill` and the SYNTH format advise works where they advise it."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from lab.virtual.scenes import tiny_run

from psyche_p2p.data.prepare.harmony import VOCAB_SIZE
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from tests.support.annotators.teacher_server import serve
from tests.support.cli import shell
from tests.support.cli.advice import Advice, follow
from tests.support.data.synth_rows import write_synth

_COMMAND = "(psyche-peer .*)"
_PREPARE = "data prepare synth.parquet --format synth"
_ALL = "tokens --teacher small --share 1 --out scores"
_SCORE = f"data score {_ALL}"
_DISTILL = "distill tokens --student small --set rounds.global_batch_size=1 --out out"
_FIRST = f"{_DISTILL} --tokens 1 0 0"
_SECOND = f"{_DISTILL} --tokens 0 1 0 --scores scores"
_ELSEWHERE = "another (--out), and give that as (--scores)"
_SCORE_ELSEWHERE = rf"{_SCORE} \1 new && !! \2 new"
_TABLE = {
    "not SYNTH's columns": Advice(
        "data prepare text.parquet --format synth --out t",
        "replace --format synth by .* or (.*)",
        r"data prepare text.parquet \1 --out t",
    ),
    "not SYNTH's tokens": Advice(
        "data prepare text.parquet --bytes --out t && data score t --teacher small --out scores",
        _COMMAND,
        r"\1 synth.parquet --out new && data score new --teacher small --out scores",
    ),
    "all too long": Advice(f"{_SCORE} --longest 2", "raise (--longest)", r"!! \1 99"),
    "other scores": Advice(f"{_SCORE} --share 0.1 && {_SCORE}", "another (--out)", r"!! \1 new"),
    "no scores": Advice(_SECOND, _COMMAND, rf"\1 {_ALL} && !!"),
    "few scores": Advice(
        f"{_SCORE} --share 0.1 && {_SECOND}", f"higher --share and {_ELSEWHERE}", _SCORE_ELSEWHERE
    ),
    "scores of other data": Advice(
        f"{_PREPARE} --out t && data score t --teacher small --out scores && {_SECOND}",
        f"this data with {_ELSEWHERE}",
        _SCORE_ELSEWHERE,
    ),
    "damaged scores": Advice(
        f"{_SCORE} && $ printf 1234 > scores/scores.bin && {_SECOND}",
        "remove the directory, and score the data again",
        f"$ rm -r scores && {_SCORE} && !!",
    ),
    "damaged metadata": Advice(
        f"$ mkdir scores; echo x > scores/scores.json && {_SECOND}",
        "'(.*)' is damaged; move it away, and score the data again",
        rf"$ mv \1 old && {_SCORE} && !!",
    ),
    "no teacher": Advice(f"{_DISTILL} --tokens 1 0 1", "a budget of 0", _FIRST),
    "no samples": Advice(
        f"{_PREPARE} --out tokens --again && {_FIRST}",
        "with (--.*) N, such as",
        rf"{_PREPARE} --out tokens \1 88 && !!",
    ),
    "later stage": Advice(
        f"{_SCORE} && {_SECOND} && {_SECOND} --tokens 1 1 0",
        "'(.*)' exists.*move it away",
        r"$ mv \1 old && !!",
    ),
}


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("inputs")
    model = tiny_run(f"model.vocab_size={VOCAB_SIZE}", "model.hidden_size=8").model
    write_checkpoint(folder / "small", model, initial_state(model, 0))
    text = pytest.importorskip("pyarrow").table({"text": ["Some text."]})
    pytest.importorskip("pyarrow.parquet").write_table(text, folder / "text.parquet")
    rows = [(f"Why {n}?", f"It is {n}.", f"{n}", "memorization", "") for n in range(6)]
    synth = write_synth(folder / "synth.parquet", rows)
    options = ("--format", "synth", "--sample-tokens", 88, "--out", folder / "tokens")
    assert shell.run("data", "prepare", synth, *options) == 0
    return folder


def skip_training(run: Path, *_: object, **__: object) -> SimpleNamespace:
    """Stand in for a stage's peer: all of this advice comes before it starts."""
    shutil.copytree(run / "checkpoint", run / "model")
    return SimpleNamespace(is_finished=True)


@pytest.mark.parametrize("name", _TABLE)
def test_advice_works(
    name: str,
    inputs: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(shutil.copytree(inputs, tmp_path / "work"))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("psyche_p2p.api.stages.train", skip_training)
    follow(_TABLE[name], capsys)


def test_sglang_taken_for_vllm(
    inputs: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def omit_vllms_scores(response: dict[str, object]) -> dict[str, object]:
        return {"choices": [{}]} if "choices" in response else response

    monkeypatch.chdir(shutil.copytree(inputs, tmp_path / "work"))
    uniform = np.broadcast_to(np.float32(-np.log(VOCAB_SIZE)), (VOCAB_SIZE, VOCAB_SIZE))
    with serve(uniform, omit_vllms_scores) as address:
        command = f"{_SCORE} --teacher {address}"
        follow(Advice(command, r"server's kind with (--\S+)", r"!! \1 sglang"), capsys)
