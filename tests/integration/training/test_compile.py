"""torch.compile up to its graphs, without generating code, and the fallbacks to eager."""

import random
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from lab.gpu.meter import Meter

import psyche_p2p
from psyche_p2p.common.ids import EpochIndex
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.nn import layer_modes, precision
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.nn.transformer import recompute_activations
from psyche_p2p.training.ipc.messages import Apply, ComputeUpdate, Evaluate, Generate, Work
from tests.support.model import chat_model, pretrained_models
from tests.support.training.gpu.scenes import (
    Peer,
    Run,
    Stage,
    built_in,
    close,
    order_training,
    pretrained,
)
from tests.support.training.grpo import create_grpo_run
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


@pytest.mark.ci_cases("nf4-False")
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
        peer.trainer.warm_up()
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


@pytest.fixture
def counts(monkeypatch: pytest.MonkeyPatch) -> Iterator[Counter[str]]:
    """Count new `graphs`, the layers' `calls` in training, and those that run `compiled`."""
    counted = Counter[str]()
    dispatch = layer_modes._dispatch

    def count(name: str, function: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        counted[name] += 1
        return function(*arguments, **named)

    def make_graph(graph: Any, _: object) -> Callable[..., Any]:
        counted["graphs"] += 1
        return lambda *inputs: count("compiled", graph, *inputs)

    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=make_graph))
    monkeypatch.setattr(layer_modes, "_dispatch", partial(count, "calls", dispatch))
    layer_modes._compile.cache_clear()
    yield counted
    layer_modes._compile.cache_clear()
    torch.compiler.reset()


def have_equal_values(first: Peer, second: Peer, command: ComputeUpdate) -> bool:
    """Compare two trainers' updates without their headers, which state their arithmetic."""
    return first.train(command).payload_hash == second.train(command).payload_hash


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch hides it, unless it is an error
def test_replay_uses_the_graphs_also_around_a_round_of_its_own(
    stage: Stage, counts: Counter[str]
) -> None:
    run = built_in("muloco")(stage)
    peer = Peer(stage, run, device="cpu", compile=True)
    peer.trainer.warm_up()
    initial = peer.snapshot()
    command = order_training(run[0], 0)
    update = peer.train(command)
    work = Work(EpochIndex(0), close(command, [update]), update, initial)
    counts.clear()
    assert peer.audit(work, between=partial(peer.train, command)).is_exact
    assert counts["compiled"] == counts["calls"] > counts["graphs"] == 0


def write_model(folder: Path, family: str) -> Path:
    chat_model.write_chat_model(folder)  # for its tokenizer
    pretrained_models.make_pretrained_model(family, vocab_size=320).save_pretrained(folder)
    return folder


def make_chat_run(folder: Path) -> Run:
    """Most samples hold several chats, and some a long one."""
    chance = random.Random(1)
    question = chat_model.turn("user", "Who?")
    replies = (f"{n} " + "The fox. " * int(chance.lognormvariate(1.8, 0.8)) for n in range(300))
    rows = ({"messages": question + chat_model.turn("assistant", reply)} for reply in replies)
    data = chat_model.write_rows(folder / "rows.jsonl", rows)
    model = write_model(folder / "model", "gemma3_text")
    out = folder / "run"
    run = psyche_p2p.create_run(out, model=model, data=data, lora_rank=4, sequence_length=128)
    return run.created.config, {"base": str(model), "data_dir": out / "tokens"}


def make_grpo_run(folder: Path) -> Run:
    """Prompts differ in length, and so do the rounds' samples."""
    prompts = ("Who jumps? " * (1 + n % 5) + str(n) for n in range(60))
    rows = [{"prompt": chat_model.turn("user", prompt)} for prompt in prompts]
    return create_grpo_run(folder, write_model(folder / "model", "qwen3"), rows)


@pytest.mark.nightly
@pytest.mark.parametrize("make_run", [make_chat_run, make_grpo_run])
def test_ten_rounds_make_no_graph_and_stay_compiled(
    stage: Stage, counts: Counter[str], make_run: Callable[[Path], Run]
) -> None:
    run = make_run(stage.folder)
    peer = Peer(stage, run, device="cpu", compile=True, micro_batch=4)
    peer.trainer.warm_up()
    assert counts["graphs"] <= 5, "each delays the start"
    counts.clear()
    with ThreadPoolExecutor(1) as thread:  # as in a trainer's process, not that of the warm-up
        for index, samples in enumerate((8, 8, 5, 6, 5, 3, 5, 5, 4, 5)):
            command = order_training(run[0], index, samples=samples)
            peer.ask(Apply(close(command, [thread.submit(peer.train, command).result()])))
            peer.ask(Evaluate(1))
    assert (counts["graphs"], peer.warnings) == (0, [])
    assert counts["compiled"] >= 0.8 * counts["calls"] > 0, counts


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch hides it, unless it is an error
def test_unforeseen_shape_runs_eagerly_and_other_code_still_compiles(
    stage: Stage, counts: Counter[str]
) -> None:
    run = built_in("adamw")(stage)
    peer = Peer(stage, run, device="cpu", compile=True, micro_batch=1)
    peer.trainer.warm_up()
    counts.clear()
    peer.trainer.gradients.micro_batch = 2
    command = order_training(run[0], 0)
    assert have_equal_values(peer, Peer(stage, run, device="cpu"), command)
    assert (counts["graphs"], peer.warnings) == (0, [])
    torch.compile(lambda x: x + 1)(torch.ones(1))
    assert counts["graphs"] == 1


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
        (_scale_layers(-1), "its gradient has a relative error"),
    ],
)
def test_faulty_compiler_costs_one_line_and_changes_no_update(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, compiler: Any, cause: str
) -> None:
    monkeypatch.setattr(layer_modes, "_compile", compiler)
    run = built_in("adamw")(stage)
    faulty, eager = (Peer(stage, run, device="cpu", compile=on) for on in (True, False))
    faulty.trainer.warm_up()
    assert have_equal_values(faulty, eager, order_training(run[0], 0))
    (warning,) = faulty.warnings
    assert warning.startswith(f"torch.compile failed ({cause}")


@pytest.mark.ci_cases("rounds")
@pytest.mark.filterwarnings("ignore:The .grad attribute")
@pytest.mark.parametrize("spoiled", [0, 1], ids=["one-sample", "rounds"])
def test_each_wrong_graph_is_found_before_the_first_update(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, spoiled: int
) -> None:
    """The warm-up makes a graph for one sample, and then the graph for whole micro-batches."""
    made: list[Any] = []

    def make_graph(graph: Any, _: object) -> Callable[..., Any]:
        sign = -1 if len(made) == spoiled else 1
        made.append(graph)
        return lambda *inputs: [sign * output for output in graph(*inputs)]

    compiled = torch.compile(layer_modes._run, fullgraph=True, backend=make_graph)
    monkeypatch.setattr(layer_modes, "_compile", lambda: compiled)
    run = built_in("adamw")(stage)
    faulty, eager = (
        Peer(stage, run, device="cpu", compile=on, micro_batch=4) for on in (True, False)
    )
    command = order_training(run[0], 0, samples=4)
    try:
        faulty.trainer.warm_up()
        assert have_equal_values(faulty, eager, command)
    finally:
        torch.compiler.reset()
    (warning,) = faulty.warnings
    assert (len(made), "its gradient has a relative error" in warning) == (2, True)
