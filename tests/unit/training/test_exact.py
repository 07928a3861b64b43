"""Exact replays: what they reproduce, when a difference is unexplained, and false statements."""

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch
from lab.trainer.audited_run import SAMPLES, AuditedRun, Participant, make_config

from psyche_p2p.blobs import read_layout
from psyche_p2p.codec import Quantized
from psyche_p2p.codec.grid import STEPS
from psyche_p2p.common.ids import BatchInterval, BlobHash, Helper
from psyche_p2p.config import RunConfig
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.nn.transformer import recompute_activations
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.training import gradients, step, trainer
from psyche_p2p.training.arithmetic import use_threads
from psyche_p2p.training.audits.past import PastWeights
from psyche_p2p.training.audits.replay import Replay
from psyche_p2p.training.ipc.messages import Reexecute, Reexecuted, Suspended
from psyche_p2p.training.ipc.rounds import read_update
from psyche_p2p.training.quantizing import pack_stripe
from psyche_p2p.wire.messages import Arithmetic

pytestmark = pytest.mark.slow
FP32 = Participant()
BF16 = Participant(Precision.BFLOAT16)
HUGE = 2**32 - 1
_DISTILLATION = {"enabled": True, "start_round": 0, "warmup_rounds": 1, "top_k": 9}
_EXPERTS = {"num_experts": 4, "max_tier": 0}


def play(
    folder: Path, config: RunConfig, machines: Sequence[Participant] = (FP32,), **options: Any
) -> AuditedRun:
    """Play three rounds of trainers that have taken their self-tests."""
    run = AuditedRun(folder, config, machines, **options)
    for each in run.trainers:
        each.warm_up()
    run.play(3)
    return run


def audit(
    run: AuditedRun,
    number: int = 0,
    update: BlobHash | None = None,
    *,
    is_targets: bool = False,
    most: int = SAMPLES,
    **own: Any,
) -> Reexecuted:
    """Audit on a machine like the first trainer's, and suspend after each micro-batch."""
    work = replace(run.describe(number, update), is_targets=is_targets)
    arithmetic = replace(run.trainers[0].gradients.describe(), **own)
    command = Reexecute(work, seconds=0.0, micro_batch=1, max_micro_batch=most)
    while isinstance(result := run.audits.run(command, arithmetic), Suspended):
        command = replace(command, is_resumed=True)
    return result


def verify(run: AuditedRun, number: int = 0, update: BlobHash | None = None) -> Reexecuted:
    """Replay as a verifier in fp32 does."""
    state = run.open_state(FP32, number)
    own = replace(run.trainers[0].gradients.describe(), is_bfloat16=False)
    work = run.describe(number, update)
    return Replay(state, PastWeights(state, work)).check(own, is_thorough=True)


def read_stated(run: AuditedRun, blob: BlobHash | None = None) -> Arithmetic:
    blob = blob or run.describe(0).update.blob_hash
    stated = read_layout(run.states[0].store.read(blob)).header.arithmetic
    assert stated is not None
    return stated


def restate(
    run: AuditedRun, stated: Arithmetic | None, parts: Sequence[Quantized] = ()
) -> BlobHash:
    """Seal the first trainer's last update again, with another arithmetic or other values."""
    state = run.states[0]
    blob = run.describe(0).update.blob_hash
    header = read_layout(state.store.read(blob)).header
    parts = parts or [part for _, part in read_update(state.config, state.store, blob)]
    sealed = run.trainers[0].store_update(
        run.commands[0],
        parts,
        header.tokens,
        0.0,
        header.param_round,
        arithmetic=stated,
        prefix=header.prefix,
    )
    return sealed.blob_hash


def run_out_of_memory_once(call: int) -> Any:
    """Return a patch under which the forward and backward passes of one batch lack memory."""
    calls: list[None] = []

    def accumulate(*args: Any, **kwargs: Any) -> dict[str, float]:
        calls.append(None)
        if len(calls) == call:
            raise torch.OutOfMemoryError
        return accumulate_gradients(*args, **kwargs)

    return patch.object(gradients, "accumulate_gradients", accumulate)


@pytest.mark.parametrize(
    ("name", "options"),
    [("adamw", {"bits": 8}), ("muloco", {"early_steps": 2}), ("muloco", {"shard_count": 2})],
    ids=["looking ahead", "early steps", "shards"],
)
def test_work_of_every_width_is_reproduced(
    tmp_path: Path, name: str, options: dict[str, Any]
) -> None:
    machines = FP32, Participant(tier=1), Participant(helper=Helper(50))
    run = play(tmp_path, make_config(name), machines, **options)
    assert [audit(run, number).is_exact for number in range(len(machines))] == [True] * 3


def test_targets_are_reproduced_and_slightly_false_ones_are_unexplained(tmp_path: Path) -> None:
    config = make_config("muloco", distillation=_DISTILLATION)
    run = play(tmp_path, config, (FP32, Participant(tier=1)))
    assert audit(run, 1).is_exact
    assert audit(run, 1, is_targets=True).is_exact
    teacher = run.states[0].model
    project = teacher.project
    with patch.object(teacher, "project", lambda hidden_nd: 1.02 * project(hidden_nd)):
        run.play()
    result = audit(run, 1, is_targets=True)
    assert (result.outcome, result.is_unexplained) == ("pass", True)


def test_experts_in_bf16_pass_where_another_machine_has_no_verdict(tmp_path: Path) -> None:
    run = play(tmp_path, make_config("muloco", model=_EXPERTS), (BF16,))
    result = audit(run)
    assert (result.outcome, result.is_exact) == ("pass", True)
    assert not audit(run, fingerprint=0, is_bfloat16=False).is_exact


@pytest.mark.parametrize("machine", [FP32, BF16], ids=["fp32", "bf16"])
def test_activation_checkpointing_changes_no_value(tmp_path: Path, machine: Participant) -> None:
    """So the arithmetic need not state it."""
    run = play(tmp_path, make_config("muloco"), (machine,), bits=8)
    recompute_activations(run.states[0].model)
    assert audit(run, update=run.train_again(0)).is_exact


def test_a_coarser_grid_has_no_distance_and_is_still_not_exact(tmp_path: Path) -> None:
    run = play(tmp_path, make_config("muloco"))
    state = run.states[0]
    true: dict[str, Any] = {}

    def keep(*args: Any) -> Any:
        batch, update = step.compute_update(*args)
        true.update({name: tensor.numpy().copy() for name, tensor in update.items()})
        return batch, update

    with patch.object(trainer, "compute_update", keep):
        blob = run.train_again(0)
    parts = []
    for stripe, part in read_update(state.config, state.store, blob):
        codes_b = part.codes_b + np.uint8(1)
        integers_bk = np.round(pack_stripe(true, stripe, state.tier) / STEPS[codes_b][:, None])
        parts.append(Quantized(part.bits, codes_b, integers_bk.astype(np.int8)))
    result = audit(run, update=restate(run, read_stated(run), parts))
    assert (result.distance, result.outcome) == (0, "pass")
    assert (result.is_exact, result.is_unexplained) == (False, True)


def test_another_precision_explains_a_difference_and_only_a_verifier_adopts_it(
    tmp_path: Path,
) -> None:
    run = play(tmp_path, make_config("muloco"), (FP32, BF16))
    result = audit(run, 1)
    assert (result.outcome, result.is_exact) == ("pass", False)
    assert "the precision" in (result.unlike or ())
    assert verify(run, 1).is_exact


def test_a_round_that_ran_out_of_memory_claims_nothing_and_the_next_is_exact(
    tmp_path: Path,
) -> None:
    run = play(tmp_path, make_config("muloco", local_steps=2), micro_batch=4, bits=8)
    with run_out_of_memory_once(call=2):
        run.play()
    assert (read_stated(run).micro_batch, read_stated(run).is_repeatable) == (2, False)
    assert not audit(run).is_unexplained
    run.play()
    assert (read_stated(run).micro_batch, read_stated(run).is_repeatable) == (2, True)
    assert audit(run).is_exact


def test_an_auditor_that_runs_out_of_memory_names_nobody(tmp_path: Path) -> None:
    run = play(tmp_path, make_config("muloco", local_steps=2), (BF16,), micro_batch=4, bits=8)
    with run_out_of_memory_once(call=2):
        result = audit(run)
    assert (result.is_exact, result.is_unexplained) == (False, False)


def test_only_a_trainer_whose_step_has_repeated_claims_exactness(tmp_path: Path) -> None:
    run = AuditedRun(tmp_path, make_config("adamw"))
    run.play()
    assert not read_stated(run).is_repeatable, "it has taken no self-test"
    parameter = next(run.states[0].model.parameters())
    hook = parameter.register_hook(lambda grad: grad + 1e-7 * torch.rand_like(grad))  # type: ignore[no-untyped-call]
    assert not run.trainers[0].warm_up().does_repeat
    assert not read_stated(run, run.train_again(0)).is_repeatable
    hook.remove()
    assert run.trainers[0].warm_up().does_repeat
    assert read_stated(run, run.train_again(0)).is_repeatable


def test_a_cpu_repeats_a_gradient_that_its_threads_would_add_in_any_order(tmp_path: Path) -> None:
    """The backward pass of indexing adds atomically, unless the kernels are deterministic."""
    run = AuditedRun(tmp_path, make_config("adamw", model={"hidden_size": 256}))
    state = run.states[0]
    table = state.model.model.embed_tokens
    with use_threads(2), patch.object(table, "forward", lambda ids_bt: table.weight[ids_bt]):
        accumulator = run.trainers[0].gradients
        found = set()
        for _ in range(8):
            accumulator.compute(0, state.read_batch(BatchInterval(0, SAMPLES)))
            found.add(table.weight.grad.numpy().tobytes())  # type: ignore[union-attr]
    assert len(found) == 1
    assert not torch.are_deterministic_algorithms_enabled(), "the caller's setting is kept"


@pytest.mark.parametrize(
    "lie",
    [
        {"micro_batch": HUGE},
        {"micro_batch": SAMPLES},
        {"micro_batch": 0},
        {"threads": HUGE},
        {"threads": 1},
        {"threads": 0},
        {"graphs": "anything"},
        {"is_bfloat16": True},
    ],
    ids=str,
)
def test_a_false_arithmetic_costs_an_auditor_neither_memory_nor_time(
    tmp_path: Path, lie: dict[str, Any]
) -> None:
    """The auditor has four threads, and time for micro-batches of two samples."""
    run = play(tmp_path, make_config("adamw"), micro_batch=2)
    blob = restate(run, replace(replace(read_stated(run), threads=4), **lie))
    used = set()

    def accumulate(*args: Any, **kwargs: Any) -> dict[str, float]:
        used.add((kwargs["micro_batch"], kwargs["precision"], torch.get_num_threads()))
        return accumulate_gradients(*args, **kwargs)

    with patch.object(gradients, "accumulate_gradients", accumulate), use_threads(4):
        result = audit(run, update=blob, most=2, micro_batch=SAMPLES)
    assert used == {(1, Precision.FLOAT32, 4)}
    assert (result.outcome, result.is_unexplained) == ("pass", False)


def test_a_verifier_takes_over_no_more_than_its_memory_and_twice_its_threads(
    tmp_path: Path,
) -> None:
    run = play(tmp_path, make_config("adamw"), (BF16,), micro_batch=2)
    blob = restate(run, replace(read_stated(run), micro_batch=HUGE, threads=3, is_bfloat16=False))
    assert verify(run, update=blob).unlike == ("the micro-batch size", "the number of threads")


def test_work_without_an_arithmetic_gets_the_tolerance(tmp_path: Path) -> None:
    run = play(tmp_path, make_config("muloco"), (BF16,))
    result = audit(run, update=restate(run, None), is_bfloat16=False)
    assert 0 < result.distance < result.limit < math.inf
    assert (result.outcome, result.is_unexplained) == ("pass", False)
