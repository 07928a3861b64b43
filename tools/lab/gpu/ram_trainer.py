"""A trainer process for measuring RAM, whose simulated GPU has no values, and so takes none.

All that is on the host is real. Only what would depend on the GPU's values is replaced, by the case
that needs the most memory.
"""

from functools import partial
from typing import Any
from unittest.mock import patch

from lab.gpu.plug import plug_in
from lab.trainer.patch import Wrapper, wrap

_CONFIRMED_DISTANCE = 0.3
"""A distance at which an audit replays in both precisions, and then accuses nobody."""


def _report_distance(distance: float, measure: Wrapper, *args: Any) -> float:
    measure(*args)
    return distance


def _make_replica_of_ones(make: Wrapper, *args: Any) -> Any:
    """Give a helper the weights that a full peer reads back from its GPU."""
    replica = make(*args)
    for weight in replica.weights.values():
        weight.fill(1)
    return replica


def main() -> None:
    plug_in("cuda", has_values=False)
    import torch

    from psyche_p2p.codec import Quantized
    from psyche_p2p.training import quantizing, state
    from psyche_p2p.training.__main__ import run_trainer
    from psyche_p2p.training.audits import coroutine, precision, replay

    noise_n = 0.1 * torch.randn(1 << 20)

    def quantize_noise(_: Wrapper, update: dict[str, Any], *args: Any) -> Any:
        """Publish an update of a real one's size, from overlapping views that take no memory."""
        views = {
            name: noise_n.as_strided(tensor.shape, (1, 127)[: tensor.ndim])
            for name, tensor in update.items()
        }
        return quantizing._quantize_on_host(views, *args)

    wrap(quantizing, "_quantize_on_gpu", quantize_noise)
    wrap(precision, "measure_distance", partial(_report_distance, 0.0))
    wrap(replay, "measure_distance", partial(_report_distance, _CONFIRMED_DISTANCE))
    wrap(replay, "measure_projection", partial(_report_distance, 1.0))
    wrap(state, "make_replica", _make_replica_of_ones)
    wrap(state, "require_sound_device", lambda *_: None)
    wrap(state, "choose_momentum_offload", lambda *_, **__: True)
    with (
        patch.object(coroutine.Coroutine, "is_due", new=True),  # pause after every micro-batch
        patch.object(Quantized, "has_values_of", new=lambda *_: False),  # no replay is exact
    ):
        run_trainer()


if __name__ == "__main__":
    main()
