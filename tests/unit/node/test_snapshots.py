"""Snapshots: verification of untrusted blobs, retention, and the size of the store."""

import math
import shutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from psyche_p2p.blobs import BlobStore, Origin, SealedBlob, seal_dense
from psyche_p2p.blobs.store import ALWAYS
from psyche_p2p.common.ids import (
    BlobHash,
    EpochIndex,
    ParamRoot,
    RoundIndex,
    RunId,
    SchemaHash,
    Tier,
)
from psyche_p2p.config import load_run_config, run_id
from psyche_p2p.coordinator.rewinds import MAX_REWIND_POINTS
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.model.spec.param_root import ParamTree
from psyche_p2p.model.spec.schema import (
    model_schema,
    parameter_shapes,
    schema_hash,
)
from psyche_p2p.net.download.parameters import ParameterOffers
from psyche_p2p.node.jobs.snapshots import (
    Snapshots,
    find_parameters_fault,
)
from psyche_p2p.node.storage.capacity import (
    choose_store_bytes,
    estimate_round_bytes,
    estimate_update_bytes,
    limit_to_disk,
)
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.optimizer import Step
from psyche_p2p.optim.replica import STEP_COUNT, Replica
from psyche_p2p.wire import BlobKind
from psyche_p2p.wire.requests import ParameterOffer
from tests.support.blobs.builders import make_large, make_tiny_update
from tests.support.blobs.store import list_pinning_rounds
from tests.support.paths import ROOT

CONFIG = load_run_config(ROOT / "configs" / "nano.toml")
TIER, ROUND = Tier(CONFIG.model.max_tier), RoundIndex(7)


def make_replica() -> Replica:
    """Build the state after a step."""
    replica = Replica(CONFIG.optimizer, CONFIG.model, TIER, sequence_length=1)
    generator = np.random.default_rng(0)
    stripes = list_stripes(CONFIG.model)
    replica.step(
        ((s, generator.random(s.layouts[TIER].size, np.float32)) for s in stripes), Step(1)
    )
    return replica


REPLICA = make_replica()
STATE = REPLICA.to_arrays(TIER)
ROOTS = REPLICA.compute_roots()[0] + CONFIG.model.max_tier * (ParamRoot(bytes(32)),)
MOMENTUM = "optimizer.momentum_buffer"
ORIGIN = Origin(run_id(CONFIG), EpochIndex(0), ROUND, TIER, schema_hash(model_schema(CONFIG.model)))
Arrays = dict[str, NDArray[np.generic]]


@dataclass(frozen=True)
class Parameters:
    """The contents of a snapshot, which a test can tamper with."""

    arrays: Arrays = field(
        default_factory=lambda: {name: tensor.copy() for name, tensor in STATE.items()}
    )
    kind: BlobKind = BlobKind.PARAMETERS
    origin: Origin = ORIGIN

    def seal(self) -> SealedBlob:
        return seal_dense(self.kind, self.origin, self.arrays)


def fault_of(sealed: SealedBlob, folder: Path, round_index: RoundIndex = ROUND) -> str | None:
    store = BlobStore.open(folder, 1 << 30)
    offer = ParameterOffer(TIER, round_index, store.add(sealed), sealed.manifest.size_bytes)
    return find_parameters_fault(store, CONFIG, offer, {ROUND: ROOTS})


def test_snapshot_with_the_agreed_root_is_accepted(tmp_path: Path) -> None:
    assert fault_of(Parameters().seal(), tmp_path) is None


def test_snapshot_of_a_round_without_a_root_is_refused(tmp_path: Path) -> None:
    fault = fault_of(Parameters().seal(), tmp_path, RoundIndex(8))
    assert fault == "the log names no parameters of round 8"


def _first(arrays: Mapping[str, object]) -> str:
    return min(arrays)


def _changed(arrays: Arrays) -> Arrays:
    return {**arrays, _first(arrays): arrays[_first(arrays)] + np.float32(1)}


def _reshaped(arrays: Arrays) -> Arrays:
    return {**arrays, _first(arrays): arrays[_first(arrays)].reshape(-1)}


def _cut(arrays: Arrays) -> Arrays:
    return {name: array[:1] for name, array in arrays.items()}


def _in_bytes(arrays: Arrays) -> Arrays:
    return {name: array.reshape(-1).view(np.uint8) for name, array in arrays.items()}


def _with_one_more(arrays: Arrays) -> Arrays:
    return {**arrays, "more": np.zeros(3, np.float32)}


def _with_one_less(arrays: Arrays) -> Arrays:
    return {name: array for name, array in arrays.items() if name != _first(arrays)}


def _flip_a_bit(name: str) -> Callable[[Arrays], Arrays]:
    def flip(arrays: Arrays) -> Arrays:
        arrays[name].view(np.uint32)[-1] ^= 2
        return arrays

    return flip


def _as_if_initial(arrays: Arrays) -> Arrays:
    return arrays | {name: np.zeros_like(arrays[name]) for name in (MOMENTUM, STEP_COUNT)}


def _not_a_number(arrays: Arrays) -> Arrays:
    return {**arrays, _first(arrays): arrays[_first(arrays)] * np.float32("nan")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tamper", "fault"),
    [
        (_changed, "the log says"),
        (_flip_a_bit(MOMENTUM), "the log says"),
        (_flip_a_bit(STEP_COUNT), "the log says"),
        (_as_if_initial, "the log says"),
        (_reshaped, "tensors:"),
        (_cut, "tensors:"),
        (_in_bytes, "tensors:"),
        (_with_one_more, "tensors:"),
        (_with_one_less, "tensors:"),
        (_not_a_number, "not finite"),
    ],
)
def test_other_tensors_are_a_fault_and_never_an_exception(
    tamper: Callable[[Arrays], Arrays], fault: str, tmp_path: Path
) -> None:
    made = Parameters()
    actual = fault_of(replace(made, arrays=tamper(made.arrays)).seal(), tmp_path)
    assert actual is not None
    assert fault in actual


@pytest.mark.slow
@pytest.mark.parametrize(
    ("made", "fault"),
    [
        (Parameters(origin=replace(ORIGIN, round=RoundIndex(5))), "round 5, expected 7"),
        (Parameters(origin=replace(ORIGIN, epoch=EpochIndex(1))), "epoch 1, expected 0"),
        (Parameters(origin=replace(ORIGIN, tier=Tier(0))), "tier 0, expected"),
        (Parameters(origin=replace(ORIGIN, run_id=RunId(bytes(32)))), "run_id"),
        (Parameters(origin=replace(ORIGIN, schema_hash=SchemaHash(bytes(32)))), "schema_hash"),
        (Parameters(kind=BlobKind.SUM), "kind"),
    ],
)
def test_right_tensors_under_a_wrong_header_are_a_fault(
    made: Parameters, fault: str, tmp_path: Path
) -> None:
    actual = fault_of(made.seal(), tmp_path)
    assert actual is not None
    assert fault in actual


def test_update_is_not_accepted_as_a_snapshot(tmp_path: Path) -> None:
    actual = fault_of(make_tiny_update(), tmp_path)
    assert actual is not None
    assert "kind update" in actual


def test_a_model_larger_than_memory_is_read_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """No weight is read again after it is hashed, and none is read before its turn."""
    sealed = Parameters().seal()
    data = bytearray(sealed.to_bytes())
    store: Any = SimpleNamespace(read=lambda _: memoryview(data))
    offer = ParameterOffer(TIER, ROUND, sealed.blob_hash, sealed.manifest.size_bytes)
    hash_tensors = ParamTree.update

    def hash_and_corrupt(tree: ParamTree, tensors: Arrays) -> None:
        hash_tensors(tree, tensors)
        for tensor in tensors.values():
            tensor.fill(np.nan)

    def hash_and_corrupt_the_last(tree: ParamTree, tensors: Arrays) -> None:
        hash_tensors(tree, tensors)
        if _first(STATE) in tensors:
            data[-1] ^= 1

    monkeypatch.setattr(ParamTree, "update", hash_and_corrupt_the_last)
    assert "payload_hash" in str(find_parameters_fault(store, CONFIG, offer, {ROUND: ROOTS}))
    data[-1] ^= 1
    monkeypatch.setattr(ParamTree, "update", hash_and_corrupt)
    assert find_parameters_fault(store, CONFIG, offer, {ROUND: ROOTS}) is None


@pytest.mark.slow
@pytest.mark.parametrize("lasting", [[108, 96, 64, 0], [108, 96, 64], [108]])
def test_every_rewind_point_is_offered_and_the_newest_ones_last(
    tmp_path: Path, lasting: list[int]
) -> None:
    """Regardless of how many snapshots joining peers request. The log thins out round 32."""
    store = BlobStore.open(tmp_path / "store", 1 << 20)
    offers = ParameterOffers()
    snapshots = Snapshots(tmp_path / "snapshots", store, TIER, offers, RoundHistory(), len(lasting))
    blobs = {RoundIndex(index): BlobHash(bytes([index]) * 32) for index in range(0, 112, 4)}
    for index, blob in blobs.items():
        points = [p for p in blobs if p % 32 == 0 and (p != 32 or index < 100)]
        snapshots.add(ParameterOffer(TIER, index, blob, 100), points)
    kept = [108, 104, 96, 64, 0]
    assert [offer.param_round for offer in snapshots.own] == kept
    assert offers.current() == snapshots.own
    pins = {index: list_pinning_rounds(store, blob) for index, blob in reversed(blobs.items())}
    assert [index for index in pins if pins[index]] == kept
    assert [index for index in pins if ALWAYS in pins[index]] == lasting
    assert snapshots.oldest_round == 104, "an old point must not keep all updates since"


def test_a_store_has_room_for_the_snapshots_of_a_large_model() -> None:
    assert choose_store_bytes(CONFIG) == 16 << 30
    large = CONFIG.model.model_copy(update={"hidden_size": 4096, "num_layers": 32})
    count = sum(math.prod(shape) for shape in parameter_shapes(large).values())
    assert choose_store_bytes(CONFIG.model_copy(update={"model": large})) > 16 * count > 16 << 30


@pytest.mark.parametrize(("name", "snapshot"), [("adamw", 38.6e9), ("muloco", 25.7e9)])
@pytest.mark.parametrize("size", [4, 8])
def test_founders_store_has_room_for_a_run_of_any_size(
    size: int, name: str, snapshot: float
) -> None:
    """For Llama 3.2 3B, with updates and sums of 4.15 bits per parameter."""
    shape = {"vocab_size": 128_256, "hidden_size": 3072, "intermediate_size": 8192}
    heads = {"num_attention_heads": 24, "num_key_value_heads": 8, "tie_word_embeddings": True}
    large = CONFIG.model.model_copy(update=shape | heads | {"num_layers": 28})
    updates = max(n if n < 2 * size else 2 + (n - 1) / (n // size) for n in range(1, 257))
    needed = (2 + MAX_REWIND_POINTS) * snapshot + LONGEST.kept_rounds * updates * 1.667e9
    committee = CONFIG.committee.model_copy(update={"group_size": size})
    optimizer = CONFIG.optimizer.model_copy(update={"name": name})
    sections = {"model": large, "committee": committee, "optimizer": optimizer}
    config = CONFIG.model_copy(update=sections)
    assert needed < choose_store_bytes(config, is_founder=True) < 1.5 * needed


@pytest.mark.parametrize(
    ("members", "updates"), [(5, 4), (6, 3 * 5 / 6 + 3 / 6), (8, 4 * 7 / 8 + 4 / 8)]
)
def test_traffic_of_a_round_follows_the_size_of_the_groups(members: int, updates: float) -> None:
    committee = CONFIG.committee.model_copy(update={"group_size": 0})
    config = CONFIG.model_copy(update={"committee": committee})
    expected = updates * estimate_update_bytes(config)
    assert estimate_round_bytes(config, members) == pytest.approx(expected, abs=2)


def test_a_store_leaves_a_quarter_of_the_disk_to_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = BlobStore.open(tmp_path, 1 << 30)
    store.add(make_large(3_000_000))
    size = store.measure_bytes()
    assert size > 3_000_000
    usage = SimpleNamespace(free=5_000_000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert limit_to_disk(1 << 30, tmp_path) == (5_000_000 + size) * 3 // 4
    assert limit_to_disk(1 << 30, tmp_path, 4_000_000) == (1_000_000 + size) * 3 // 4
    assert limit_to_disk(1_000_000, tmp_path) == 1_000_000


@pytest.mark.slow
@pytest.mark.parametrize("update_bytes", [30_000, 70_000], ids=["most fits", "hardly anything"])
def test_small_store_does_not_stall_the_run(tmp_path: Path, update_bytes: int) -> None:
    """A refused update would be missing from its round, and a refused snapshot frees nothing."""
    store = BlobStore.open(tmp_path / "store", 1_000_000)
    offers = ParameterOffers()
    snapshots = Snapshots(tmp_path / "snapshots", store, TIER, offers, RoundHistory(), 1)
    for index in range(3 * LONGEST.short_rounds):
        if index % LONGEST.short_rounds == 0:
            blob = store.add(make_large(300_000, index))
            snapshots.add(ParameterOffer(TIER, RoundIndex(index), blob, 300_000), [RoundIndex(0)])
        assert store.pin(store.add(make_large(update_bytes, 100 + index)), RoundIndex(index))
    last = snapshots.own[0]
    assert last.param_round == 2 * LONGEST.short_rounds
    assert store.has(last.blob_hash), "a restart begins with it"
