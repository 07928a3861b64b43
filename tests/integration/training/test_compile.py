"""torch.compile up to its graphs, without generating code, and the fallbacks to eager."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from lab.gpu.meter import Meter

from psyche_p2p.config.load import with_changes
from psyche_p2p.model.nn import layer_modes, precision
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.nn.transformer import recompute_activations
from psyche_p2p.training.ipc.messages import Evaluate, Generate
from tests.support.training.gpu.scenes import Peer, Stage, built_in, order_training, pretrained
from tests.support.training.teams import measure_difference

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # torch's own
WIDTH = 16
"""The rows of a key's projection; no activation is a matrix of its shape in 24 tokens."""


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage("cpu", Meter(0), tmp_path)


@pytest.fixture
def graphs(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    """Replace Inductor's last stage, and collect the forward graphs that it would get."""
    from torch._dynamo.backends.common import aot_autograd
    from torch._functorch.aot_autograd import make_boxed_func
    from torch._functorch.partitioners import min_cut_rematerialization_partition

    def collect(graph: Any, _: object) -> Any:
        found.append(graph)
        return make_boxed_func(graph)

    found: list[Any] = []
    backend = aot_autograd(
        fw_compiler=collect,
        bw_compiler=lambda graph, _: make_boxed_func(graph),
        partition_fn=min_cut_rematerialization_partition,
    )
    compile_with = torch.compile
    monkeypatch.setattr(torch, "compile", lambda *a, **k: compile_with(*a, **k, backend=backend))
    monkeypatch.setattr(precision, "is_bfloat16_fast", lambda _: True)  # no emulation
    layer_modes._compile.cache_clear()
    yield found
    layer_modes._compile.cache_clear()
    torch.compiler.reset()


@pytest.mark.parametrize("recomputes", [False, True])
@pytest.mark.parametrize("base", ["none", "nf4"])
def test_all_layers_are_one_graph_that_keeps_no_weights(
    stage: Stage, graphs: list[Any], base: str, recomputes: bool
) -> None:
    config, options = pretrained("llama", base)(stage)
    run = with_changes(config, {"data.sequence_length": 24}), options
    peers = [Peer(stage, run, device="cpu", compile=on, micro_batch=1) for on in (True, False)]
    for peer in peers:
        peer.trainer.gradients.precision = Precision.BFLOAT16
        if recomputes:
            recompute_activations(peer.state.model)
    compiled, eager = (peer.ask(order_training(run[0], 0)) for peer in peers)
    assert measure_difference(peers[0].trainer, compiled, eager) < 0.1
    peers[0].ask(Evaluate(1))
    peers[0].ask(Generate(0.0))
    assert (peers[0].warnings, len(graphs)) == ([], 1)
    (results,) = graphs[0].graph.output_node().args
    saved = [node.meta["val"] for node in results[1:] if node.op != "placeholder"]
    kept = [tuple(tensor.shape) for tensor in saved if tensor.is_floating_point()]
    assert bool(kept) != recomputes
    assert base != "nf4" or not {(WIDTH, 32), (32, WIDTH)} & {*kept}, "a dequantized weight"


def _scale_layers(factor: float) -> Callable[[], Callable[..., Any]]:
    return lambda: lambda *arguments, **named: layer_modes._run(*arguments, **named) * factor


def _break_backward() -> Callable[..., Any]:
    def run(*arguments: Any) -> Any:
        (out := layer_modes._run(*arguments)).register_hook(lambda _: 1 / 0)
        return out

    return run


@pytest.mark.parametrize(
    ("compiler", "cause"),
    [
        (_break_backward, "division by zero"),
        (_scale_layers(torch.nan), "its loss is nan"),
        (_scale_layers(-1), "its gradient is at distance"),
    ],
)
def test_faulty_compiler_costs_one_line_and_changes_no_update(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, compiler: Any, cause: str
) -> None:
    monkeypatch.setattr(layer_modes, "_compile", compiler)
    run = built_in("adamw")(stage)
    faulty, eager = (Peer(stage, run, device="cpu", compile=on) for on in (True, False))
    faulty.trainer.warm_up()
    assert faulty.train(order_training(run[0], 0)) == eager.train(order_training(run[0], 0))
    (warning,) = faulty.warnings
    assert warning.startswith(f"torch.compile failed ({cause}")
