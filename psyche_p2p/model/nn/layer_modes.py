"""Running a model's decoder layers through torch.compile, or checkpointed, for a while.

Each layer is compiled whole, with its checkpoint, so all layers share one graph. A graph break
is an error: the caller then runs eagerly, which is faster than many small graphs.

Only a trainer's warm-up makes graphs. A round cannot wait for the compiler, since a late peer loses
its update and then its membership, so there a shape without a graph runs eagerly.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from psyche_p2p.model.nn.transformer import Transformer

_DYNAMO = {
    # a graph for each kind of layer, with and without packing, for one sample and for several
    "recompile_limit": 32,
    # attention sets and resets a global variable if the `kernels` library is installed
    "skip_fwd_side_effects_in_bwd_under_checkpoint": True,
}


@contextmanager
def run_layers(
    model: Transformer, *, compiles: bool, recomputes: bool = False, is_warm_up: bool = False
) -> Iterator[None]:
    """Compile or checkpoint the layers wherever gradients are enabled; the rest stays eager."""
    compiles = compiles and model.suffix_gate is None  # a graph would hold for one round only
    layers = model.model.layers if compiles or recomputes else ()
    # A layer has a `forward` of its own only if `recompute_activations` has checkpointed it.
    usual = {layer: vars(layer).get("forward") for layer in layers}
    for layer, checkpointed in usual.items():
        layer.forward = partial(_dispatch, layer, compiles, recomputes or checkpointed is not None)
    # The stance is the whole process's, and setting it imports the compiler, which takes seconds.
    reuses_graphs = compiles and not is_warm_up
    try:
        with torch.compiler.set_stance("eager_on_recompile") if reuses_graphs else nullcontext():
            yield
    finally:
        for layer, checkpointed in usual.items():
            del layer.forward
            if checkpointed is not None:
                layer.forward = checkpointed


def _dispatch(
    layer: nn.Module, compiles: bool, recomputes: bool, x_btd: Tensor, *rest: Any, **named: Any
) -> Any:
    if not (compiles and torch.is_grad_enabled()):
        return _run(layer, recomputes and torch.is_grad_enabled(), x_btd, *rest, **named)
    if not x_btd.requires_grad:  # after a frozen embedding; it would need a graph of its own
        x_btd = x_btd.detach().requires_grad_()
    compiled = _compile()
    with torch._dynamo.config.patch(_DYNAMO):
        return compiled(layer, recomputes, x_btd, *rest, **named)


def _run(layer: nn.Module, recomputes: bool, *arguments: Any, **named: Any) -> Any:
    def forward(*arguments: Any) -> Any:
        return type(layer).forward(layer, *arguments, **named)

    if not recomputes:
        return forward(*arguments)
    return checkpoint(forward, *arguments, use_reentrant=False, preserve_rng_state=False)


@cache
def _compile() -> Callable[..., Any]:
    return torch.compile(_run, fullgraph=True)
