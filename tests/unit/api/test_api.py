"""The Python API, used without the command line."""

import math
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.config import load_run_config
from psyche_p2p.runs.creation.create import make_run
from psyche_p2p.runs.creation.request import Choices, Request, RunFile
from psyche_p2p.runs.infer import evaluate, generate, load_checkpoint
from psyche_p2p.runs.progress import Progress


@pytest.mark.slow
def test_created_run_can_be_evaluated_and_sampled(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    messages: list[str] = []
    short = Choices(changes={"data.sequence_length": 16})
    request = Request(out=tmp_path / "run", source=RunFile(Path("nano")), choices=short)
    run = make_run(request, Progress(on_step=messages.append))
    assert load_run_config(run.run_file) == run.config
    assert "initializing weights" in messages

    model = load_checkpoint(tmp_path / "run" / "checkpoint")
    losses = evaluate(model, run.run_file, max_samples=2, all_tiers=True)
    assert [result.tier for result in losses] == [0, 1, 2]
    assert losses[0].loss == pytest.approx(math.log(256), abs=0.3)

    streamed: list[str] = []
    sample = generate(model, "def ", max_new_tokens=5, on_text=streamed.append)
    assert sample.startswith("def ")
    assert len(streamed) == 5 + 1, "each token, and what is left at the end"
    assert capsys.readouterr() == ("", "")


def test_lora_without_a_base_model_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="LoRA needs a base model"):
        make_run(Request(out=tmp_path / "run", source=RunFile(Path("nano")), lora_rank=8))
    assert not (tmp_path / "run").exists()
