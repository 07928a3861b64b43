"""The training step: an update is a pure function of the log, under both optimizers."""

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from lab.trainer.audited_run import AuditedRun
from lab.trainer.audited_run import make_config as make_audited_config
from lab.trainer.commands import make_train

from psyche_p2p.blobs import read_layout
from psyche_p2p.common.errors import ModelError, PsycheError
from psyche_p2p.common.ids import BatchInterval, Helper, RoundIndex, Tier
from psyche_p2p.config import RunConfig
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import find_neurons
from psyche_p2p.optim.aggregation import allow_for_rounding, list_stripes
from psyche_p2p.training.ipc.messages import ComputeUpdate, Load, Previous, Snapshot
from psyche_p2p.training.ipc.rounds import check_update, open_means
from psyche_p2p.training.quantizing import quantize_update
from psyche_p2p.training.state import open_training_state
from psyche_p2p.training.trainer import Trainer
from psyche_p2p.wire.records import OpenRound
from tests.support.blobs.builders import MODEL
from tests.support.blobs.store import list_blobs
from tests.support.model.gradients import accumulate_text
from tests.support.training.messages import ONE_EARLY_STEP, close_round
from tests.support.training.teams import (
    UnevenlyMasked,
    make_setup,
    read_values,
)
from tests.unit.training.test_distillation import BITS, OPTIMIZERS, UNTAUGHT, config_with

WIDE = {"hidden_size": 8, "intermediate_size": 2 * 4096 + 512}
"""A model of several stripes, in some of which the smallest tier has nothing."""
GATE = "model.layers.0.mlp.gate_proj.weight"


def make_config(name: str, model: dict[str, Any] | None = None, **optimizer: Any) -> RunConfig:
    return config_with(
        distillation=UNTAUGHT,
        model={"init_std": 0.05, **(model or {})},
        optimizer={"name": name, **optimizer},
    )


def open_trainer(folder: Path, config: RunConfig, tier: int = 0, **given: Any) -> Trainer:
    setup = make_setup(folder, config, tier, micro_batch=4, **given)
    return Trainer(open_training_state(setup), lambda _: None)


def make_command(config: RunConfig, index: int, place: int = 0, **fields: Any) -> ComputeUpdate:
    """Build the command for one of a round's batches, which have four samples."""
    start, steps = 16 * index + 4 * place, OPTIMIZERS[config.optimizer.name]
    if fields.get("previous") is not None:
        fields = {"lookahead": ONE_EARLY_STEP} | fields
    return make_train(index, start, start + 4, BITS, local_steps=steps, **fields)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "looks_ahead"), [("muloco", False), ("adamw", False), ("adamw", True)]
)
def test_joiner_makes_the_update_of_a_trainer_that_trained_all_rounds(
    tmp_path: Path, optimizer: str, looks_ahead: bool
) -> None:
    config = make_config(optimizer, weight_decay=0.1)
    veteran, joiner = (open_trainer(tmp_path, config) for _ in range(2))
    for index in range(3):
        command = make_command(config, index)
        trained = veteran.train(command)
        if index < 2 or not looks_ahead:
            veteran.apply(close_round(command, trained))
    previous = Previous(trained.commitment.blob_hash, BITS) if looks_ahead else None
    command = make_command(config, 3, previous=previous)
    joiner.load(Load(veteran.snapshot(Snapshot(3 - looks_ahead, 0)).offer.blob_hash))
    theirs, ours = veteran.train(command), joiner.train(command)
    assert ours.commitment == theirs.commitment
    assert ours.commitment.needs_previous == looks_ahead
    closed = close_round(command, ours)
    assert joiner.apply(closed).roots == veteran.apply(closed).roots


@pytest.mark.slow
def test_round_of_weight_decay_tokens_decays_like_one_step(tmp_path: Path) -> None:
    round_tokens = 4 * make_config("adamw").data.sequence_length
    roots = []
    for tokens in (0, round_tokens, 2 * round_tokens):
        config = make_config("adamw", weight_decay=0.1, weight_decay_tokens=tokens)
        trainer = open_trainer(tmp_path, config)
        command = make_command(config, 0)
        roots.append(trainer.apply(close_round(command, trainer.train(command))).roots)
    by_steps, equal, half = roots
    assert by_steps == equal != half


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tier", "helper", "shards"), [(0, None, 1), (1, None, 3), (0, Helper(50), 1)]
)
def test_look_ahead_of_a_lone_trainer_equals_applying_its_update(
    tmp_path: Path, tier: int, helper: Helper | None, shards: int
) -> None:
    config = make_config("adamw", weight_decay=0.1)
    trainer = open_trainer(tmp_path, config, tier, helper=helper)
    first, second = (make_command(config, index) for index in range(2))
    trainer.apply(close_round(first, trainer.train(first)))
    whole, sharded = (trainer.train(replace(second, shard_count=count)) for count in (1, shards))
    third = make_command(config, 2, previous=Previous(sharded.commitment.blob_hash, BITS))
    ahead, stale = (trainer.train(each) for each in (third, replace(third, lookahead=None)))
    trainer.apply(close_round(second, whole))
    after = trainer.train(third)
    exact, close, far = (read_values(trainer, each)[GATE] for each in (after, ahead, stale))
    assert np.linalg.norm(close - exact) < 0.05 * np.linalg.norm(far - exact)
    assert (ahead.commitment.needs_previous, after.commitment.needs_previous) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_tiers_and_a_helper_learn_with_valid_updates_and_agree(
    tmp_path: Path, optimizer: str
) -> None:
    config = make_config(optimizer, WIDE)
    assert not all(stripe.count_blocks(2) for stripe in list_stripes(config.model))
    trainers = [open_trainer(tmp_path, config, tier) for tier in (0, 1, 2)]
    trainers.append(open_trainer(tmp_path, config, helper=Helper(25)))
    store, losses = trainers[0]._state.store, []
    for index, bits in enumerate((8, 4, 2, 1, 3)):
        commands = [make_command(config, index, place, bits=bits) for place in range(4)]
        updates = [each.train(command) for each, command in zip(trainers, commands, strict=True)]
        views = [read_layout(store.read(each.commitment.blob_hash)) for each in updates]
        seed, steps = updates[0].commitment.blob_hash, commands[0].local_steps
        for view in views:
            opened = OpenRound(RoundIndex(index), seed, BITS, steps, bits, (), (), 0)
            check_update(config, opened, view, samples=4)
        moved_f = np.asarray(read_values(trainers[0], updates[-1])[GATE].any(1))
        drawn = {neuron for part in find_neurons(config, views[-1].header) for neuron in part}
        assert 0.8 * len(drawn) < moved_f[list(drawn)].sum() == moved_f.sum()
        full, half, quarter, helped = (
            each.apply(close_round(commands[0], *updates)).roots for each in trainers
        )
        assert (helped, half, quarter) == (full, full[:2], full[:1])
        losses.append([each.loss for each in updates])
    assert np.less(losses[-1], losses[0]).all()


def test_gradients_weigh_by_predicted_tokens(tmp_path: Path) -> None:
    """The mean of unequal shares of masked samples is the gradient of all samples together."""
    config = make_config("adamw", max_grad_norm=0.0)
    state = open_training_state(make_setup(tmp_path, config, 0, micro_batch=2))
    state = replace(state, samples=UnevenlyMasked(state.samples))
    trainer = Trainer(state, lambda _: None)
    commands = [make_train(0, *ends, BITS, bits=8) for ends in ((0, 1), (1, 3), (3, 7))]
    closed = close_round(commands[0], *map(trainer.train, commands)).closed
    blobs = (state.store.read(blob.blob_hash) for blob in closed.accepted)
    assert [read_layout(blob).header.tokens for blob in blobs] == [32, 32, 59]
    mean_n = np.concatenate([mean for _, mean in open_means(config, state.store, closed, Tier(0))])
    state.model.zero_grad()
    samples = [state.samples.train_samples(command.batch) for command in commands]
    accumulate_text(state.model, torch.from_numpy(np.concatenate(samples)))
    gradients = trainer.gradients.read()
    whole_n = np.concatenate([gradients[name].numpy() for name in sorted(gradients)], axis=None)
    assert np.linalg.norm(mean_n - whole_n) < 0.02 * np.linalg.norm(whole_n)


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_batches_without_a_predicted_token_give_distinct_zero_updates(
    tmp_path: Path, optimizer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_config(optimizer)
    trainer = open_trainer(tmp_path, config)
    samples = trainer._state.samples
    masked_bt = ~samples.train_samples(BatchInterval(0, 4))
    monkeypatch.setattr(type(samples), "train_samples", lambda *_: masked_bt)
    first, second = (trainer.train(make_command(config, 0, place)) for place in (0, 1))
    assert first.commitment.payload_hash != second.commitment.payload_hash
    assert not any(values.any() for values in read_values(trainer, first).values())
    before = trainer._state.masters[GATE].clone()
    trainer.apply(close_round(make_command(config, 0), first, second))
    torch.testing.assert_close(trainer._state.masters[GATE], before, rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["missing", "cut", "flipped"])
def test_failed_apply_leaves_the_state_unchanged(tmp_path: Path, damage: str) -> None:
    """The damage is in the last stripe of the last update."""
    config = make_config("adamw", WIDE)
    trainer, command = open_trainer(tmp_path, config), make_command(config, 0)
    updates = [trainer.train(make_command(config, 0, place)) for place in (0, 1)]
    before = trainer.snapshot(Snapshot(0, 0)).offer
    path = trainer._state.store.folders.blob(updates[-1].commitment.blob_hash)
    data = path.read_bytes()
    path.unlink()
    if damage != "missing":
        path.write_bytes(data[:-1] + (bytes([data[-1] ^ 1]) if damage == "flipped" else b""))
    with pytest.raises(PsycheError):
        trainer.apply(close_round(command, *updates))
    assert trainer.snapshot(Snapshot(0, 0)).offer == before
    assert trainer.train(command).commitment == updates[0].commitment


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_non_finite_gradient_never_reaches_an_update(
    tmp_path: Path, optimizer: str, value: float
) -> None:
    """The loss is finite here."""
    config = make_config(optimizer)
    trainer, command = open_trainer(tmp_path, config), make_command(config, 0)
    expected, store = trainer.train(command).commitment, trainer._state.store
    weight = trainer._state.model.get_parameter(GATE)
    with (
        weight.register_hook(lambda gradient: gradient + value),  # type: ignore[no-untyped-call]
        pytest.raises(ModelError, match=f"the gradient's norm is {value}; lower"),
    ):
        trainer.train(make_command(config, 0, 1))
    assert list_blobs(store) == [expected.blob_hash]
    assert trainer.train(command).commitment == expected


@pytest.mark.parametrize(("bits", "bound", "least"), [(2, 1.0, 0.5), (1, 1e-20, 0.0)])
def test_update_that_rounding_makes_too_long_shrinks(bits: int, bound: float, least: float) -> None:
    """At 2 bits most values are just above half a step. The tiny bound is below any step."""
    shapes, stripes = parameter_shapes(MODEL), list_stripes(MODEL)
    update = {name: torch.full(shape, 0.51) for name, shape in shapes.items()}
    for tensor in update.values():
        tensor.view(-1)[::4] = 1.55
    unbounded = quantize_update(update, stripes, Tier(0), bits, math.inf)
    size = math.sqrt(sum(tensor.square().sum() for tensor in update.values()))
    most = allow_for_rounding(size, bits)
    assert bits == 1 or sum(p.compute_squared_norm() for p in unbounded) > most**2
    parts = quantize_update(update, stripes, Tier(0), bits, bound * size)
    norm = math.sqrt(sum(part.compute_squared_norm() for part in parts))
    assert least * bound * size <= norm <= bound * most


def test_coarse_update_at_the_norm_bound_does_not_shrink() -> None:
    generator = torch.Generator().manual_seed(0)
    shapes = parameter_shapes(MODEL)
    update = {name: torch.randn(shape, generator=generator) for name, shape in shapes.items()}
    size = math.sqrt(sum(tensor.square().sum() for tensor in update.values()))
    bounded = quantize_update(update, list_stripes(MODEL), Tier(0), 1.2, size)
    unbounded = quantize_update(update, list_stripes(MODEL), Tier(0), 1.2, math.inf)
    assert [part.encode() for part in bounded] == [part.encode() for part in unbounded]


@pytest.mark.slow
@pytest.mark.parametrize(("optimizer", "shard_count"), [("adamw", 1), ("muloco", 2)])
def test_host_threads_change_no_bit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, optimizer: str, shard_count: int
) -> None:
    # A replay passes the count on to torch, whose own kernels may then sum in another order.
    monkeypatch.setattr(torch, "set_num_threads", lambda _: None)

    def play(threads: int) -> object:
        monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
        config = make_audited_config(optimizer, 2, model=WIDE)
        run = AuditedRun(tmp_path / str(threads), config, shard_count=shard_count, samples=2)
        run.play(3)
        # The headers state the threads, so only the payloads are equal.
        blobs = (run.states[0].store.read(each.accepted[0].blob_hash) for each in run.closed)
        payloads = [read_layout(blob).header.payload_hash for blob in blobs]
        sums = [each.sums for each in run.closed]
        return payloads, sums, run.trainers[0].roots, run.audit().distance

    assert play(3) == play(1)
