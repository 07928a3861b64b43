"""Warnings when the held-out loss turns up, or the loss on general text rises."""

import pytest

from psyche_p2p.common.events import Evaluated, RunFound
from psyche_p2p.observe.overfitting import find_warnings
from psyche_p2p.observe.run_history import RunHistory
from psyche_p2p.observe.summary import describe_figures
from tests.support.observe.run_events import ME, round_events


@pytest.mark.parametrize(
    ("heldout", "general", "expected"),
    [
        ([4.0, 3.0, 3.05, 2.9], [2.0, 2.1, 2.15, 1.9], []),
        ([0.5, 0.001, 0.004, 0.002], [None] * 4, []),
        ([4.0, 3.0, 3.2, 3.5], [None] * 4, [(2, "from 3.000 at round 1 to 3.200")]),
        ([4.0, 3.0, 2.0, 1.0], [2.0, 2.1, 2.4, 3.0], [(2, "general text has risen from 2.00")]),
    ],
)
def test_each_warning_is_raised_once_and_stays(
    heldout: list[float], general: list[float | None], expected: list[tuple[int, str]]
) -> None:
    history, raised = RunHistory(), list[tuple[int, str]]()
    for index, (loss, general_loss) in enumerate(zip(heldout, general, strict=True)):
        history.on_event(index, Evaluated(index, 0, loss, index, general_loss), ME)
        raised += [(index, warning) for warning in find_warnings(history, only_new=True)]
    for (index, warning), (expected_index, text) in zip(raised, expected, strict=True):
        assert index == expected_index
        assert text in warning
    assert len(list(find_warnings(history))) == len(expected)


@pytest.mark.parametrize("has_token_weights", [False, True])
def test_weighted_loss_is_labelled_and_not_blamed_on_overfitting(has_token_weights: bool) -> None:
    history = RunHistory()
    run = RunFound("", "rescored", 1000, has_token_weights=has_token_weights)
    for event in (run, Evaluated(0, 0, 3.0), *round_events(0), Evaluated(1, 0, 3.2, 10)):
        history.on_event(0, event, ME)
    (warning,) = find_warnings(history)
    assert ("overfits" in warning) != has_token_weights
    assert ("more confident than its teacher" in warning) == has_token_weights
    labels = [figure.label for figure in describe_figures(history)]
    assert ("weighted training loss" if has_token_weights else "training loss") in labels
