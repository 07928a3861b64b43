"""The table of habits. The script alone is the oracle, and on two peers nothing differs silently.

A habit matches, stops with one line, is refused as a guest, or gets a warning that the guide has.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from lab.scripts.machines import PATIENCE_S, Machines, Script, open_machines

from psyche_p2p.common.errors import ExitCode
from tests.support.paths import ROOT

_SCRIPTS = Path(__file__).with_name("scripts.py")
_GUIDE = ROOT / "docs" / "how-to" / "own-trainer.md"


def read_results(script: Script) -> list[dict[str, Any]]:
    return list(map(json.loads, (script.folder / "results.jsonl").read_text().splitlines()))


@dataclass(frozen=True)
class Trial:
    """One habit's script, and the machines that run it."""

    machines: Machines
    habit: str
    is_timed: bool
    """False where the machine may be busy, so that no time is judged."""
    exchange: str

    def run_alone(self, row_s: float = 0.0, seeds: int = 1) -> list[dict[str, Any]]:
        """Return each seed's result. The first seed is the launcher's."""
        words = (_SCRIPTS, self.habit, row_s if self.is_timed else 0, *range(seeds))
        alone = self.machines.run("alone", *words, prefix=("env", "PYTHONHASHSEED=0"))
        alone.finish()
        return read_results(alone)

    def host(self, row_s: float) -> Script:
        flags = ("--machines", 2, "--exchange", self.exchange)
        return self.machines.launch("host", *flags, _SCRIPTS, self.habit, row_s)

    def join(self, host: Script, row_s: float, *flags: str) -> Script:
        return self.machines.launch(
            "guest", "--join", host.code, *flags, _SCRIPTS, self.habit, row_s
        )


@dataclass(frozen=True)
class Matches:
    """Two peers divide the rows, and differ from the script alone less than its seeds do."""

    row_s: float = 0.03
    least_step_speedup: float = 0.0
    must_claim: bool = False
    check: Callable[[Script, Script], None] | None = None

    def play(self, trial: Trial) -> None:
        seeds = trial.run_alone(self.row_s, seeds=3)
        host = trial.host(self.row_s)
        guest = trial.join(host, self.row_s)
        host.finish()
        guest.finish()
        alone = seeds[0]
        (peers,) = read_results(host)
        losses = [result["eval_loss"] for result in seeds]
        spread = max(losses) - min(losses)
        assert spread < abs(alone["loss_before"] - losses[0]), "no training at all would match"
        if trial.exchange == "weights":
            host.read("which costs quality")
        else:
            assert peers["eval_loss"] == pytest.approx(losses[0], abs=spread)
        assert peers["steps"] == alone["steps"]
        assert peers["weights"] == read_results(guest)[0]["weights"]
        assert 25 <= int(host.read(r"Rows: .*guest (\d+)%")) <= 75
        if self.check is not None:
            self.check(host, guest)
        if trial.is_timed:
            assert alone["step_s"] / peers["step_s"] >= self.least_step_speedup
            assert host.claimed_speedup is not None or not self.must_claim
            for script in (host, guest):
                measured = alone["train_s"] / read_results(script)[0]["train_s"]
                assert script.claimed_speedup in (None, pytest.approx(measured, rel=0.15))


@dataclass(frozen=True)
class Stops:
    """The script works alone. Peers stop it with one line, and keep the steps that were right."""

    error: str
    steps: int | None = None
    """The steps that both machines take; None if the host stops before it has a run."""
    exit_code: ExitCode = ExitCode.CONFIG

    def play(self, trial: Trial) -> None:
        trial.run_alone()
        host = trial.host(0.03)
        scripts = [host] if self.steps is None else [host, trial.join(host, 0.03)]
        for script in scripts:
            _expect_error(script, self.exit_code, self.error)
            assert read_results(script)[0]["steps"] == (self.steps or 0)
        assert len({read_results(script)[0]["weights"] for script in scripts}) == 1
        assert (host.folder / "out/_psyche-run/run.toml").exists() == (self.steps is not None)


class RefusesGuest:
    """The guest has other rows by accident. Its code still works, with the advised flag."""

    def play(self, trial: Trial) -> None:
        host = trial.host(0.01)
        causes = "not the host's; .*another file.*unseeded.*the date.*--own-data"
        _expect_error(trial.join(host, 0.01), ExitCode.DATA, causes)
        assert "guest" not in host.output
        guest = trial.join(host, 0.01, "--own-data")
        host.finish()
        guest.finish()
        guest.read("every member of this run can recover a row's tokens")
        host.read("warning: guest has joined with --own-data")
        assert host.claimed_speedup is None


@dataclass(frozen=True)
class Warns:
    """The script finishes, and its host is told what differs."""

    warning: str
    host_row_s: float = 0.02
    has_run: bool = True

    def play(self, trial: Trial) -> None:
        trial.run_alone()
        host = trial.host(self.host_row_s)
        if self.has_run:
            trial.join(host, 0.02).finish()
        host.finish()
        host.read(f"psyche: warning: .*{self.warning}")
        assert self.warning in _GUIDE.read_text()


def _expect_error(script: Script, exit_code: ExitCode, error: str) -> None:
    assert script.process.wait(PATIENCE_S) == exit_code, script.output
    assert re.search(f"^error: .*{error}", script.output, re.MULTILINE), script.output
    assert "Traceback" not in script.output


def _expect_chance(host: Script, _guest: Script) -> None:
    assert read_results(host)[0]["eval_accuracy"] < 0.45


def _expect_one_tracker(host: Script, guest: Script) -> None:
    assert list(host.folder.rglob("*tfevents*"))
    assert not list(guest.folder.rglob("*tfevents*"))
    assert (guest.folder / "copy" / "model.safetensors").exists()


HABITS: dict[str, Matches | Stops | RefusesGuest | Warns] = {
    "unseeded": Matches(row_s=0.005, check=_expect_chance),
    "labels": Matches(must_claim=True),
    "own_generator": RefusesGuest(),
    "dated": RefusesGuest(),
    "workers": Matches(least_step_speedup=1.5, must_claim=True),
    "stream": Warns("a stream is read without dataloader_num_workers"),
    "masked": Matches(row_s=0.15),
    "mlm": Warns("shares weigh by their labels"),
    "tagging": Matches(),
    "class_weights": Matches(),
    "diverging": Stops("the loss of step 6 is nan", 5, ExitCode.DIVERGED),
    "packing": Matches(),
    "completions": Matches(),
    "preferences": Matches(row_s=0.015),
    "lora_head": Matches(),
    "adalora": Stops("edits the weights of .*lora_E", 6),
    "batch_norm": Warns("stay each machine's own"),
    "batch_norm-slow_host": Warns("this machine's buffers are stale", host_row_s=1.0),
    "unfreeze": Stops("unfreezes bert", 13),
    "prune": Stops("edits the weights of classifier.weight", 6),
    "decay": Matches(),
    "own_optimizer": Matches(),
    "scheduler": Stops("cannot replicate a scheduler object"),
    "rate_callback": Stops("changes its optimizer's learning rate", 5),
    "lora_plus": Stops("this use of AdamW's lr"),
    "best_model": Matches(must_claim=True),
    "short_epochs": Stops("cuts an epoch short", 5),
    "hub": Matches(check=_expect_one_tracker),
    "twice": Warns("each machine does this further one alone"),
    "child": Warns("has trained no Trainer in its own process", has_run=False),
}
"""By the function's name in `scripts.py`, and after a dash the variant."""


def play_habit(name: str, folder: Path, *, is_timed: bool, exchange: str = "gradients") -> None:
    with open_machines(folder) as machines:
        HABITS[name].play(Trial(machines, name.partition("-")[0], is_timed, exchange))
