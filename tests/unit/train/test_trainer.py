"""The trainer's commands, and its handling of out-of-memory errors and non-finite losses."""

from __future__ import annotations

import tracemalloc
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from lab.attacks.catalogue import Attack
from lab.attacks.poisoning import POISONING_ATTACKS
from lab.trainer.commands import make_apply, make_train
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from psyche_p2p.blobs import read_layout, read_update
from psyche_p2p.codec import BLOCK, signs, stripes
from psyche_p2p.config import OptimizerConfig, RunConfig, load_run_config
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.errors import ModelError, ResourceError
from psyche_p2p.hashing import hash_bytes
from psyche_p2p.identity import Identity
from psyche_p2p.ids import RoundIndex, Tier
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.gradients import accumulate_gradients
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec import param_root
from psyche_p2p.train import gradients
from psyche_p2p.train.ipc.messages import Load, Measured, Snapshot, Trained, Warned
from psyche_p2p.train.state import open_training_state
from psyche_p2p.train.trainer import Trainer
from psyche_p2p.wire.records import Delegation
from tests.support.codec.builders import make_signs
from tests.support.paths import ROOT
from tests.support.train.teams import make_setup
from tests.unit.train.test_distillation import config_with

CONFIG = ROOT / "configs" / "nano.toml"
BITS = learning_rate_to_bits(2e-3)
COMMAND = make_train(0, 0, 4, BITS)


@pytest.fixture
def events() -> list[object]:
    return []


@pytest.fixture
def trainer(tmp_path: Path, events: list[object]) -> Trainer:
    return open_trainer(tmp_path, load_run_config(CONFIG), events)


def open_trainer(folder: Path, config: RunConfig, events: list[object], tier: int = 2) -> Trainer:
    setup = make_setup(folder, config, tier, micro_batch=4)
    return Trainer(open_training_state(setup), events.append)


class ReadingsOf(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A dispatch mode that records how many elements of a tensor's storage each operator reads."""

    def __init__(self, tensor: Tensor) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._place = tensor.untyped_storage().data_ptr()
        self.sizes: list[int] = []

    def __torch_dispatch__(self, function: Any, _: Any, given: Any = (), named: Any = None) -> Any:
        for leaf in () if function.is_view else tree_leaves((given, named)):
            if isinstance(leaf, Tensor) and leaf.untyped_storage().data_ptr() == self._place:
                self.sizes.append(leaf.numel())
        return function(*given, **(named or {}))


@pytest.mark.slow
def test_batch_reads_the_master_weights_once_and_hashes_none(
    trainer: Trainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For a large model, every further pass takes seconds in which the GPU is idle."""
    hashed = Mock(wraps=hash_bytes)
    monkeypatch.setattr(param_root, "hash_bytes", hashed)
    first = trainer.train(COMMAND)
    masters = trainer._state.optimizer.masters.values()
    with ReadingsOf(next(iter(masters))) as readings:
        trainer.train(replace(COMMAND, round=RoundIndex(1)))
    assert readings.sizes == [sum(master.numel() for master in masters)]
    hashed.assert_not_called()
    trainer.apply(make_apply(0, (first.commitment.blob_hash,), BITS))
    assert hashed.call_count == len(masters), "they are hashed when they have moved"


@pytest.mark.parametrize(
    ("held", "fitting", "refused", "cause"),
    [(0, "universal", "sliced", "not sliced to"), (1, "sliced", "universal", "slice it twice")],
)
def test_load_strategy_must_fit_the_checkpoint(
    tmp_path: Path, held: Tier, fitting: Any, refused: Any, cause: str
) -> None:
    config, folder = load_run_config(CONFIG), tmp_path / "checkpoint"
    write_checkpoint(folder, config.model, initial_state(config.model, 0, held), held)
    setup = make_setup(tmp_path, config, 1, checkpoint=folder)
    assert open_training_state(replace(setup, load_strategy=fitting)).model.held_tier == 1
    with pytest.raises(ModelError, match=cause):
        open_training_state(replace(setup, load_strategy=refused))


def test_small_model_disables_tf32(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With TF32, honest work would fail an audit on another GPU."""
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", True)  # torch's default
    torch.set_float32_matmul_precision("high")  # the default in NVIDIA's containers
    open_trainer(tmp_path, load_run_config(CONFIG), [])
    assert torch.get_float32_matmul_precision() == "highest"
    assert not torch.backends.cudnn.allow_tf32


@pytest.mark.slow
@pytest.mark.parametrize(
    "message",
    [
        "DefaultCPUAllocator: can't allocate memory: you tried ...",
        "MPS backend out of memory (MPS allocated: ...",
        "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
    ],
)
def test_out_of_memory_halves_the_micro_batch(
    trainer: Trainer, events: list[object], monkeypatch: pytest.MonkeyPatch, message: str
) -> None:
    attempts = []

    def scarce(model: object, part_bt: torch.Tensor, *, micro_batch: int, **rest: object) -> float:
        attempts.append(micro_batch)
        if micro_batch > 1:
            raise RuntimeError(message)
        return accumulate_gradients(model, part_bt, micro_batch=micro_batch, **rest)  # type: ignore[arg-type]

    def plenty(model: object, part_bt: torch.Tensor, *, micro_batch: int, **rest: object) -> float:
        attempts.append(micro_batch)
        return accumulate_gradients(model, part_bt, micro_batch=micro_batch, **rest)  # type: ignore[arg-type]

    monkeypatch.setattr(gradients, "accumulate_gradients", scarce)
    trained = trainer.train(COMMAND)
    assert isinstance(trained, Trained)
    assert attempts == [4, 2, 1]
    warnings = [event.text for event in events if isinstance(event, Warned)]
    assert warnings == [f"out of memory; micro-batch size reduced to {size}" for size in (2, 1)]
    attempts.clear()
    monkeypatch.setattr(gradients, "accumulate_gradients", plenty)
    for later in (1, 99, 100):
        trainer.train(replace(COMMAND, round=RoundIndex(later)))
    assert attempts == [1, 4, 4], "the original size is retried after a while"


def test_not_even_one_sample_fits(trainer: Trainer, monkeypatch: pytest.MonkeyPatch) -> None:
    def exhausted(*_arguments: object, **_options: object) -> float:
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(gradients, "accumulate_gradients", exhausted)
    with pytest.raises(ResourceError, match="not even one sample fits"):
        trainer.train(COMMAND)


def test_other_errors_are_not_treated_as_out_of_memory(
    trainer: Trainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_arguments: object, **_options: object) -> float:
        raise RuntimeError("a bug")

    monkeypatch.setattr(gradients, "accumulate_gradients", broken)
    with pytest.raises(RuntimeError, match="a bug"):
        trainer.train(COMMAND)


def test_nan_loss_never_reaches_the_momentum(
    trainer: Trainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gradients, "accumulate_gradients", lambda *_, **__: float("nan"))
    with pytest.raises(ModelError, match=r"the loss in round 0 is nan; lower"):
        trainer.train(COMMAND)
    monkeypatch.setattr(gradients, "accumulate_gradients", accumulate_gradients)
    again = trainer.train(COMMAND)
    applied = trainer.apply(make_apply(0, (again.commitment.blob_hash,), BITS))
    assert 0 < again.loss < 7
    assert len(applied.roots) == 1


@pytest.mark.slow
def test_stretch_multiplies_the_local_steps(tmp_path: Path) -> None:
    """Every peer applies the round with that multiplier, whether or not it trained in it."""
    payloads, roots = set(), set()
    for stretch, local_steps in ((4, 1), (2, 2), (1, 4)):
        optimizer = OptimizerConfig(local_steps=local_steps)
        config = load_run_config(CONFIG).model_copy(update={"optimizer": optimizer})
        trainer = open_trainer(tmp_path / str(stretch), config, [])
        trained = trainer.train(replace(COMMAND, stretch=stretch))
        roots.add(
            trainer.apply(make_apply(0, (trained.commitment.blob_hash,), BITS, stretch)).roots
        )
        payloads.add(trained.commitment.payload_hash)
    assert len(payloads) == len(roots) == 1
    assert trainer.apply(make_apply(1, (trained.commitment.blob_hash,), BITS, 2)).roots not in roots


def test_snapshot_is_deterministic_and_loads_back(trainer: Trainer) -> None:
    first, second = (trainer.snapshot(Snapshot(3, 2)) for _ in range(2))
    assert first.offer.blob_hash == second.offer.blob_hash
    loaded = trainer.load(Load(first.offer.blob_hash))
    assert loaded.param_round == 3
    assert trainer.snapshot(Snapshot(3, 2)).offer.blob_hash == first.offer.blob_hash
    assert trainer.snapshot(Snapshot(4, 2)).offer.blob_hash != first.offer.blob_hash


@pytest.mark.slow
def test_snapshot_of_a_smaller_tier_makes_no_copy(tmp_path: Path) -> None:
    trainer = open_trainer(tmp_path, load_run_config(CONFIG), [], tier=0)
    with ReadingsOf(next(iter(trainer._state.optimizer.masters.values()))) as readings:
        small, whole = (trainer.snapshot(Snapshot(0, tier)) for tier in (2, 0))
    assert small.offer.size_bytes < whole.offer.size_bytes
    assert not readings.sizes


@pytest.mark.slow
def test_applying_many_updates_does_not_hold_them_all_in_memory(
    trainer: Trainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stripes, "_STRIP", 4 * BLOCK)
    monkeypatch.setattr(signs, "_SEGMENT", 4 * BLOCK)
    size = sum(master.numel() for master in trainer._state.optimizer.masters.values())
    update = make_signs(size, np.random.default_rng(0))
    blob = trainer._state.store.add(trainer.seal(COMMAND, update, 1, 1.0))

    def measure(peers: int) -> int:
        tracemalloc.start()
        trainer.apply(make_apply(0, (blob,) * peers, BITS))
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return peak

    few, many = measure(3), measure(11)
    assert many - few < 8 * (update.positions.nbytes + update.down.nbytes) / 2


@pytest.mark.slow
def test_peer_reported_by_a_majority_is_excluded_by_all(tmp_path: Path) -> None:
    # the drift test starts from secret directions, with a fifth of which it needs more rounds
    entropy = Random(0)
    config = config_with(distillation={"enabled": False})
    peers = [Identity.from_seed(bytes([seed]) * 32).peer_id for seed in range(3)]
    setups = [make_setup(tmp_path, config, 0, peer=peer) for peer in peers]
    states = [open_training_state(setup, entropy=entropy) for setup in setups]
    trainers, store = [Trainer(state, lambda _: None) for state in states], states[0].store
    for index in range(8):
        starts = range(12 * index, 12 * index + 12, 4)
        commands = [make_train(index, start, start + 4, BITS) for start in starts]
        blobs = [
            trainer.train(command).commitment.blob_hash
            for trainer, command in zip(trainers, commands, strict=True)
        ]
        *honest, own = (read_update(read_layout(store.read(blob))) for blob in blobs)
        poisoned = POISONING_ATTACKS[Attack.COVERED_SQUARES](
            own.signs, [update.signs for update in honest], own.layout
        )
        blobs[-1] = store.add(trainers[-1].seal(commands[-1], poisoned, 1, 1.0))
        applied = [trainer.apply(make_apply(index, blobs, BITS)) for trainer in trainers]
    assert {update.header.distrusted for update in honest} == {(peers[-1],)}
    assert {(result.roots, result.uncounted) for result in applied} == {(applied[0].roots, (2,))}
    assert trainers[0].apply(make_apply(8, blobs, BITS, fault_bound=2)).uncounted == ()
    with_unproven = make_apply(9, blobs, BITS, unproven=(peers[0],))
    assert trainers[0].apply(with_unproven).uncounted == (0,)
    new_key = Identity.generate().peer_id
    delegate = Trainer(open_training_state(make_setup(tmp_path, config, 0, peer=new_key)), print)
    blobs[-1] = store.add(delegate.seal(commands[-1], poisoned, 1, 1.0))
    assert trainers[0].apply(make_apply(10, blobs, BITS)).uncounted == ()
    as_delegate = make_apply(11, blobs, BITS, delegations=(Delegation(new_key, peers[-1]),))
    assert trainers[0].apply(as_delegate).uncounted == (2,), "reports follow the member"


@pytest.mark.slow
def test_benchmark_changes_no_update_and_no_generator(
    tmp_path: Path, trainer: Trainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    undisturbed = open_trainer(tmp_path, load_run_config(CONFIG), [])
    expected = [
        undisturbed.train(replace(COMMAND, round=RoundIndex(index))).commitment.payload_hash
        for index in (0, 1)
    ]

    def with_dropout(*arguments: Any, **named: Any) -> float:
        torch.rand(1)
        return accumulate_gradients(*arguments, **named)

    monkeypatch.setattr(gradients, "accumulate_gradients", with_dropout)
    for index in (0, 1):
        generator = torch.get_rng_state()
        trainer.measure()
        assert torch.equal(torch.get_rng_state(), generator)
        assert (
            trainer.train(replace(COMMAND, round=RoundIndex(index))).commitment.payload_hash
            == expected[index]
        )


def test_speed_separates_gradients_from_optimizer_steps(
    trainer: Trainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = [0.0]

    def compute(model: Any, tokens_bt: Tensor, **named: Any) -> float:
        now_s[0] += 0.5 * len(tokens_bt)
        return accumulate_gradients(model, tokens_bt, **named)

    def step(*_: object) -> None:
        now_s[0] += 3.0

    monkeypatch.setattr(gradients, "accumulate_gradients", compute)
    for module in ("train.speed", "optim.optimizer"):
        monkeypatch.setattr(f"psyche_p2p.{module}.muon_step_", step)
    for module in ("speed", "trainer"):
        clock = Mock(perf_counter=lambda: now_s[0], monotonic=lambda: now_s[0])
        monkeypatch.setattr(f"psyche_p2p.train.{module}.time", clock)
    assert trainer.measure() == Measured(256.0, 3.0)
    assert trainer.train(replace(COMMAND, stretch=2)).speed == Measured(256.0, 3.0)
