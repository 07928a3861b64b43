"""`tools/bench distill` tunes every method alike, and judges the peers on other seeds."""

import pytest
from lab.bench.distill.distill import Comparison
from lab.bench.distill.months import SCARCE, Case, draw_rows, draw_test_prompts, is_right
from lab.bench.figures import Result

_TUNING_SEED = 7


@pytest.mark.parametrize(
    ("changes", "missed"),
    [
        ({}, []),
        ({"sft": 85}, ["scarce.gain-over-sft"]),
        ({"continued-sft": 85}, ["scarce.gain-over-sft"]),
        ({"trl": 95}, ["scarce.gap-to-trl"]),
    ],
)
def test_peers_are_compared_with_each_methods_best_learning_rate(
    changes: dict[str, float], missed: list[str]
) -> None:
    scores = {"sft": 80.0, "continued-sft": 80.0, "trl": 92.0, "peers": 90.0} | changes
    tried: dict[str, list[float]] = {method: [] for method in scores}

    def train(_case: Case, method: str, rate: float, seed: int) -> Result:
        if seed == _TUNING_SEED:
            tried[method].append(rate)
            return {"score": 99.0, "sampled": 60.0 if len(tried[method]) == 2 else 50.0}
        assert rate == tried[method][1]
        return {"score": scores[method], "sampled": 0.0}

    figures = list(Comparison(train, _TUNING_SEED).measure(SCARCE))
    assert [figure.name for figure in figures if not figure.is_met] == missed
    assert {len(rates) for rates in tried.values()} == {3}


def test_no_tested_set_of_months_is_trained_on() -> None:
    rows = draw_rows(5000, seed=0)
    trained = {frozenset(row.prompt.split()) for row in rows}
    assert trained.isdisjoint(frozenset(prompt.split()) for prompt in draw_test_prompts())
    assert all(is_right(*row) for row in rows)
    assert not is_right("list: May June July April March =", " May May July April March")
