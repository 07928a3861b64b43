"""`tools/bench speedup`: `adamw` follows peft, the clocks are fair, and bounds can be missed."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner
from lab.bench.figures import Result, remember
from lab.bench.speedup import finetune, methods, preset, pretrain, recipes
from lab.bench.speedup.contest import MODEL, Entry, Recipe
from lab.bench.speedup.speedup import PARTS, bench

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.data.tokens import READ_ONLY
from psyche_p2p.model.spec.schema import count_parameters
from tests.support.model.pretrained_models import store_pretrained_model

PARAMETERS = 262_464


@pytest.fixture
def entry(tmp_path: Path) -> Entry:
    """Three machines on links of 1 MB/s for 6.25 s, in which the fastest trains on 32 samples."""
    (np.arange(20_000) % 97).astype("<u2").tofile(tmp_path / f"speeches-{MODEL.vocab_size}.bin")
    return Entry(Recipe(0.01, 4, local_steps=2), 0, tmp_path, (4, 4, 1), link_mbit=8, seconds=6.25)


@pytest.mark.parametrize("part", PARTS)
def test_every_part_has_the_shared_options(part: str) -> None:
    output = CliRunner().invoke(bench, [part, "--help"]).output
    assert all(word in output for word in ("--check", "--seed", "--quick", "--json", "Example:"))


def test_presets_recipe_pays_for_its_smaller_batch_with_tokens(tmp_path: Path) -> None:
    (np.arange(200_000) % 97).astype("<u2").tofile(tmp_path / "speeches-2048.bin")
    untuned, tuned = (
        preset.make_setting(arm, 0, tmp_path) for arm in (preset.UNTUNED, preset.TUNED)
    )
    assert len(tuned.batches) == len(untuned.batches) == 8
    assert count_parameters(tuned.config.model) >= 500_000
    assert tuned.config.run.total_tokens <= 0.81 * untuned.config.run.total_tokens


@pytest.mark.nightly
def test_three_unequal_peers_on_masked_samples_follow_peft(tmp_path: Path) -> None:
    vocab_size = store_pretrained_model(tmp_path, "llama").config.vocab_size
    places = np.arange(20_000)
    is_masked = (places // 50 % 3 > 0) & (places % 64 > 1)  # samples predict 1 to 50 tokens
    tokens = (places * places // 640 % 23) % vocab_size + READ_ONLY * is_masked
    changes = recipes.AS_DDP | {"schedule.learning_rate": 3e-3}
    setting = recipes.make_lora_setting(tmp_path, tokens, (3, 2, 1), 16, changes)
    losses = recipes.compare_with_peft(setting, tmp_path)
    assert losses["peft"] < losses["before"] - 0.3
    assert abs(losses["peers"] - losses["peft"]) <= recipes.MAX_DISTANCE


@pytest.mark.nightly
def test_our_clock_counts_audits_uploads_and_consensus(entry: Entry) -> None:
    result = methods.train_psyche(entry)
    upload_s = 2 * result["bits"] * PARAMETERS / 8e6
    assert result["seconds"] == pytest.approx(3 * (1.05 * 1.5625 + upload_s + 0.175), abs=0.06)
    assert methods.train_psyche(replace(entry, link_mbit=0))["seconds"] == pytest.approx(
        6.25, abs=0.06
    )


@pytest.mark.nightly
def test_rivals_wait_for_a_ring_all_reduce_and_a_lone_machine_for_nothing(entry: Entry) -> None:
    exchange_s = 4 / 3 * 2 * PARAMETERS / 1e6 + 4 * 0.025
    ddp, diloco = methods.train_ddp(entry), methods.train_diloco(entry)
    alone = methods.train_ddp(replace(entry, recipe=replace(entry.recipe, machines=1)))
    assert ddp["seconds"] == pytest.approx(6 * (0.78125 / 3 + exchange_s), abs=0.06)
    assert diloco["seconds"] == pytest.approx(3 * (1.5625 + exchange_s), abs=0.06)
    assert alone["seconds"] == pytest.approx(6.25, abs=0.06)
    assert max(ddp["loss"], diloco["loss"], alone["loss"]) < 7  # ln 2048 is 7.6


@pytest.mark.parametrize(("loss", "length"), [(5, 1), (4.5, 2), (3.75, 8), (3.25, 32), (5.5, 0.5)])
def test_length_for_a_loss_is_interpolated_in_its_logarithm(loss: float, length: float) -> None:
    assert pretrain.find_length({1: 5.0, 4: 4.0, 16: 3.5}, loss) == pytest.approx(length)


@pytest.mark.parametrize(("worth", "is_met"), [(0.7, True), (0.6, False)])
def test_check_holds_peers_to_their_bound(
    worth: float, is_met: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def train(entry: Entry) -> Result:
        count = len(entry.speeds)
        length = entry.seconds * (1.01 * worth * count if count > 1 else 1)
        return {"loss": 10 - float(np.log(length)), "seconds": entry.seconds}

    for name in pretrain.METHODS:
        monkeypatch.setitem(pretrain.METHODS, name, train)
    result = CliRunner().invoke(bench, ["pretrain", "--quick", "--check"], standalone_mode=False)
    assert result.return_value == (ExitCode.OK if is_met else ExitCode.INVALID)


@pytest.mark.parametrize(
    ("change", "missed"),
    [
        ({}, []),
        ({"wall_s": 106}, ["speedup"]),
        ({"heldout": 3.02}, ["share_of_gain"]),
        ({"other": 3.14}, ["more_forgetting"]),
        ({"roots": 2}, ["distinct_roots"]),
        ({"rounds_of_both": 0}, ["rounds_of_both"]),
    ],
)
def test_finetune_names_the_missed_bound(change: Result, missed: list[str]) -> None:
    peft = {"wall_s": 180.0, "cpu_s": 180, "heldout": 3.0, "other": 3.1}
    peers = peft | {"wall_s": 100, "audits": 4, "roots": 1, "rounds": 9, "rounds_of_both": 7}
    peers |= change
    figures = finetune.compare({"heldout": 3.5, "other": 3.0}, peers, peft, is_full=True)
    assert [figure.name for figure in figures if not figure.is_met] == missed


def test_finished_part_is_not_run_again(tmp_path: Path) -> None:
    assert remember(tmp_path, "part", lambda: {"loss": 1.0}) == {"loss": 1.0}
    assert remember(tmp_path, "part", lambda: {"loss": 2.0}) == {"loss": 1.0}
