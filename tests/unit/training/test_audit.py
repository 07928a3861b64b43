"""Audits of one round by re-execution: honest work passes, and other work or false claims fail."""

import math
import threading
from collections.abc import Sequence
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch
from lab.trainer.audited_run import (
    SAMPLES,
    AuditedRun,
    Participant,
    describe_auditor,
    make_config,
    replay_in_turns,
)

from psyche_p2p import __version__
from psyche_p2p.annotators.targets import make_targets
from psyche_p2p.blobs import read_layout
from psyche_p2p.codec import Quantized
from psyche_p2p.common.errors import LocalError, ResourceError, StorageError
from psyche_p2p.common.ids import BatchInterval, Helper, RoundIndex
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.member.effects import MakeTargets
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.nn.transformer import Transformer, initial_model
from psyche_p2p.model.spec import memory as estimates
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.training import gradients
from psyche_p2p.training.audits import replay, spill
from psyche_p2p.training.audits.distance import measure_distance
from psyche_p2p.training.audits.past import PastWeights
from psyche_p2p.training.audits.replay import MIN_LIMIT, AuditExecutor
from psyche_p2p.training.devices import memory
from psyche_p2p.training.ipc.messages import (
    Apply,
    Evaluate,
    Load,
    Previous,
    Rebuild,
    Reexecute,
    Snapshot,
    Suspended,
    Warned,
)
from psyche_p2p.training.ipc.rounds import make_commitment, read_update
from psyche_p2p.training.quantizing import quantize_update
from psyche_p2p.training.step import find_start
from psyche_p2p.training.targets_io import seal_targets

pytestmark = pytest.mark.slow
each_optimizer = pytest.mark.parametrize("name", ["adamw", "muloco"])
FP32, BF16 = Participant(), Participant(Precision.BFLOAT16)
DISTILLATION = {"enabled": True, "start_round": 0, "warmup_rounds": 1, "top_k": 9}


def read_parts(run: AuditedRun) -> list[Quantized]:
    """Return the first trainer's update of the last round."""
    state, blob = run.states[0], run.describe(0).update.blob_hash
    return [part for _, part in read_update(state.config, state.store, blob)]


def judge_forgery(
    run: AuditedRun,
    parts: Sequence[Quantized] = (),
    *,
    extra_tokens: int = 0,
    extra_rounds: int = 0,
    **claims: Any,
) -> str:
    """Seal the first trainer's last update anew, with other values or claims, and audit it."""
    header = read_layout(run.states[0].store.read(run.describe(0).update.blob_hash)).header
    tokens, rounds = header.tokens + extra_tokens, header.param_round + extra_rounds
    command, parts = replace(run.commands[0], **claims), parts or read_parts(run)
    sealed = run.trainers[0].store_update(command, parts, tokens, 0.0, rounds)
    return run.audit(0, sealed.blob_hash).outcome


def test_later_audits_read_only_the_audited_samples(tmp_path: Path) -> None:
    """The token frequencies are counted once, also where the replay is of another tier."""
    run = AuditedRun(tmp_path, make_config("muloco"), (FP32, Participant(tier=1)))
    run.play()
    run.audit()
    source = run.states[0].samples
    with patch.object(type(source), "train_samples", wraps=source.train_samples) as read:
        assert [run.audit(number).outcome for number in (0, 1)] == ["pass", "pass"]
    assert {call.args[0] for call in read.call_args_list} == {each.batch for each in run.commands}


@pytest.mark.ci_cases("1-adamw", "2-muloco", "4-adamw", "8-muloco")
@each_optimizer
@pytest.mark.parametrize("bits", [1, 2, 4, 8])
def test_honest_work_passes_and_other_samples_fail(tmp_path: Path, name: str, bits: int) -> None:
    machines = Participant(), Participant(Precision.BFLOAT16), Participant(tier=1)
    run = AuditedRun(tmp_path, make_config(name), machines, bits=bits)
    for _ in range(3):
        run.play()
        exact, rounded, narrow = (run.audit(number).distance for number in range(len(machines)))
        assert max(exact, narrow) < 0.01
        assert rounded < MIN_LIMIT / 2
    run.play(7)  # until the model knows the byte frequencies, all English gives similar gradients
    least = 4 if (name, bits) == ("adamw", 1) else 1  # similar gradients have nearly equal signs
    for count in (least, SAMPLES):
        assert run.audit(1, run.train_on_other_samples(1, count)).outcome == "fail", count


def test_slices_and_helpers_train_qk_norm_and_pass_their_audits(tmp_path: Path) -> None:
    machines = FP32, Participant(tier=1), Participant(helper=Helper(50))
    run = AuditedRun(tmp_path, make_config("muloco", model={"architecture": "qwen3"}), machines)
    run.play(2)
    assert [run.audit(number).outcome for number in range(3)] == ["pass"] * 3
    assert run.audit(2, run.train_negated(2)).outcome == "fail"
    for state in run.states:
        assert (state.masters["model.layers.0.self_attn.q_norm.weight"] != 1).any()


@pytest.mark.parametrize("bits", [1, 1.2, 2, 4])
@pytest.mark.parametrize("error", [0.05, 0.3])
def test_distance_is_the_error_before_rounding_whatever_the_bits(bits: float, error: float) -> None:
    model, generator = make_config("adamw").model, torch.Generator().manual_seed(0)
    exact, noisy = {}, {}
    for name, shape in parameter_shapes(model).items():
        exact[name], noise = torch.randn(2, *shape, generator=generator)
        noisy[name] = exact[name] + error * noise
    stripes = list_stripes(model)
    parts = quantize_update(noisy, stripes, UNIVERSAL, bits, math.inf)
    distance = measure_distance(zip(stripes, parts, strict=True), exact, UNIVERSAL)
    assert distance == pytest.approx(error, rel=0.1)


def test_coarse_zeros_on_a_huge_grid_exceed_even_an_invited_trainers_tolerance() -> None:
    """Most honest integers are zero too, so rounding explains more of this forgery than usual."""
    model = make_config("muloco").model
    generator = torch.Generator().manual_seed(0)
    shapes = parameter_shapes(model)
    exact = {name: torch.randn(shape, generator=generator) for name, shape in shapes.items()}
    stripes = list_stripes(model)
    zeros = [
        Quantized(part.bits, np.full_like(part.codes_b, 255), np.zeros_like(part.integers_bk))
        for part in quantize_update(exact, stripes, UNIVERSAL, 1.2, math.inf)
    ]
    assert measure_distance(zip(stripes, zeros, strict=True), exact, UNIVERSAL) > 0.6


@each_optimizer
@pytest.mark.parametrize("bits", [1, 4])
def test_zeros_on_a_huge_grid_and_a_false_token_count_fail(
    tmp_path: Path, name: str, bits: int
) -> None:
    run = AuditedRun(tmp_path, make_config(name), bits=bits)
    run.play(2)
    zeros = [
        Quantized(bits, np.full_like(part.codes_b, 255), np.zeros_like(part.integers_bk))
        for part in read_parts(run)
    ]
    assert judge_forgery(run) == "pass"
    assert judge_forgery(run, zeros) == "fail"
    assert judge_forgery(run, extra_tokens=-1) == "fail"


def test_false_claim_about_the_look_ahead_fails(tmp_path: Path) -> None:
    run = AuditedRun(tmp_path, make_config("adamw"), (Participant(), Participant()))
    run.play(2)
    anothers = Previous(run.closed[0].accepted[1].blob_hash, run.closed[0].learning_rate_bits)
    assert judge_forgery(run, previous=anothers) == "fail"
    assert judge_forgery(run, previous=None) == "fail"
    run.play(looks_ahead=False)
    assert run.audit().distance < 0.01
    assert judge_forgery(run, extra_rounds=1) == "fail"


def test_trainer_that_waits_for_each_round_passes(tmp_path: Path) -> None:
    run = AuditedRun(tmp_path, make_config("adamw", optimizer={"overlap": False}))
    run.play(3)
    assert run.audit().distance < 0.01


def test_auditor_abstains_without_the_tier_the_memory_or_the_rounds(tmp_path: Path) -> None:
    run = AuditedRun(tmp_path, make_config("muloco"))
    run.play(2)
    work, smaller = run.describe(0), AuditExecutor(run.open_state(Participant(tier=1), 9))
    with pytest.raises(ResourceError, match="a larger sub-model than this peer trains"):
        replay_in_turns(smaller, work)
    with patch.object(memory, "available_bytes", lambda _: 0), pytest.raises(ResourceError):
        run.audit()
    with pytest.raises(StorageError, match="cannot be rebuilt"):
        replay_in_turns(run.audits, replace(work, earlier=()))
    assert run.audit().outcome == "pass"


@each_optimizer
@pytest.mark.parametrize("tier", [0, 1])
def test_weights_rebuilt_in_sections_are_exact_although_the_stripes_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, tier: int
) -> None:
    monkeypatch.setattr(estimates, "_MIN_SECTION", 0)
    run = AuditedRun(tmp_path, make_config(name), (FP32, Participant(tier=1), FP32))
    state = run.states[tier]
    assert len(estimates.list_sections(state.config.model, state.tier)) > 3
    for shard_count in (1, 2, 3, 1, 2, 3, 1):
        run._shard_count = shard_count
        run.play()
        rebuilt = PastWeights(run.states[0], run.describe(tier)).read(lambda: None)
        torch.testing.assert_close(rebuilt, find_start(state, run.commands[tier]), rtol=0, atol=0)


def test_replay_counts_its_samples_although_they_fill_no_micro_batch(tmp_path: Path) -> None:
    run = AuditedRun(tmp_path, make_config("muloco"), (FP32, FP32))
    run.play()
    audits = AuditExecutor(replace(run.states[1], micro_batch=64))
    audits.run(Reexecute(run.describe(0), math.inf, micro_batch=64), describe_auditor())
    assert audits.samples == run.commands[0].batch.size


def check_interleaving(run: AuditedRun) -> None:
    """Let the second trainer audit the first, and do all of its own work in every pause."""
    run.play(3)
    state, trainer, command = run.states[1], run.trainers[1], run.commands[1]
    audits, rounds = AuditExecutor(state), state.replica.rounds
    snapshot = trainer.snapshot(Snapshot(rounds, 0)).offer.blob_hash
    pauses: list[Suspended] = []

    def work_alone() -> tuple[object, ...]:
        update = trainer.train(command).commitment
        roots = trainer.apply(Apply(run.closed[rounds])).roots
        losses = trainer.evaluate(Evaluate(samples=1, tiers=(0,))).losses
        return update, roots, losses, trainer.load(Load(snapshot))

    def between(suspended: Suspended) -> None:
        pauses.append(suspended)
        assert work_alone() == alone

    alone, size = work_alone(), command.batch.size
    false = run.train_on_other_samples(0, size)
    for work, outcome in ((run.describe(0), "pass"), (run.describe(0, false), "fail")):
        whole = audits.run(Reexecute(work, math.inf, 1), describe_auditor())
        result = replay_in_turns(audits, work, between=between)
        assert replace(result, seconds=0.0) == replace(whole, seconds=0.0)
        assert result.outcome == outcome
    assert sum(not pause.is_confirming for pause in pauses) >= 2 * size
    assert sum(pause.is_confirming for pause in pauses) >= size


@each_optimizer
def test_suspended_replay_and_the_peers_own_work_do_not_disturb_each_other(
    tmp_path: Path, name: str
) -> None:
    check_interleaving(AuditedRun(tmp_path, make_config(name, 2), (FP32, BF16), samples=4))


@pytest.mark.parametrize(
    ("producer", "auditor"),
    [
        (Participant(tier=1), FP32),
        (Participant(helper=Helper(50)), FP32),
        (Participant(helper=Helper(50)), Participant(helper=Helper(50))),
        (Participant(helper=Helper(25)), Participant(helper=Helper(50))),
    ],
    ids=["slice", "helper", "equal-helpers", "unequal-helpers"],
)
def test_narrower_work_is_replayed_on_the_own_model_and_waits_in_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, producer: Participant, auditor: Participant
) -> None:
    monkeypatch.delattr(replay, "open_beside")
    monkeypatch.setattr(estimates, "_SMALL_TENSOR", 0)
    monkeypatch.setattr(spill, "has_spare_ram", lambda size_bytes: not size_bytes)
    run = AuditedRun(tmp_path, make_config("muloco", 2), (auditor, producer), samples=4)
    run.play(2)
    state = run.states[0]
    audits = AuditExecutor(state)
    files = []

    def train_meanwhile(_: Suspended | None = None) -> None:
        files.append(len(state.store.incomplete()))
        own = run.trainers[0].train(run.commands[0]).commitment.blob_hash
        assert own == run.describe(0).update.blob_hash

    assert replay_in_turns(audits, run.describe(1), between=train_meanwhile).distance < 0.01
    train_meanwhile()
    assert min(files[:-1]) > files[-1] == 0
    false = run.describe(1, run.train_on_other_samples(1, 4))
    assert replay_in_turns(audits, false).outcome == "fail"
    audits.run(Reexecute(false, 0.0, 1), describe_auditor())
    audits.abandon()
    train_meanwhile()
    assert files[-1] == 0
    with patch.object(state.store, "max_bytes", 1), pytest.raises(StorageError, match="max-disk"):
        replay_in_turns(audits, false)
    train_meanwhile()


def test_replay_without_room_to_wait_runs_to_its_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(replay, "open_beside")
    monkeypatch.setattr(spill, "has_spare_ram", lambda size_bytes: not size_bytes)
    run = AuditedRun(tmp_path, make_config("muloco", 2), (FP32, FP32), samples=4)
    run.play(2)
    state = run.states[0]
    monkeypatch.setattr(state.store, "can_map", lambda _: False)
    result = AuditExecutor(state).run(Reexecute(run.describe(1), 0.0, 1), describe_auditor())
    assert not isinstance(result, Suspended)
    assert result.outcome == "pass"


@each_optimizer
def test_replay_of_rebuilt_weights_applies_no_round_and_finds_the_same(
    tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = AuditedRun(tmp_path, make_config(name), (BF16, FP32), samples=4)
    run.play(3)
    unprepared = run.audit()
    run.audits.rebuild(Rebuild(run.describe(1), math.inf))  # of an audit that is displaced
    slices = 1
    while not run.audits.rebuild(Rebuild(run.describe(0), 0.0)).is_done:
        slices += 1
    assert slices > 1
    monkeypatch.delattr("psyche_p2p.training.audits.past.apply_round")
    assert run.audit().distance == unprepared.distance > 0


@each_optimizer
def test_abandoned_replay_leaves_nothing_behind(tmp_path: Path, name: str) -> None:
    run = AuditedRun(tmp_path, make_config(name), (FP32, FP32))
    run.play()
    audits, command = AuditExecutor(run.states[1]), Reexecute(run.describe(0), 0.0, 1)
    resumed, earlier = replace(command, is_resumed=True), set(threading.enumerate())
    for turn in (command, resumed, resumed):  # into the second local step
        assert isinstance(audits.run(turn, describe_auditor()), Suspended)
    (abandoned,) = set(threading.enumerate()) - earlier
    assert replay_in_turns(audits, run.describe(1)).distance < 0.01
    abandoned.join(timeout=60)
    assert not abandoned.is_alive()
    with pytest.raises(LocalError, match="is suspended"):
        audits.run(resumed, describe_auditor())
    own = run.trainers[1].train(run.commands[1]).commitment.blob_hash
    assert own == run.describe(1).update.blob_hash


@pytest.mark.parametrize("teacher", [FP32, BF16], ids=["fp32", "bf16"])
def test_honest_targets_pass_before_and_after_training(
    tmp_path: Path, teacher: Participant
) -> None:
    config = make_config("adamw", distillation=DISTILLATION)
    run = AuditedRun(tmp_path, config, (teacher, Participant(tier=1)))
    for rounds in (2, 16):
        run.play(rounds)
        for ours in Precision:
            assert run.audit(1, is_targets=True, precision=ours).distance < MIN_LIMIT / 4


def test_targets_of_another_model_batch_or_round_fail(tmp_path: Path) -> None:
    config = make_config("muloco", distillation=DISTILLATION)
    run = AuditedRun(tmp_path, config, (FP32, Participant(tier=1)))
    run.play(16)
    state, command = run.states[0], run.commands[1]
    state.model.load_weights(state.masters)

    def judge(model: Transformer, shift: int = 0, lag: int = 0) -> str:
        batch = BatchInterval(command.batch.start + shift, command.batch.end + shift)
        tokens_bt = torch.from_numpy(state.samples.train_samples(batch))
        targets = make_targets(model, tokens_bt, config.distillation)
        request = MakeTargets(command.epoch, command.round, command.batch)
        state.store.add(sealed := seal_targets(state, request, command.round - lag, targets))
        trained = run.trainers[1].train(run.teach(command, make_commitment(sealed)))
        assert run.audit(1, trained.commitment.blob_hash).outcome == "pass", (
            "not the student's fault"
        )
        return run.audit(1, trained.commitment.blob_hash, is_targets=True).outcome

    assert judge(state.model) == "pass"
    assert judge(initial_model(config.model, 1)) == "fail"
    assert judge(state.model, shift=1) == "fail"
    assert judge(state.model, lag=1) == "fail"


def list_warnings(run: AuditedRun) -> list[str]:
    return [event.text for event in run.events if isinstance(event, Warned)]


def test_trainer_changes_to_fp32_where_bf16_is_noise(tmp_path: Path) -> None:
    config = make_config("muloco", 1, model={"init_std": 1.0, "num_layers": 8})
    run = AuditedRun(tmp_path, config, (BF16,))
    run.play(2)
    (warning,) = list_warnings(run)
    assert "training in float32 from now on" in warning
    assert run.trainers[0].ready(0.0).precision == "float32"
    assert run.audit().outcome == "pass"


def test_trainer_stays_in_bf16_until_a_later_self_test_fails(tmp_path: Path) -> None:
    run = AuditedRun(tmp_path, make_config("adamw", model={"num_layers": 8}), (BF16,))
    run.play()
    for master in run.states[0].masters.values():
        master.mul_(50 if master.ndim > 1 else 1)
    for index, precision in (
        (LONGEST.long_rounds - 1, "bfloat16"),
        (LONGEST.long_rounds, "float32"),
    ):
        assert not list_warnings(run)
        run.trainers[0].train(replace(run.commands[0], round=RoundIndex(index)))
        assert run.trainers[0].ready(0.0).precision == precision


def test_trainer_with_memory_only_for_bf16_survives_its_self_test(tmp_path: Path) -> None:
    def accumulate(*args: Any, precision: Precision, **kwargs: Any) -> Any:
        if precision is Precision.FLOAT32:
            raise torch.OutOfMemoryError
        return accumulate_gradients(*args, precision=precision, **kwargs)

    run = AuditedRun(tmp_path, make_config("adamw"), (BF16,))
    with patch.object(gradients, "accumulate_gradients", accumulate):
        run.play()
    assert run.audit().outcome == "pass"


def test_a_trainer_states_the_versions_that_a_report_shows(tmp_path: Path) -> None:
    stated = AuditedRun(tmp_path, make_config("adamw")).trainers[0].ready(0.0).environment
    kernels = torch.backends.cpu.get_cpu_capability()
    versions = __version__, version("torch"), version("transformers")
    assert all(part in stated for part in (kernels, *versions))
