"""The recipe for a budget far below the dataset's size, and for a successor's budget and data."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from lab.virtual.machine import Machine
from lab.virtual.world import World, open_world

from psyche_p2p.common import events
from psyche_p2p.config import RunConfig
from psyche_p2p.data.prepare import preparation
from psyche_p2p.data.tokens import read_dataset_info
from psyche_p2p.node.run_directory import add_files_beside
from psyche_p2p.runs.creation import create, datasets, sample_length
from psyche_p2p.runs.creation.request import Choices, Dataset, Request
from psyche_p2p.runs.progress import Progress
from psyche_p2p.runs.resume import Continuation, continue_run, find_predecessor
from psyche_p2p.wire.messages import Amendment
from tests.integration.cli.test_run_defaults import LONG, LONG_REPLY, LONGEST, SHORT, Plan
from tests.support.model.chat_model import make_pairs, write_chat_model, write_rows
from tests.unit.runs.test_plan import MEASURED


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_chat_model(tmp_path_factory.mktemp("model"))


@pytest.fixture(autouse=True)
def _known_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(create, "measure_model", lambda *_: MEASURED)


@pytest.fixture
def world() -> Iterator[World]:
    with open_world(0) as opened:
        yield opened


@pytest.mark.parametrize("budget", ["--tokens 10000", "--minutes 20"])
def test_small_budget_shortens_the_samples_of_a_dataset_with_ample_tokens(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch, budget: str
) -> None:
    monkeypatch.setattr(sample_length, "AMPLE_STEPS", 20)
    assert Plan(tmp_path, model, [SHORT] * 1200, budget).length <= 64


def test_minutes_shorten_the_samples_of_a_large_dataset_and_their_measured_time(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(datasets, "LARGE_BYTES", 0)
    source = Dataset(str(write_rows(tmp_path / "rows.jsonl", [SHORT] * 400)))
    made = create.make_run(
        Request(
            out=tmp_path / "run", source=source, pretrained=str(model), choices=Choices(minutes=20)
        )
    )
    length = made.config.data.sequence_length
    assert length <= 64
    assert made.summary.measured.sample_s == pytest.approx(MEASURED.sample_s * length / LONGEST)


def test_large_dataset_loses_at_most_one_in_a_hundred_of_the_rows_that_are_read(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(datasets, "LARGE_BYTES", 0)
    monkeypatch.setattr(preparation, "_BATCH_BYTES", 1)  # a batch is one chat
    early = Plan(tmp_path, model, [LONG] + [SHORT] * 300 + [LONG] * 50, "--tokens 1500")
    assert early.length <= 64
    # Now the long rows are reached only if the first one is truncated, and so counts for less.
    read = read_dataset_info(tmp_path / "run" / "tokens").documents
    rows = [LONG] + [SHORT] * (read - 3) + [LONG] * 50
    assert not Plan(tmp_path / "late", model, rows, "--tokens 1500").lost_rows


def start(machine: Machine, run: Path) -> None:
    machine.options = add_files_beside(replace(machine.options, data_dir=None), run / "run.toml")
    machine.device.tokens_per_s = 10_000
    machine.start(run_file=run / "run.toml", result_dir=run)


class Finished:
    """A fine-tuning that a virtual peer has trained to its end."""

    def __init__(self, world: World, model: Path, rows: list[Any], options: str) -> None:
        self.config = Plan(world.folder, model, rows, options).config
        self.founder = world.add()
        start(self.founder, world.folder / "run")
        world.until_exit(self.founder)
        self.earlier = find_predecessor(None, self.founder.options.home)
        self.messages: list[str] = []

    def continue_with(self, **wishes: Any) -> RunConfig:
        wish = Continuation(**wishes)
        return continue_run(self.earlier, wish, Progress(self.messages.append)).config


@pytest.mark.nightly
def test_successor_keeps_longer_pairs_and_trains_on_them(world: World, model: Path) -> None:
    pairs = list(make_pairs(60, "a", "b", "c"))
    run = Finished(world, model, pairs, "--epochs 1")
    pairs[-1]["rejected"] = LONG_REPLY
    out = world.folder / "next"
    config = run.continue_with(data=str(write_rows(world.folder / "new.jsonl", pairs)), out=out)
    assert not read_dataset_info(out / "tokens").skipped
    assert config.data.sequence_length > run.config.data.sequence_length
    assert any("held-out rows are drawn again" in message for message in run.messages)
    start(run.founder, out)
    world.until_exit(run.founder)
    assert run.founder.seen(events.Trained, round=config.resume.round, batch_start=0)


@pytest.mark.nightly
def test_successor_is_planned_again_only_for_new_data_or_a_new_budget(
    world: World, model: Path
) -> None:
    sizes = f"--sequence-length {LONGEST} --batch-size 32 --set rounds.max_batch_growth=4"
    run = Finished(world, model, [SHORT] * 400, f"{sizes} --tokens {10 * 32 * LONGEST}")
    old = run.config

    new = run.continue_with(data=str(write_rows(world.folder / "new.jsonl", [SHORT] * 200)))
    tokens = new.run.total_tokens - new.resume.tokens
    assert tokens / new.round_tokens == pytest.approx(3 * 200 / 8, rel=0.3)
    assert (new.schedule.decay_tokens, new.rounds.max_batch_growth) == (tokens // 5, 1)
    assert "the batch size changes from 32 to 4" in run.messages
    assert not any("warning" in message for message in run.messages)

    short = run.continue_with(tokens=10_000)
    assert (short.schedule.decay_tokens, short.rounds.max_batch_growth) == (2000, 1)
    assert run.messages[-1].endswith(f"--more-tokens {40 * old.round_tokens}")
    advised = run.continue_with(tokens=int(run.messages[-1].split()[-1]))
    assert advised.run.total_tokens - advised.resume.tokens == 40 * advised.round_tokens

    again = run.continue_with()
    assert (again.schedule, again.rounds) == (old.schedule, old.rounds)

    # With this amendment the run has budget left, like one that has stalled.
    amendment = Amendment(total_tokens=2 * old.run.total_tokens)
    run.earlier = replace(run.earlier, state=replace(run.earlier.state, amendments=(amendment,)))
    rest = run.continue_with()
    assert (rest.run.total_tokens, rest.rounds) == (amendment.total_tokens, old.rounds)
    assert rest.schedule.decay_tokens == 2 * old.schedule.decay_tokens
