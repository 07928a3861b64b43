"""MuLoCo's early steps: their arithmetic, when they are discarded, and their audits."""

import math
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from lab.trainer.audited_run import (
    AuditedRun,
    Participant,
    SampleClock,
    make_config,
    replay_in_turns,
)

from psyche_p2p.blobs import read_layout
from psyche_p2p.codec import VectorLayout
from psyche_p2p.common.ids import BlobHash, Helper, RoundIndex
from psyche_p2p.coordinator import learning_rate_from_bits
from psyche_p2p.coordinator.state.rules import MACHINE_TOLERANCE
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.spec import memory
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim import working
from psyche_p2p.optim.optimizer import LocalWork, split_samples
from psyche_p2p.optim.working import WorkingCopy
from psyche_p2p.training.audits.replay import MIN_LIMIT
from psyche_p2p.training.ipc.messages import (
    Apply,
    ComputeUpdate,
    Evaluate,
    Load,
    Paused,
    Previous,
    Progressed,
    Snapshot,
    UpdateStored,
)
from psyche_p2p.training.ipc.rounds import read_update
from psyche_p2p.training.step import find_start
from psyche_p2p.training.trainer import Trainer
from psyche_p2p.wire import BlobHeader
from psyche_p2p.wire.messages import Prefix
from psyche_p2p.wire.records import Lookahead

pytestmark = pytest.mark.slow
FP32 = Participant()
BF16 = Participant(Precision.BFLOAT16)
NORM = "model.norm.weight"
GATE = "model.layers.0.mlp.gate_proj.weight"


def play(folder: Path, *machines: Participant, rounds: int = 2, **options: Any) -> AuditedRun:
    """Play rounds with two early steps of four. The trainers have yet to apply the last two."""
    run = AuditedRun(folder, make_config("muloco"), machines, early_steps=2, **options)
    run.play(rounds)
    return run


def read_header(run: AuditedRun, blob: BlobHash) -> BlobHeader:
    return read_layout(run.states[0].store.read(blob)).header


def train_in_two_parts(
    run: AuditedRun, between: Callable[[Trainer], object], second: ComputeUpdate | None = None
) -> UpdateStored:
    """Train the first trainer's last round again, with something else between its parts."""
    trainer = run.trainers[0]
    assert trainer.compute(run.commands[0]) == Paused()
    between(trainer)
    trainer.apply(Apply(run.closed[-2]))
    return trainer.train(second or run.commands[0])


# Arithmetic


def test_prediction_is_the_damped_outer_step(tmp_path: Path) -> None:
    run = AuditedRun(tmp_path, make_config("muloco", optimizer={"weight_decay": 0.0}))
    run.play(3)
    state = run.states[0]
    own = run.closed[-1].accepted[0].blob_hash
    rate_bits = run.closed[-1].learning_rate_bits
    layout = VectorLayout.of(parameter_shapes(state.config.model))
    published_n = torch.empty(layout.size)
    for stripe, part in read_update(state.config, state.store, own):
        published_n[stripe.parts[0]] = torch.from_numpy(stripe.unpack(part.expand(), UNIVERSAL))
    moves = layout.split(learning_rate_from_bits(rate_bits) * published_n)
    velocity_n = state.replica.to_arrays(UNIVERSAL)["optimizer.momentum_buffer"]
    velocities = layout.split(torch.from_numpy(velocity_n))

    lookahead = Lookahead(momentum_permille=800, trainers=1, samples=8)
    command = replace(run.commands[0], round=RoundIndex(3), lookahead=lookahead)
    for previous, share in ((Previous(own, rate_bits), 1), (None, 0)):
        predicted = find_start(state, replace(command, previous=previous))
        for name, damping in ((GATE, 1), (NORM, (1 - 0.8) / 0.4)):
            step = 0.4 * 1.8 * share * damping * moves[name] + 0.6 * 0.8**2 * velocities[name]
            assert step.any()
            torch.testing.assert_close(predicted[name], state.masters[name] - 0.5 * step)


@pytest.mark.parametrize("is_large", [False, True])
def test_rebase_keeps_half_of_the_early_steps_and_all_of_their_momentum(
    monkeypatch: pytest.MonkeyPatch, is_large: bool
) -> None:
    """The gradients do not depend on the weights here, so each step is as without a rebase."""
    monkeypatch.setattr(working, "is_large_matrix", lambda *_: is_large)
    predicted, true, first, second = torch.randn(4, 8, 16, generator=torch.manual_seed(0))
    weight = torch.empty(8, 16)
    copy = WorkingCopy({GATE: weight}, max_grad_norm=0.0)
    rate = 0.1

    def descend(gradient: torch.Tensor) -> torch.Tensor:
        before = weight.clone()
        copy.descend({GATE: gradient.clone()}, torch.ones(1), rate)
        return (before - weight) / rate

    copy.load({GATE: predicted})
    expected = 0.5 * descend(first) + descend(second)

    copy.load({GATE: predicted})
    descend(first)
    early = copy.pause(rate)
    copy.load({GATE: true})
    copy.rebase(early, rate)
    descend(second)
    torch.testing.assert_close(weight, true - rate * expected, rtol=0, atol=2e-4)
    torch.testing.assert_close(copy.sum_steps(rate)[GATE], expected, rtol=0, atol=2e-3)
    assert early.sums == early.momentum == {}, "their memory is free again"


# Between the two parts


def test_other_commands_between_the_parts_change_nothing(tmp_path: Path) -> None:
    run = play(tmp_path, FP32, FP32)

    def work(trainer: Trainer) -> None:
        trainer.measure()
        trainer.evaluate(Evaluate(2))

    run.events.clear()
    made = train_in_two_parts(run, work)
    assert made.commitment.blob_hash == run.describe(0).update.blob_hash
    assert made.loss == read_header(run, run.describe(0).update.blob_hash).loss
    assert made.previous == run.closed[0].accepted[0].blob_hash
    assert [each.done for each in run.events if isinstance(each, Progressed)] == [2, 4, 6, 8]


def test_speed_counts_both_parts_and_not_the_wait(tmp_path: Path) -> None:
    """The clock advances by a second for each pass over a step's samples, and an hour between."""
    run = play(tmp_path, FP32)
    clock_s = [0.0]

    def advance(seconds: float) -> None:
        clock_s[0] += seconds

    run.states[0].model.get_parameter(GATE).register_hook(lambda _: advance(1))  # type: ignore[no-untyped-call]
    with (
        patch("time.monotonic", lambda: clock_s[0]),
        patch("time.perf_counter", lambda: clock_s[0]),
    ):
        made = train_in_two_parts(run, lambda _: advance(3600))
    assert made.seconds == 4
    assert (made.speed.tokens_per_s, made.speed.step_s) == (made.tokens / 4, 0)


@pytest.mark.parametrize("cause", ["omitted", "replaced", "loaded", "other batch"])
def test_early_steps_are_discarded_if_an_auditor_could_not_repeat_them(
    tmp_path: Path, cause: str
) -> None:
    run = play(tmp_path, FP32, FP32)
    command = run.commands[0]
    another = Previous(run.closed[0].accepted[1].blob_hash, command.learning_rate_bits)
    second = {
        "omitted": replace(command, previous=None),
        "replaced": replace(command, previous=another),
        "loaded": command,
        "other batch": replace(command, batch=run.commands[1].batch),
    }[cause]

    def reload(trainer: Trainer) -> None:
        if cause == "loaded":
            trainer.load(Load(trainer.snapshot(Snapshot(0, 0)).offer.blob_hash))

    made = train_in_two_parts(run, reload, second).commitment
    header = read_header(run, made.blob_hash)
    assert (header.param_round, header.previous, made.needs_previous) == (1, None, False)
    assert made == run.trainers[0].train(replace(second, lookahead=None)).commitment
    run.commands[0] = second
    assert run.audit(0, made.blob_hash).distance < 0.01


def test_round_is_never_finished_before_its_predecessor_is_applied(tmp_path: Path) -> None:
    run = play(tmp_path, FP32)
    assert [run.trainers[0].compute(run.commands[0]) for _ in range(2)] == [Paused(), Paused()]


# Audits


@pytest.mark.ci_cases("8", "24")
@pytest.mark.parametrize("early_steps", [8, 16, 24])
def test_honest_bf16_passes_and_false_early_steps_do_not(tmp_path: Path, early_steps: int) -> None:
    config = make_config("muloco", 32, schedule={"learning_rate": 0.003})
    run = AuditedRun(tmp_path, config, (BF16,), bits=2, samples=32, early_steps=early_steps)
    run.play(3)
    assert read_header(run, run.describe(0).update.blob_hash).param_round == 1
    honest = run.audit()
    assert honest.outcome == "pass"
    assert honest.distance < MIN_LIMIT / 2

    def skip(_working: object, work: LocalWork) -> None:
        for _ in work.pacer.list_early_steps(split_samples(work.samples, work.local_steps)):
            pass

    with patch("psyche_p2p.training.step.take_early_steps", skip):
        skipped = run.train_again(0)
    forgeries = {
        "other samples": run.train_on_other_samples(0, 32),
        "other early samples": run.train_on_other_samples(0, early_steps, first=0),
        "skipped": skipped,
    }
    for name, blob in forgeries.items():
        assert run.audit(0, blob).outcome == "fail", name
    # By default a trainer is convicted only beyond a wider tolerance, and is otherwise reported.
    assert run.audit(0, skipped, tolerance=MACHINE_TOLERANCE).outcome in ("differ", "fail")

    # All steps from the true weights are legal, but not under a header that claims early ones.
    trainer = run.trainers[0]
    trainer.apply(Apply(run.closed[1]))
    late = trainer.train(run.commands[0])
    assert run.audit(0, late.commitment.blob_hash).outcome == "pass"
    published = read_update(config, run.states[0].store, late.commitment.blob_hash)
    parts = [part for _, part in published]
    prefix = Prefix(32, 32, early_steps)
    claim = trainer.store_update(
        run.commands[0], parts, late.tokens, late.loss, param_round=1, prefix=prefix
    )
    assert run.audit(0, claim.blob_hash, tolerance=MACHINE_TOLERANCE).outcome in ("differ", "fail")


@pytest.mark.parametrize("shard_count", [1, 2])
def test_tiers_and_helpers_pass_with_and_without_an_update_of_their_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shard_count: int
) -> None:
    monkeypatch.setattr(memory, "_MIN_SECTION", 0)  # so that weights are rebuilt in sections
    machines = (FP32, Participant(tier=1), Participant(helper=Helper(50)))
    run = play(tmp_path, *machines, shard_count=shard_count)
    for index, looks_ahead in zip(count(2), (True, False, True), strict=False):
        run.play(looks_ahead=looks_ahead)
        for number in range(len(machines)):
            header = read_header(run, run.describe(number).update.blob_hash)
            assert (header.param_round, header.previous is not None) == (index - 1, looks_ahead)
            assert run.audit(number).distance < 0.01
    assert replay_in_turns(run.audits, run.describe(2)).distance < 0.01


@pytest.mark.parametrize("samples", [1, 3])
def test_trainer_with_fewer_samples_than_steps_passes(tmp_path: Path, samples: int) -> None:
    assert play(tmp_path, FP32, samples=samples).audit().distance < 0.01


def test_expert_that_gets_its_first_token_after_the_rebase_passes(tmp_path: Path) -> None:
    config = make_config("muloco", model={"num_experts": 64, "experts_per_token": 1})
    run = AuditedRun(tmp_path, config, samples=4, early_steps=1)
    run.play(2)
    assert run.audit().distance < 0.01


def test_trainer_cannot_misstate_its_early_steps_or_choose_its_prediction(tmp_path: Path) -> None:
    run = play(tmp_path, FP32, FP32, rounds=3)
    command = run.commands[0]
    assert command.previous is not None
    assert run.audit().distance < 0.01
    for early_steps in (1, 3):
        with patch.object(run.trainers[0], "clock", SampleClock(early_steps)):
            assert run.audit(0, run.train_again(0)).distance < 0.01
            with patch("psyche_p2p.training.trainer.describe_prefix", lambda *_: Prefix(8, 4, 2)):
                misstated = run.train_again(0)
        assert run.audit(0, misstated).outcome == "fail", early_steps

    # An update that the log does not have under this trainer's name.
    unpublished = run.train_on_other_samples(0, 1)
    for blob in (unpublished, run.closed[1].accepted[1].blob_hash):
        claim = replace(command, previous=replace(command.previous, blob=blob))
        forged = run.train_again(0, claim)
        assert read_header(run, forged).previous == blob
        assert run.audit(0, forged, tolerance=MACHINE_TOLERANCE).outcome == "fail"


def test_rebase_shortens_an_update_but_the_bound_admits_one_without(tmp_path: Path) -> None:
    """A restarted trainer has no early steps, and must not be clipped for that."""
    run = play(tmp_path, FP32)
    state = run.states[0]

    def measure(blob: BlobHash) -> float:
        parts = read_update(state.config, state.store, blob)
        return math.sqrt(sum(part.compute_squared_norm() for _, part in parts))

    rebased = measure(run.describe(0).update.blob_hash)
    run.trainers[0].apply(Apply(run.closed[0]))
    whole = measure(run.train_again(0))
    assert rebased < whole < state.replica.optimizer.compute_norm_bound(4)
