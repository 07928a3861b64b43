"""`--track`: curves reach the tracker, and tracker failures do not affect the peer."""

import sys
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from psyche_p2p.common.errors import ResourceError
from psyche_p2p.common.events import (
    Evaluated,
)
from psyche_p2p.observe.tracking import Tracking, find_tracker
from tests.support.observe.run_events import run_events


class Library(ModuleType):
    """wandb's functions, as far as they are used."""

    def __init__(self, *, is_broken: bool = False) -> None:
        super().__init__("wandb")
        self.begun: list[dict[str, Any]] = []
        self.written: list[tuple[int, dict[str, float]]] = []
        self.is_finished = False
        self._is_broken = is_broken

    def init(self, **how: Any) -> None:
        self.begun.append(how)

    def log(self, values: Mapping[str, float], step: int) -> None:
        if self._is_broken:
            raise RuntimeError("no such project\nask your admin")
        self.written.append((step, dict(values)))

    def finish(self) -> None:
        self.is_finished = True


def track(name: str, folder: Path) -> None:
    with Tracking(find_tracker(name, folder)) as tracking:
        for recorded in run_events(20):
            tracking.on_event(recorded.event)
        tracking.on_event(Evaluated(20, 1, 4.5))


@pytest.mark.parametrize("name", ["wandb", "trackio"])
def test_each_round_is_a_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    library = Library()
    monkeypatch.setitem(sys.modules, name, library)
    track(name, tmp_path)
    (begun,) = library.begun
    assert (begun["name"], begun["resume"]) == ("a-run-abababab-nPeer1", "allow")
    assert [step for step, _ in library.written] == [*range(1, 21), 20]
    assert library.written[-2][1]["loss"] == pytest.approx(4.81)
    assert library.written[-1][1] == {"heldout_loss/tier=1": 4.5}
    assert library.is_finished


def test_a_tracker_that_fails_costs_only_the_curves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "wandb", Library(is_broken=True))
    track("wandb", tmp_path)
    assert "no such project" not in capsys.readouterr().out


def test_totals_continue_after_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    library = Library()
    monkeypatch.setitem(sys.modules, "wandb", library)
    events = list(run_events(20))
    with Tracking(find_tracker("wandb", tmp_path), events[: len(events) // 2]) as tracking:
        for recorded in events[len(events) // 2 :]:
            tracking.on_event(recorded.event)
    whole = Library()
    monkeypatch.setitem(sys.modules, "wandb", whole)
    track("wandb", tmp_path)
    assert library.written[-1][1]["tokens_total"] == whole.written[-2][1]["tokens_total"]
    assert library.written[0][0] > 1


def test_missing_tracker_raises_with_a_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(ResourceError, match=r"wandb, .*pip install '\.\[wandb\]'"):
        find_tracker("wandb", tmp_path)


@pytest.mark.slow
def test_tensorboard_gets_its_files(tmp_path: Path) -> None:
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    track("tensorboard", tmp_path)
    (folder,) = (tmp_path / "tensorboard").iterdir()
    found = EventAccumulator(str(folder), {"tensors": 0}).Reload()  # all, not ten of them
    (losses,) = [found.Tensors("loss")]
    assert [point.step for point in losses] == list(range(1, 21))
