"""`tools/bench recipe` tunes TRL on one seed, and judges the default plan on others."""

import pytest
from lab.bench.recipe.recipe import Comparison
from lab.bench.recipe.tasks import TRL, Side, Task

_TUNING_SEED = 7


@pytest.mark.parametrize(
    ("part", "tuning", "theirs", "ours", "is_met"),
    [
        ("sorted-2000", {5e-4: 70, 1e-3: 75, 2e-3: 99}, 80, (70, 78, 78), True),
        ("sorted-2000", {5e-4: 70, 1e-3: 75, 2e-3: 99}, 80, (78, 78, 68), False),
        ("json-500", {5e-4: 70, 1e-3: 75, 2e-3: 99}, 80, (74, 74, 74), False),
        ("chats-2000", {5e-4: 3.2, 1e-3: 3.1, 2e-3: 2.0}, 3.0, (3.1, 3.02, 3.02), True),
        ("chats-2000", {5e-4: 3.2, 1e-3: 3.1, 2e-3: 2.0}, 3.0, (3.02, 3.02, 3.12), False),
    ],
)
def test_mean_of_untuned_seeds_is_compared_with_the_best_learning_rate(
    part: str, tuning: dict[float, float], theirs: float, ours: tuple[float, ...], is_met: bool
) -> None:
    def score(_task: Task, side: Side, seed: int) -> float:
        if not isinstance(side, TRL):
            return dict(enumerate(ours, start=_TUNING_SEED + 1))[seed]
        if seed == _TUNING_SEED:
            return tuning[side.learning_rate]
        assert side.learning_rate == 2e-3
        return theirs

    comparison = Comparison(lambda *trial: {"score": score(*trial)}, _TUNING_SEED, seeds=3)
    *_, gap = comparison.measure(part)
    assert gap.value == pytest.approx(abs(sum(ours) / 3 - theirs))
    assert gap.is_met == is_met
