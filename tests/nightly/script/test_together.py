"""A Trainer with the owner's commands. `scenarios/test_pairs.py` has the table of all pairs."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab.scripts.machines import PATIENCE_S, Script, open_machines

from tests.support.cli import shell
from tests.support.scripts import SFT, Recipes, count_rows, read_weights

pytestmark = pytest.mark.filterwarnings("ignore")  # transformers' and peft's
_STEPS = 40
_ROWS = 16 * _STEPS
_ROW_S = 0.1


@pytest.mark.parametrize("exchange", ["gradients", "weights"])
def test_trainer_has_each_row_once_through_a_pause_and_a_successor(
    tmp_path: Path, exchange: str, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = f"{SFT} --optim adamw_torch --eval_strategy steps --eval_steps 10"
    words = Recipes(tmp_path).watch("sft", slice(0, _ROWS), flags, _ROW_S)
    home = ("--home", tmp_path / "host" / "home")

    def pause(host: Script, count: int) -> None:
        host.wait_for_steps(len(host.rows) + 2)
        assert shell.run("run", "amend", "--pause", *home) == 0
        host.read(f"(?s)(paused, until.*){{{count}}}")

    with open_machines(tmp_path) as machines:
        host = machines.launch("host", "--machines", 2, "--exchange", exchange, *words)
        guest = machines.launch("guest", "--join", host.code, *words)
        pause(host, 1)
        assert shell.run("run", "amend", "--resume", *home) == 0
        pause(host, 2)
        guests_steps = len(guest.rows)
        assert shell.run("run", "continue", *home) == 0
        host.process.wait(PATIENCE_S)
        _, _, resuming = capsys.readouterr().out.partition("resume it with: ")
        host = machines.shell("host", resuming)
        for script in (host, guest):
            script.finish()
            assert script.steps_done == _STEPS
    assert len(guest.rows) > guests_steps, "it has trained in the successor"
    rows = count_rows(host) + count_rows(guest)
    assert len(rows) == rows.total() == _ROWS
    assert read_weights(host) == read_weights(guest)
    assert shell.run("generate", host.folder / "out", "--prompt", "We", "--max-new-tokens", 2) == 0
