"""Faults of the simulated GPU, what a trainer asks of it, and bugs that the scenes must catch."""

import gc
import inspect
import math
import re
import sys
import textwrap
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch

from psyche_p2p.annotators.sampler import Decoding, Ids, Noise, Prompt
from psyche_p2p.annotators.targets import TeacherTargets
from psyche_p2p.api import doctor, doctor_gpu
from psyche_p2p.common.errors import DeviceFault, PsycheError, ResourceError
from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.config.load import with_changes
from psyche_p2p.member.effects import MakeTargets
from psyche_p2p.model.nn import loss
from psyche_p2p.model.nn.feed_forward import FeedForward
from psyche_p2p.model.nn.generation import Sampling, generate_tokens
from psyche_p2p.model.nn.precision import Precision, is_bfloat16_fast
from psyche_p2p.model.nn.transformer import recompute_activations
from psyche_p2p.model.spec import memory as estimates
from psyche_p2p.model.spec.lora import BaseForm, BasePrecision
from psyche_p2p.model.spec.memory import Device, estimate_sample_bytes, estimate_table_step_bytes
from psyche_p2p.model.spec.placement import Placement
from psyche_p2p.objectives.gradients import backpropagate
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.muon import muon_step_
from psyche_p2p.runs import infer
from psyche_p2p.training.audits import repetition
from psyche_p2p.training.audits.precision import measure_rounding
from psyche_p2p.training.cancellation import Cancellation
from psyche_p2p.training.devices import health, memory
from psyche_p2p.training.devices.select import find_device_problem
from psyche_p2p.training.dispatcher import respond
from psyche_p2p.training.ipc.messages import (
    Cancelled,
    Evaluate,
    Generate,
    Measure,
    Reexecute,
    Reexecuted,
    Work,
)
from psyche_p2p.training.quantizing import quantize_update
from psyche_p2p.training.rollouts import sample_in_batches
from tests.support.lab.compare import EXAMPLES, GUESSING_LOSS, compare_briefly
from tests.support.training.gpu.scenes import (
    DISTILLATION,
    SCENES,
    Peer,
    Stage,
    built_in,
    close,
    order_training,
    pretrained,
    rewarded,
)
from tests.support.training.offloading import open_offloaded, require_same_work
from tests.support.training.teams import measure_difference

_SAME = 0.1
"""The `measure_difference` of updates in bf16 whose micro-batches differ."""


def _describe_work(peer: Peer, auditor: Peer | None = None) -> Work:
    """Let a peer train the first round, to be audited."""
    command, snapshot = order_training(peer.state.config, 0), (auditor or peer).snapshot()
    update = peer.train(command)
    return Work(command.epoch, close(command, [update]), update, snapshot)


def _spread_over(stage: Stage, action: Callable[[], object], count: int) -> list[int]:
    """Return evenly spaced places among an action's kernels."""
    first = stage.meter.counts["kernels"]
    action()
    return [(stage.meter.counts["kernels"] - first) * i // count for i in range(count)]


def _attempt(action: Callable[[], Any]) -> Any:
    """Return an action's result, or the line of its error, which must have a remedy."""
    try:
        return action()
    except PsycheError as error:
        line, remedy = str(error), error.remedy
    assert remedy, line
    assert "\n" not in line
    return line


def survive_shrinking_memory(stage: Stage) -> None:
    """Another program takes all free memory within each command, and leaves after it."""
    run, meter = built_in("muloco", distillation=DISTILLATION)(stage), stage.meter
    peer, train, capacity = Peer(stage, run), order_training(run[0], 0), meter.capacity_bytes
    work, usual, roots = _describe_work(peer), peer.ask(train), peer.trainer.roots
    other = _describe_work(Peer(stage, run, 1, helper=Helper(50)), peer)
    commands = (train, MakeTargets(train.epoch, train.round, train.batch), Evaluate(2), Measure())
    actions: list[Callable[[], Any]] = [partial(peer.ask, each) for each in commands]
    actions += [partial(peer.ask, Generate(0.0)), *(partial(peer.audit, w) for w in (work, other))]
    for action in actions:
        results = []
        for place in _spread_over(stage, action, 4):
            meter.shrinks_at = meter.counts["kernels"] + place
            results.append(result := _attempt(action))
            meter.capacity_bytes, meter.shrinks_at = capacity, math.inf
            assert getattr(result, "outcome", "pass") == "pass"
            if action is actions[0] and not isinstance(result, str):
                assert measure_difference(peer.trainer, result, usual) < _SAME
        assert re.search("out of memory|not even one sample", str(results[0])), results
        assert measure_difference(peer.trainer, peer.ask(train), usual) < _SAME
    assert peer.trainer.roots == roots


def survive_shortage_in_a_pause(stage: Stage) -> None:
    """A parked replay cannot return, or the model cannot grow back after a slice's replay."""
    run, meter = built_in("muloco")(stage), stage.meter
    peer, train, capacity = Peer(stage, run), order_training(run[0], 0), meter.capacity_bytes
    work, other = _describe_work(peer), _describe_work(Peer(stage, run, 1, tier=1), peer)
    gc.collect()
    for resumed in (False, True):  # after the second local step, which has momentum
        peer.ask(Reexecute(work, 0.0, 2, resumed))
    weights_bytes = meter.held_bytes
    meter.capacity_bytes = 2 * weights_bytes
    with pytest.raises(ResourceError, match=r"^out of memory; close other programs"):
        peer.ask(Reexecute(work, math.inf, 2, is_resumed=True))
    meter.capacity_bytes = capacity
    resize = FeedForward.resize

    def resize_on_a_full_device(ffn: FeedForward, width: int, trained: int) -> None:
        if width > ffn.width:
            meter.capacity_bytes = meter.held_bytes
        resize(ffn, width, trained)

    with patch.object(FeedForward, "resize", resize_on_a_full_device), pytest.raises(ResourceError):
        peer.ask(Reexecute(other, 0.0, 2))
    meter.capacity_bytes = capacity
    assert peer.train(train) == work.update


def cancel_without_a_trace(stage: Stage) -> None:
    """Cancel local steps, and the sampling of rollouts, at each point where they can stop."""
    for run in (built_in("muloco")(stage), rewarded(stage)):
        peer, meter = Peer(stage, run), stage.meter
        train = order_training(run[0], 0)
        usual = peer.train(train)  # the first round also has the precision test
        with patch.object(Cancellation, "is_requested", return_value=False) as is_requested:
            peer.train(train)
        points = is_requested.call_count
        assert points > 2
        roots = peer.trainer.roots
        peer.ask(Evaluate(1))  # which frees the last round's tensors
        gc.collect()
        held_bytes = meter.held_bytes
        for point in sorted({1, 2, points // 2, points - 1}):
            answers = [False] * point + [True]
            with patch.object(Cancellation, "is_requested", side_effect=answers):
                assert respond(peer.ask, train) == Cancelled("ComputeUpdate")
            assert meter.held_bytes == held_bytes, point
        assert peer.state.replica.compute_roots(1)[0] == roots
        assert peer.train(train) == usual


def retry_smaller(stage: Stage) -> None:
    run, meter = built_in("adamw", model={"num_layers": 8})(stage), stage.meter
    peer, train = Peer(stage, run, micro_batch=4), order_training(run[0], 0, samples=4)
    usual, capacity = peer.ask(train), meter.capacity_bytes
    peer.trainer.gradients.micro_batch = 1
    meter.reset_peak()
    with peer.trainer.use_device():
        peer.trainer.gradients.compute(0, peer.state.read_batch(train.batch))
    meter.capacity_bytes, peer.trainer.gradients.micro_batch = meter.peak_bytes - 1, 4
    with peer.trainer.use_device():
        peer.trainer.gradients.compute(0, peer.state.read_batch(train.batch))
    assert [warning.split()[-1] for warning in peer.warnings] == ["2", "1", "checkpointing"]
    meter.capacity_bytes = capacity
    assert measure_difference(peer.trainer, peer.ask(train), usual) < _SAME


def shrink_instead_of_spilling(stage: Stage) -> None:
    """Under WSL2, only the trainer's own cap makes a full card an error."""
    with patch.object(stage.meter, "spills", stage.kind == "cuda"):
        retry_smaller(stage)


def sample_in_less_memory(stage: Stage) -> None:
    """Another program takes memory after the sampler has sized its batch."""
    state, meter = Peer(stage, built_in("adamw")(stage)).state, stage.meter
    decoding = Decoding(Noise(state.run_id, 0, state.config.model.vocab_size, state.device))
    prompts = [Prompt(at, np.arange(1, 4 + at), 3, count=5) for at in range(2)]
    sizes: list[int] = []
    honest = state.sampler.sample

    def count(batch: Sequence[Prompt], decoding: Decoding) -> list[Ids]:
        sizes.append(sum(prompt.count for prompt in batch))
        return honest(batch, decoding)

    def sample() -> list[list[int]]:
        sizes.clear()
        with patch.object(state.sampler, "sample", count):
            rollouts = sample_in_batches(state, prompts, decoding, Precision.FLOAT32)
        return [rollout.tolist() for rollout in rollouts]

    usual = sample()
    assert sizes == [10], "the training micro-batch of 2 plays no part"
    meter.reset_peak()
    sample()
    meter.capacity_bytes = (meter.held_bytes + meter.peak_bytes) // 2
    with patch.object(memory, "available_bytes", lambda _: 10**9):
        assert sample() == usual
    assert sizes[:2] == [10, 5]
    assert sample() == usual
    assert sizes[0] < 10


def publish_no_nan(stage: Stage) -> None:
    """From some kernel on, or in one kernel only, the GPU returns NaN."""
    run, meter = built_in("muloco", 1, distillation=DISTILLATION)(stage), stage.meter
    peer, train = Peer(stage, run), order_training(run[0], 0)
    usual = peer.ask(train)

    def spoil(command: object, place: int, count: int) -> Any:
        first = meter.counts["kernels"] + place
        with patch.object(meter, "spoiled", range(first, first + count)):
            return _attempt(partial(peer.ask, command))

    for command in (train, MakeTargets(train.epoch, train.round, train.batch)):
        for place in _spread_over(stage, partial(peer.ask, command), 4):
            found = spoil(command, place, sys.maxsize)
            assert re.match(rf"{stage.kind} computes wrong results: .*--device cpu", found), found
    places = _spread_over(stage, partial(peer.ask, train), 20)
    for place in (*places, *range(places[-1] + places[1] - 12, places[-1] + places[1])):
        found = spoil(train, place, 1)
        assert isinstance(found, str) or measure_difference(peer.trainer, found, usual) == 0, place
    meter.spoiled = range(sys.maxsize)
    with pytest.raises(ResourceError, match="computes wrong results"):
        Peer(stage, run)


def refuse_wrong_long_matmuls(stage: Stage) -> None:
    """As on an M1 or M2, only sums of 32,767 terms or more are wrong."""
    small = built_in("muloco", 1)(stage)
    large = built_in("muloco", 1, model={"vocab_size": 50_304})(stage)
    train = order_training(large[0], 0)
    usual = Peer(stage, large).train(train)

    def spoil(*names: str) -> AbstractContextManager[object]:
        def is_spoiled(name: str, terms: int) -> bool:
            return name in names and terms >= 32_767

        return patch.object(stage.meter, "spoils_matmul", is_spoiled)

    refusal = rf"{stage.kind} computes wrong results: .*--device cpu"
    with spoil("mm", "bmm"):  # torch 2.13
        assert Peer(stage, small).state.device.type == stage.kind
        with pytest.raises(DeviceFault, match=refusal):
            Peer(stage, large)
        assert re.match(refusal, "{0.detail}; {0.remedy}".format(doctor._examine_work(large[0])))
        assert "computes wrong results" in list(doctor_gpu.examine_gpu())[-1].detail
        # The gradient and the Muon step must each show the fault without the other.
        for skipped in ("accumulate_gradients", "muon_step_"):
            with patch.object(health, skipped), pytest.raises(DeviceFault, match=refusal):
                Peer(stage, large)
    with spoil("bmm"):  # torch 2.14, with which such a GPU must train
        assert Peer(stage, large).train(train) == usual


def refuse_a_full_device(stage: Stage) -> None:
    gc.collect()
    for free_bytes, cause in ((0, "memory of .* is full"), (50 << 20, "tier 0 needs about")):
        stage.meter.capacity_bytes = stage.meter.held_bytes + free_bytes
        with pytest.raises(ResourceError, match=f"{cause}.*; close .*other programs"):
            Peer(stage, built_in("adamw")(stage))


def train_without_bf16(stage: Stage) -> None:
    """CUDA says so, and a Mac is measured."""
    run = built_in("adamw")(stage)
    is_bfloat16_fast.cache_clear()
    try:
        with patch.object(stage.meter, "has_bfloat16", False):
            peer = Peer(stage, run)
            assert peer.trainer.gradients.precision is Precision.FLOAT32
            assert not memory.plan_for(run[0], Tier(0), peer.state.device).is_bfloat16
            warning = find_device_problem("auto", peer.state.device) or ""
            assert ("has no bf16: training in float32" in warning) == (stage.kind == "cuda")
            assert Peer(stage, run, device="cpu").audit(_describe_work(peer)).distance < 0.01
    finally:
        is_bfloat16_fast.cache_clear()


def fall_back_from_compiling(stage: Stage) -> None:
    """There is no Triton here, as on a machine without a C compiler."""
    run = built_in("adamw")(stage)
    peer = Peer(stage, run, compile=None)
    assert peer.trainer.gradients.compiles == (stage.kind == "cuda")
    peer.trainer.warm_up()
    assert Peer(stage, run, device="cpu").audit(_describe_work(peer)).outcome == "pass"
    lines = [re.fullmatch(r"torch.compile failed \(.+\): .*", text) for text in peer.warnings]
    assert [bool(line) for line in lines] == ([True] if stage.kind == "cuda" else []), peer.warnings


def keep_cheap_deterministic_kernels(stage: Stage) -> None:
    """The timings are simulated: first that of the deterministic kernels, then the usual one."""
    run = built_in("muloco")(stage)

    def train(timings_s: list[float]) -> tuple[bool, set[bool], Reexecuted]:
        """Return a new trainer's claim, the kernels of its round, and its own audit of that."""
        peer = Peer(stage, run)
        with patch.object(repetition, "time_fastest", side_effect=timings_s):
            peer.trainer.warm_up()
        modes = set()
        peer.state.model.model.layers[0].register_forward_hook(
            lambda *_: modes.add(torch.are_deterministic_algorithms_enabled())
        )
        with patch.object(peer.trainer.precision_test, "run_if_due"):
            work = _describe_work(peer)
        return peer.trainer.gradients.describe().is_repeatable, modes, peer.audit(work)

    is_claimed, modes, result = train([1.04, 1.0])
    assert (is_claimed, modes, result.is_exact) == (True, {True}, True)
    is_claimed, modes, result = train([1.06, 1.0])
    assert (is_claimed, modes, result.is_unexplained) == (False, {False}, False)

    def lack_a_kernel(*args: Any) -> Any:
        if torch.are_deterministic_algorithms_enabled():
            raise RuntimeError("nll_loss does not have a deterministic implementation")
        return backpropagate(*args)

    with patch("psyche_p2p.objectives.gradients.backpropagate", lack_a_kernel):
        is_claimed, modes, result = train([])
    assert (is_claimed, modes, result.outcome) == (False, {False}, "pass")


def keep_the_bus_idle(stage: Stage) -> None:
    """A local step moves only scalars, and a micro-batch makes only experts wait."""

    def count(peer: Peer, samples: int, steps: int) -> Any:
        command = replace(order_training(peer.state.config, 0, samples=samples), local_steps=steps)
        peer.ask(command)
        before = stage.meter.counts.copy()
        peer.ask(command)
        return stage.meter.counts - before

    peer = Peer(stage, built_in("muloco", 1)(stage), micro_batch=1)
    step = count(peer, 2, 2) - count(peer, 2, 1)
    assert step["to device"] + step["to host"] <= 64, step
    assert step["waits"] <= 5, step
    for model, waits in (({}, 0), ({"num_experts": 4, "experts_per_token": 2}, 1)):
        peer = Peer(stage, built_in("adamw", model=model)(stage), micro_batch=1)
        assert count(peer, 2, 1)["waits"] - count(peer, 1, 1)["waits"] == waits
    peer = Peer(stage, pretrained("llama", "nf4")(stage), micro_batch=1)
    assert count(peer, 2, 1)["waits"] - count(peer, 1, 1)["waits"] <= 1, "transformers' own"


def quantize_as_the_host_does(stage: Stage) -> None:
    """Many stripes take the transfers of one."""
    config, _ = built_in("adamw", model={"hidden_size": 8, "intermediate_size": 9216})(stage)
    stripes, tier = list_stripes(config.model), Tier(1)
    masters = Peer(stage, (config, {}), tier=tier, device="cpu").state.masters
    update = {name: weight.to(stage.kind) for name, weight in masters.items()}
    waits = stage.meter.counts["waits"]
    found, exact = (quantize_update(u, stripes, tier, 4, math.inf) for u in (update, masters))
    assert [part.encode() for part in found] == [part.encode() for part in exact]
    assert stage.meter.counts["waits"] - waits == 4 < len(stripes)


def _measure_peak(stage: Stage, action: Callable[[], object]) -> int:
    gc.collect()
    stage.meter.reset_peak()
    action()
    return stage.meter.peak_bytes


def fit_helpers_between_tiers(stage: Stage) -> None:
    run = built_in("muloco", 1, model={"intermediate_size": 1024, "num_layers": 4})(stage)
    gc.collect()
    others, peaks = stage.meter.held_bytes, []
    for options in ({"tier": 1}, {"helper": Helper(50)}, {}):
        peer = Peer(stage, run, **options)
        compute = partial(peer.trainer.gradients.compute, 0)
        batch = peer.state.read_batch(order_training(run[0], 0).batch)
        peaks.append(_measure_peak(stage, partial(compute, batch)) - others)
        del peer, compute
    half, helper, full = peaks
    assert half < helper
    assert helper < 0.9 * full


def choose_what_fits(stage: Stage) -> None:
    """On ever smaller GPUs, a peer takes less of the model, and completes a round with it."""
    if stage.kind != "cuda":  # a Mac has one memory, and chooses as a CPU does
        return
    run = built_in("muloco", 2, model={"intermediate_size": 4096, "num_layers": 8})(stage)
    config = run[0]
    need = partial(estimates.estimate_bytes, config, Tier(0), 1, Device("cuda", is_bfloat16=True))
    cases = ((None, False), (None, True), (Helper(50), True), (Helper(25), True))
    # The fixed allowance would hold this model several times, so it goes with the batches that it
    # is for.
    with (
        patch.object(estimates, "_CUDA_BYTES", 0),
        patch("psyche_p2p.training.quantizing._GPU_STRIPES", 1),
        patch("psyche_p2p.optim.muon._AT_ONCE", 1 << 16),
    ):
        for helper, offloads in cases:
            gc.collect()
            free_bytes = 1.06 * need(recomputes=True, offloads_momentum=offloads, helper=helper)
            stage.meter.capacity_bytes = stage.meter.held_bytes + round(free_bytes)
            if helper is not None:
                with pytest.raises(ResourceError, match=f"-fraction {helper.percent / 100} inst"):
                    Peer(stage, run)
            peer = Peer(stage, run, chooses_helper=True, micro_batch=0)
            ready = peer.trainer.ready(0.0)
            assert (ready.helper, ready.offloads_momentum) == (helper, offloads), ready.choice
            peer.train(order_training(config, 0, samples=1))
            del peer


def offload_the_momentum(stage: Stage) -> None:
    """The update has the same bits, and the GPU holds two bytes less for each parameter."""
    run = built_in("muloco", 3)(stage)
    peer = Peer(stage, run, micro_batch=4)  # so that the passes set the peak, and not quantizing
    train = order_training(run[0], 0, samples=4)
    updates = []
    peaks = []
    peer.train(train)  # with the precision test
    for offloads in (False, True):
        peer.state.working.offloads_momentum = offloads
        peaks.append(_measure_peak(stage, lambda: updates.append(peer.train(train))))
    assert updates[0] == updates[1]
    parameters = sum(weight.numel() for weight in peer.state.masters.values())
    assert peaks[0] - peaks[1] == pytest.approx(2 * parameters, rel=0.02), (peaks, parameters)


def orthogonalize_tables_in_the_planned_memory(stage: Stage) -> None:
    config, _ = built_in("muloco", model={"vocab_size": 128_256})(stage)
    shape = (config.model.vocab_size, config.model.hidden_size)
    head = {"lm_head.weight": torch.randn(shape).to(stage.kind)}
    for dtype in (torch.float32, torch.bfloat16):
        peak = _measure_peak(stage, partial(muon_step_, head, torch.ones(shape[0]), dtype))
        temporary = peak - stage.meter.held_bytes
        assert temporary <= estimate_table_step_bytes(config) <= 2 * temporary


def attend_in_the_planned_memory(stage: Stage) -> None:
    """In fp32, the attention matrices of grouped heads are most of a long sample's memory."""
    config, options = pretrained("qwen3", "none")(stage)
    config = with_changes(config, {"data.sequence_length": 500})
    peer = Peer(stage, (config, options))
    peer.trainer.gradients.precision = Precision.FLOAT32
    sample = peer.state.read_batch(order_training(config, 0, samples=1).batch)
    for recomputes in (False, True):
        if recomputes:
            recompute_activations(peer.state.model)
        peak = _measure_peak(stage, partial(peer.trainer.gradients.compute, 0, sample))
        temporary = peak - stage.meter.held_bytes
        planned = estimate_sample_bytes(config, Tier(0), Device(stage.kind), recomputes=recomputes)
        assert temporary <= planned <= 1.2 * temporary, (recomputes, temporary, planned)


def audit_in_the_memory_of_training(stage: Stage) -> None:
    for optimizer in ("adamw", "muloco"):
        run = built_in(optimizer)(stage)
        peer = Peer(stage, run)
        train = partial(peer.ask, order_training(run[0], 0))
        usual = _measure_peak(stage, train)
        for options in ({}, {"tier": 1}, {"helper": Helper(50)}):
            work = _describe_work(Peer(stage, run, 1, device="cpu", **options), peer)
            peak = _measure_peak(stage, partial(peer.audit, work, train))
            assert peak <= 1.01 * usual, (peak, usual)  # a paused replay keeps its token ids
        del peer, train


def offload_the_base(stage: Stage) -> None:
    """Both forms do the same work, and the offloaded one holds less."""
    for family, quantization in (("llama", "none"), ("qwen3_moe", "nf4")):
        own = replace(stage, folder=stage.folder / family)
        own.folder.mkdir()
        run = pretrained(family, quantization)(own)
        require_same_work(own, run, stage.kind)
        held = []
        for open_peer in (Peer, open_offloaded):
            gc.collect()
            before = stage.meter.held_bytes
            peer = open_peer(own, run)
            held.append(stage.meter.held_bytes - before)
            del peer
        assert held[1] < held[0], held


def generate_from_a_checkpoint(stage: Stage) -> None:
    pretrained("qwen3")(stage)
    for precision in BasePrecision:
        model = infer.load_checkpoint(
            stage.folder / "model", device="auto", precision=precision
        ).model
        assert model.output_weight.device.type == stage.kind
        assert len(generate_tokens(model, [3, 4, 5], Sampling(top_p=0.9), 3)) == 3
    offloading = Placement(BaseForm(BasePrecision.NF4, recomputes=True, resident_layers=1), 1)
    load = partial(infer.load_checkpoint, stage.folder / "model", device="auto")
    resident = load(precision=BasePrecision.NF4)
    with patch.object(infer, "choose_placement", return_value=offloading):
        offloaded = load(precision=BasePrecision.NF4)
    assert offloaded.offloaded_layers
    first, second = (
        generate_tokens(each.model, [3, 4, 5], Sampling(0), 3) for each in (resident, offloaded)
    )
    assert first == second


def pass_the_doctor(stage: Stage) -> None:
    small = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "vocab_size": 256}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 2}
    with (
        patch.dict(doctor_gpu._BASE, small | heads),
        patch.multiple(doctor_gpu, _LENGTH=32, _SAMPLES=2),
    ):
        found = {finding.subject: finding for finding in doctor_gpu.examine_gpu()}
        assert {"LoRA", "pre-training", "speed", "peak memory"} < found.keys(), found
        assert "repeat bit for bit with deterministic kernels" in found["repetition"].detail
        problems = {subject for subject, finding in found.items() if finding.remedy}
        assert problems <= {"speed", "warning", "compiler"}, found  # none means anything here
        stage.meter.spoiled = range(sys.maxsize)
        *_, last = doctor_gpu.examine_gpu()
    assert "computes wrong results" in last.detail
    assert "--device cpu" in (last.remedy or "")


def refuse_what_a_gpu_refuses(stage: Stage) -> None:
    ones = torch.ones(2, 2, device=stage.kind)
    refused: list[Callable[[], object]] = [ones.numpy, lambda: ones + torch.ones(2, 2)]
    refused += [lambda: ones @ ones.bfloat16(), lambda: ones.new_empty(1 << 33)]
    refused += [lambda: ones.normal_(generator=torch.Generator().manual_seed(99))]
    if stage.kind == "mps":
        refused += [ones.double, lambda: torch.mode(ones)]
    for action in refused:
        with pytest.raises((RuntimeError, TypeError)):
            action()
    with Precision.BFLOAT16.autocast(ones.device):  # the CPU's rules would leave the sum in bf16
        assert ((ones @ ones).dtype, (ones @ ones).exp().dtype) == (torch.bfloat16, torch.float32)


@contextmanager
def _mutate(function: Any, right: str, wrong: str) -> Iterator[None]:
    source, original = textwrap.dedent(inspect.getsource(function)), function.__code__
    assert right in source, f"{function.__name__} has changed: choose another line"
    scope: dict[str, Any] = {}
    exec(source.replace(right, wrong), function.__globals__, scope)
    function.__code__ = scope[function.__name__].__code__
    try:
        yield
    finally:
        function.__code__ = original


def compare_the_examples(stage: Stage) -> None:
    runs = compare_briefly(stage.folder, *map(str, EXAMPLES), "--device", stage.kind)
    assert [name for name, run in runs.items() if not run["tier_losses"][0] < GUESSING_LOSS] == []
    assert runs["demo"]["auditable"] == "no: private state"
    assert runs["shipped"]["auditable"] == "yes"


def _catch_bug(function: Any, right: str, wrong: str, symptom: str, stage: Stage) -> None:
    with _mutate(function, right, wrong), pytest.raises(Exception, match=symptom):
        SCENES["distillation"].play(stage)


BUGS = {
    "bug-numpy-of-targets": (TeacherTargets.to_arrays, ".cpu().numpy()", ".numpy()", "numpy"),
    "bug-numpy-of-gradient": (measure_rounding, "part.cpu()", "part", "numpy"),
    "bug-missing-cast": (loss._run, "hidden_nd.to(dtype)", "hidden_nd", "several dtypes"),
    "bug-typo-for-cuda": (memory.available_bytes, "mem_get_info", "mem_info", "mem_info"),
}
"""A function, its right and its wrong text, and the error that follows on `cuda`."""
FAULTS: dict[str, Callable[[Stage], None]] = {
    "refusals": refuse_what_a_gpu_refuses,
    "shrinking-memory": survive_shrinking_memory,
    "shortage-in-a-pause": survive_shortage_in_a_pause,
    "cancelled": cancel_without_a_trace,
    "retry-smaller": retry_smaller,
    "spilling": shrink_instead_of_spilling,
    "smaller-cache": sample_in_less_memory,
    "nan": publish_no_nan,
    "long-matmuls": refuse_wrong_long_matmuls,
    "full-device": refuse_a_full_device,
    "no-bf16": train_without_bf16,
    "no-compiler": fall_back_from_compiling,
}
USES: dict[str, Callable[[Stage], None]] = {
    "deterministic-kernels": keep_cheap_deterministic_kernels,
    "idle-bus": keep_the_bus_idle,
    "quantizing": quantize_as_the_host_does,
    "helper-memory": fit_helpers_between_tiers,
    "choice": choose_what_fits,
    "momentum": offload_the_momentum,
    "table-memory": orthogonalize_tables_in_the_planned_memory,
    "attention-memory": attend_in_the_planned_memory,
    "audit-memory": audit_in_the_memory_of_training,
    "offloading": offload_the_base,
    "inference": generate_from_a_checkpoint,
    "doctor": pass_the_doctor,
    "compare": compare_the_examples,
}
CHECKS = FAULTS | USES | {name: partial(_catch_bug, *bug) for name, bug in BUGS.items()}
