"""`tools/bench speedup`: its options, its budgets and its time to equal loss."""

from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner
from lab.bench.figures import remember
from lab.bench.speedup import preset
from lab.bench.speedup.contest import find_length
from lab.bench.speedup.speedup import PARTS, bench

from psyche_p2p.model.spec.schema import count_parameters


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


@pytest.mark.parametrize(("loss", "length"), [(5, 1), (4.5, 2), (3.75, 8), (3.25, 32), (5.5, 0.5)])
def test_length_for_a_loss_is_interpolated_in_its_logarithm(loss: float, length: float) -> None:
    assert find_length({1: 5.0, 4: 4.0, 16: 3.5}, loss) == pytest.approx(length)


def test_finished_part_is_not_run_again(tmp_path: Path) -> None:
    assert remember(tmp_path, "part", lambda: {"loss": 1.0}) == {"loss": 1.0}
    assert remember(tmp_path, "part", lambda: {"loss": 2.0}) == {"loss": 1.0}
