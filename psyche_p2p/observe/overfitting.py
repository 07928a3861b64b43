"""Warnings of overfitting and of forgetting, from a run's loss curves (pure)."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from psyche_p2p.observe.run_history import Point, RunHistory

_HELDOUT_NATS = 0.02
_HELDOUT_SHARE = 0.03
"""The held-out loss counts as risen once it exceeds its minimum both by `_HELDOUT_NATS` nats and by
the fraction `_HELDOUT_SHARE`.
"""
FORGETTING_NATS = 0.2
"""The rise of the loss on general text, in nats, that counts as forgetting: 22% in perplexity."""
_OVERFITTING = "the model overfits, or the learning rate is too high"
# Weighted cross-entropy is minimized by the data's distribution times the weights.
_BIAS = (
    "this stage's weights favour likely tokens, which makes a good student more confident than its "
    "teacher, and raises its unweighted loss; skip the stage, or lower the learning rate"
)


def find_warnings(history: RunHistory, *, only_new: bool = False) -> Iterator[str]:
    """Yield the warnings that hold now; if `only_new`, those that the last evaluation raised."""
    has_losses = history.units.measure == "loss"  # a reward is too noisy
    heldout = history.own_heldout.measurements() if has_losses else []
    is_weighted = history.run is not None and history.run.has_token_weights
    explanation = _BIAS if is_weighted else _OVERFITTING
    checks: tuple[tuple[Callable[[Sequence[Point]], str | None], list[Point]], ...] = (
        (partial(_warn_of_rise, explanation), heldout),
        (_warn_of_forgetting, history.general.measurements()),
    )
    for check, curve in checks:
        warning = check(curve) if len(curve) > 1 else None
        if warning is None:
            continue
        held_before = check(curve[:-1]) is not None
        if not (only_new and held_before):
            yield warning


def _warn_of_rise(explanation: str, curve: Sequence[Point]) -> str | None:
    best = min(curve, key=lambda point: point.loss)
    last = curve[-1]
    if last.loss - best.loss <= max(_HELDOUT_NATS, _HELDOUT_SHARE * best.loss):
        return None
    return (
        f"the held-out loss has risen from {best.loss:.3f} at round {best.round} to "
        f"{last.loss:.3f}: {explanation}"
    )


def _warn_of_forgetting(curve: Sequence[Point]) -> str | None:
    first = curve[0]
    last = curve[-1]
    if last.loss - first.loss <= FORGETTING_NATS:
        return None
    return (
        f"the loss on general text has risen from {first.loss:.2f} to {last.loss:.2f}: the model "
        "is forgetting what it knew; train for fewer steps, or mix general text into the data"
    )
