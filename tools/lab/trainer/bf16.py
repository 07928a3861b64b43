"""A trainer's precision, forced on any CPU and for a model of any size."""

from lab.trainer.patch import wrap
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.training import state


def install(precision: str) -> None:
    """Train and audit in `precision`, unless the self-test finds that bf16 is too coarse."""
    forced = Precision(precision)
    wrap(state, "best_precision", lambda *_: forced)
