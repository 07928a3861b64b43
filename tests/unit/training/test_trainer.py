"""The trainer's commands, and its handling of out-of-memory errors and non-finite losses."""

import tracemalloc
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from lab.trainer.commands import make_apply, make_train
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from psyche_p2p.common.errors import ModelError, ResourceError
from psyche_p2p.common.ids import RoundIndex, Tier
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec import param_root
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.training import gradients
from psyche_p2p.training.ipc.messages import Load, Measured, Snapshot, UpdateStored, Warned
from psyche_p2p.training.state import open_training_state
from psyche_p2p.training.trainer import Trainer
from tests.support.blobs.builders import make_stripes
from tests.support.paths import ROOT
from tests.support.training.teams import make_setup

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
    weights = next(iter(trainer._state.masters.values()))
    with ReadingsOf(weights) as readings:
        trainer.train(replace(COMMAND, round=RoundIndex(1)))
    assert readings.sizes == [weights.numel()]
    hashed.assert_not_called()
    trainer.apply(make_apply(0, (first.commitment.blob_hash,), BITS))
    assert hashed.call_count == 2 * len(trainer._state.masters), "weights and momentum have moved"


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

    def scarce(model: object, batch: Any, *, micro_batch: int, **rest: object) -> Any:
        attempts.append(micro_batch)
        if micro_batch > 1:
            raise RuntimeError(message)
        return accumulate_gradients(model, batch, micro_batch=micro_batch, **rest)  # type: ignore[arg-type]

    def plenty(model: object, batch: Any, *, micro_batch: int, **rest: object) -> Any:
        attempts.append(micro_batch)
        return accumulate_gradients(model, batch, micro_batch=micro_batch, **rest)  # type: ignore[arg-type]

    monkeypatch.setattr(gradients, "accumulate_gradients", scarce)
    trained = trainer.train(COMMAND)
    assert isinstance(trained, UpdateStored)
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


@pytest.mark.slow
def test_nan_loss_fails_only_its_round(trainer: Trainer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gradients, "accumulate_gradients", lambda *_, **__: {"loss": float("nan")})
    with pytest.raises(ModelError, match=r"the loss in round 0 is nan; lower"):
        trainer.train(COMMAND)
    monkeypatch.setattr(gradients, "accumulate_gradients", accumulate_gradients)
    again = trainer.train(COMMAND)
    applied = trainer.apply(make_apply(0, (again.commitment.blob_hash,), BITS))
    assert 0 < again.loss < 7
    assert len(applied.roots) == 1


def test_snapshot_is_deterministic_and_loads_back(trainer: Trainer) -> None:
    first, second = (trainer.snapshot(Snapshot(3, 2)) for _ in range(2))
    assert first.offer.blob_hash == second.offer.blob_hash
    loaded = trainer.load(Load(first.offer.blob_hash))
    assert loaded.param_round == 3
    assert trainer.snapshot(Snapshot(3, 2)).offer.blob_hash == first.offer.blob_hash
    assert trainer.snapshot(Snapshot(4, 2)).offer.blob_hash != first.offer.blob_hash


@pytest.mark.slow
def test_snapshot_of_a_smaller_tier_is_that_of_its_peers(tmp_path: Path, trainer: Trainer) -> None:
    full = open_trainer(tmp_path, load_run_config(CONFIG), [], tier=0)
    closed = make_apply(0, (full.train(COMMAND).commitment.blob_hash,), BITS)
    for each in (full, trainer):
        each.apply(closed)
    assert full.snapshot(Snapshot(1, 2)).offer == trainer.snapshot(Snapshot(1, 2)).offer


@pytest.mark.slow
def test_applying_many_updates_does_not_hold_them_all_in_memory(trainer: Trainer) -> None:
    model = trainer._state.config.model
    blob = trainer.store_update(COMMAND, make_stripes(model, tier=2), 1, 1.0, 0).blob_hash

    def measure(peers: int) -> int:
        tracemalloc.start()
        trainer.apply(make_apply(0, (blob,) * peers, BITS))
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return peak

    few, many = measure(3), measure(11)
    assert many - few < count_parameters(model, Tier(2)), "less than one of them as integers"


@pytest.mark.slow
def test_benchmark_changes_no_update_and_no_generator(
    tmp_path: Path, trainer: Trainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    undisturbed = open_trainer(tmp_path, load_run_config(CONFIG), [])
    expected = [
        undisturbed.train(replace(COMMAND, round=RoundIndex(index))).commitment.payload_hash
        for index in (0, 1)
    ]

    def with_dropout(*arguments: Any, **named: Any) -> Any:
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


@pytest.mark.slow
def test_speed_separates_gradients_from_optimizer_steps_and_from_first_costs(
    trainer: Trainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = [0.0]

    def compute(model: Any, batch: Any, **named: Any) -> Any:
        first_s = 4.0 if now_s[0] == 0 else 0.0
        now_s[0] += first_s + 0.5 * len(batch)
        return accumulate_gradients(model, batch, **named)

    def step(*_: object) -> None:
        now_s[0] += 3.0

    def read_ids_to_count(samples_bt: Any) -> Any:
        now_s[0] += 9.0
        return samples_bt

    monkeypatch.setattr("psyche_p2p.training.state.to_ids", read_ids_to_count)
    monkeypatch.setattr(gradients, "accumulate_gradients", compute)
    monkeypatch.setattr("psyche_p2p.optim.working.muon_step_", step)
    for module in ("speed", "trainer", "gradients", "batches"):
        clock = Mock(perf_counter=lambda: now_s[0], monotonic=lambda: now_s[0])
        monkeypatch.setattr(f"psyche_p2p.training.{module}.time", clock)
    assert trainer.measure() == Measured(256.0, 3.0)
    assert trainer.train(replace(COMMAND, local_steps=2)).speed == Measured(256.0, 3.0)
