"""`tools/bench recipe` tunes TRL on one seed, and judges the default plan on three others."""

import pytest
from lab.bench.figures import Result
from lab.bench.recipe.recipe import Comparison
from lab.bench.recipe.tasks import TRL, Side, Task

_TUNING_SEED = 7


@pytest.mark.parametrize(
    ("part", "tuning", "theirs", "ours", "is_met"),
    [
        ("json-5000", {5e-4: 70, 1e-3: 75, 2e-3: 99}, 80, (70, 78, 78), True),
        ("json-5000", {5e-4: 70, 1e-3: 75, 2e-3: 99}, 80, (78, 78, 68), False),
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

    *_, gap = Comparison(lambda *trial: {"score": score(*trial)}, _TUNING_SEED).measure(part)
    assert gap.value == pytest.approx(abs(sum(ours) / 3 - theirs))
    assert gap.is_met == is_met


@pytest.mark.parametrize("part", ["full-1000", "text-2000"])
@pytest.mark.parametrize(("loss", "is_met"), [(2.99, True), (3.01, False)])
def test_loss_may_not_exceed_that_of_the_previous_plan(
    part: str, loss: float, is_met: bool
) -> None:
    losses = {"default": {"score": loss}, "previous": {"score": 3.0}}
    *_, gap = Comparison(lambda _task, side, _seed: losses[side.name], _TUNING_SEED).measure(part)
    assert gap.is_met == is_met


@pytest.mark.parametrize(
    ("part", "side", "change", "missed"),
    [
        ("json-5000", "default", {"score": 64.9}, ["gap"]),
        ("json-5000", "two-machines", {"score": 64.9}, ["gap"]),
        ("smollm2", "default", {"score": 68.1, "loss": 0.519}, []),
        ("smollm2", "default", {"score": 67.9}, ["gap"]),
        ("smollm2", "default", {"local_steps": 1}, ["local-steps"]),
        ("machines", "unequal-machines", {"loss": 0.521}, ["loss-gap"]),
        ("dpo-greedy", "default", {"score": 90, "greedy": 49}, ["gap"]),
    ],
)
def test_each_side_is_judged_by_itself(
    part: str, side: str, change: Result, missed: list[str]
) -> None:
    def train(_task: Task, trained: Side, _seed: int) -> Result:
        usual = {"score": 70, "loss": 0.5, "greedy": 50, "local_steps": 32}
        return usual | change if trained.name == side else usual

    figures = Comparison(train, _TUNING_SEED).measure(part)
    found = [figure.name for figure in figures if not figure.is_met]
    assert found == [f"{part}.{side}.{name}" for name in missed]
