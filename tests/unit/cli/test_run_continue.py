"""`psyche-peer run continue` and `run create --from`, in homes that virtual peers have left."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import ADAMW, ROUND_TOKENS, lasting, tiny_run
from lab.virtual.trainer import Device
from lab.virtual.world import World, open_world

from psyche_p2p.api.run import Run
from psyche_p2p.common import events
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import DataConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.node.run_directory import add_files_beside
from tests.support.cli import shell

run = partial(shell.run, "run", "continue")
pytestmark = pytest.mark.slow


@pytest.fixture
def world() -> Iterator[World]:
    with open_world(0) as opened:
        yield opened


def finish(world: World, *tiers: int, changes: Mapping[str, Any] | None = None) -> list[Machine]:
    machines = [world.add(tier, device="cpu") for tier in tiers]
    machines[0].options = replace(machines[0].options, result_dir=world.folder)
    machines[0].device = Device(tokens_per_s=1000)
    world.start_run(with_changes(tiny_run(*ADAMW, lasting(4)), changes or {}))
    for machine in machines:
        world.until_exit(machine)
    return machines


def test_model_of_a_run_directory_goes_on_with_new_data(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    kept = {"answer_token_id": 10, "answer_weight": 0.25, "shuffle_seed": 7}
    (founder,) = finish(world, 0, changes={f"data.{key}": value for key, value in kept.items()})
    out, text = world.folder / "more", world.folder / "new.txt"
    text.write_text("".join(f"Line {number} of other data.\n" for number in range(500)))
    options = ("--home", founder.options.home, "--out", out, "--data", text, "--more-epochs", 2)
    assert run(world.folder / "model", *options, "--no-start", "--json") == ExitCode.OK
    values, config = json.loads(capsys.readouterr().out), load_run_config(out / "run.toml")
    assert (values["round"], values["tokens"], values["is_owners"]) == (4, 4 * ROUND_TOKENS, True)
    more = values["total_tokens"] - values["tokens"]
    assert more == pytest.approx(2 * text.stat().st_size * (1 - config.data.heldout_fraction), 0.01)
    assert (config.resume.sample, config.data.serve_to_peers) == (0, True)
    assert config.data.model_dump(include=set(kept)) == kept
    founder.options = add_files_beside(founder.options, out / "run.toml")
    founder.start(run_file=out / "run.toml")
    world.until(lambda: founder.seen(events.Trained, round=4, batch_start=0))
    assert not founder.seen(events.Continued), "losses on other data are another curve"
    # The tokens of the earlier data are no part of an epoch of the new.
    with founder.open_home().locked(), patch.object(Run, "submit") as submit:
        Run(out, founder.options.home).amend(epochs=2)
    (make_order,) = submit.call_args.args
    assert make_order(config, None).amendment.total_tokens == values["total_tokens"]


def test_successor_says_how_often_a_part_of_a_large_dataset_repeats(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    (founder,) = finish(world, 0, changes={"data.truncated": True})
    options = ("--home", founder.options.home, "--more-tokens", 10_000, "--no-start")
    with patch.object(DataConfig, "epoch_tokens", 4000):  # the built-in text has no pinned size
        assert run(*options) == ExitCode.OK
    assert "samples are used up to 3 times" in capsys.readouterr().err


def test_decay_shrinks_to_fit_a_smaller_budget(world: World) -> None:
    schedule = {"kind": "warmup_stable_decay", "warmup_tokens": 0, "decay_tokens": 4 * ROUND_TOKENS}
    (founder,) = finish(
        world, 0, changes={f"schedule.{key}": value for key, value in schedule.items()}
    )
    out = world.folder / "shorter"
    options = ("--round", 1, "--yes", "--more-tokens", ROUND_TOKENS, "--out", out, "--no-start")
    assert run("--home", founder.options.home, *options) == ExitCode.OK
    config = load_run_config(out / "run.toml")
    assert config.schedule.decay_tokens == ROUND_TOKENS
    assert config.run.total_tokens <= 2 * ROUND_TOKENS


def test_short_successor_of_a_linear_decay_starts_at_a_tenth_of_the_peak(world: World) -> None:
    schedule = {"kind": "linear", "warmup_tokens": 0, "final_ratio": 0.0, "learning_rate": 0.01}
    (founder,) = finish(
        world, 0, changes={f"schedule.{key}": value for key, value in schedule.items()}
    )
    out = world.folder / "longer"
    options = ("--more-tokens", ROUND_TOKENS // 6, "--out", out, "--no-start")
    assert run("--home", founder.options.home, *options) == ExitCode.OK
    founder.options = add_files_beside(founder.options, out / "run.toml")
    founder.start(run_file=out / "run.toml")
    world.until_exit(founder)
    (closed,) = founder.seen(events.RoundClosed, round=4)
    assert closed.learning_rate == pytest.approx(0.001)


def test_successor_can_let_its_owner_decide(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    (founder,) = finish(world, 0)
    out = world.folder / "mine"
    assert run("--home", founder.options.home, "--out", out, "--owner-decides", "--no-start") == 0
    assert "they wait while that machine is offline" in capsys.readouterr().out
    assert load_run_config(out / "run.toml").committee.owner_decides


def test_what_cannot_go_on_is_refused_with_a_remedy(
    world: World, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    founder, small = finish(world, 0, 1)
    for arguments, code, message in (
        (("--home", small.options.home), ExitCode.MODEL, f"run this command on {founder}"),
        (("--home", tmp_path), ExitCode.CONFIG, "has no run; give the peer's --home"),
        ((tmp_path, "--home", founder.options.home), ExitCode.CONFIG, "run create --from"),
        (("--home", founder.options.home, "--out", tmp_path), ExitCode.STORAGE, "exists already"),
        (("--more-epochs", 1, "--more-tokens", 1), ExitCode.USAGE, "only one of"),
    ):
        assert run(*arguments) == code
        assert message in capsys.readouterr().err
