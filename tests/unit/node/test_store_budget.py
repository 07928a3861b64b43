"""The default store of a run of 1.2B parameters holds all that judges and rewinds need."""

from dataclasses import replace
from pathlib import Path

import pytest

from psyche_p2p.blobs import BlobStore
from psyche_p2p.common.ids import BlobHash, RoundIndex, Tier
from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.rewinds import find_first_auditable, find_point, note_rewind_points
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.model.spec.memory import count_spilled_bytes, count_state_bytes
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.net.download.parameters import ParameterOffers
from psyche_p2p.node.jobs.snapshots import Snapshots
from psyche_p2p.node.storage.capacity import (
    choose_store_bytes,
    count_lasting_snapshots,
    estimate_update_bytes,
)
from psyche_p2p.wire.requests import ParameterOffer
from tests.support.blobs.builders import make_large
from tests.support.coordinator.world import World, make_config

LLAMA_1B = with_changes(
    load_run_config(Path("llama-100m")),
    {
        "model.vocab_size": 128_256,
        "model.hidden_size": 2048,
        "model.intermediate_size": 8192,
        "model.num_layers": 16,
        "model.num_attention_heads": 32,
        "model.num_key_value_heads": 8,
        "data.token_bytes": 4,
    },
)
_SCALE = 5000
_FILE_BYTES = 4096
"""A blob's manifest takes a block of the disk, which is negligible only at the real size."""


def test_the_default_budget_is_within_130_gb_and_30_for_an_audit() -> None:
    assert count_parameters(LLAMA_1B.model) > 1.23e9
    assert choose_store_bytes(LLAMA_1B) - count_spilled_bytes(LLAMA_1B) <= 130e9
    assert count_spilled_bytes(LLAMA_1B) <= 30e9


def download(store: BlobStore, size_bytes: float, seed: int) -> BlobHash:
    sealed = make_large(round(size_bytes / _SCALE) - _FILE_BYTES, seed)
    partial = store.receive(sealed.manifest)
    assert partial is not None
    with partial:
        partial.write_hashed(sealed.pieces)
        return store.publish(partial)


@pytest.mark.slow
@pytest.mark.ci_cases("7")
@pytest.mark.parametrize("peers", [3, 7, 8, 11, 32])
def test_a_founders_full_store_keeps_every_point_and_auditable_round(
    tmp_path: Path, peers: int
) -> None:
    """Seven and eleven peers store the most. An epoch ends with a snapshot every third round."""
    store_bytes = choose_store_bytes(LLAMA_1B, is_founder=True)
    store = BlobStore.open(tmp_path / "store", store_bytes // _SCALE)
    lasting = count_lasting_snapshots(LLAMA_1B, Tier(0), store_bytes)
    offers = ParameterOffers()
    snapshots = Snapshots(tmp_path / "snapshots", store, Tier(0), offers, RoundHistory(), lasting)
    state = replace(World.start(make_config(), 1).state, rules=rules_of(LLAMA_1B))
    # With shards: the peer's own update, the sums, its pieces of the others', and audited work.
    updates = peers if peers < 8 else 2 + (peers - 1) / (peers // 4) + 0.1
    snapshot_bytes = count_state_bytes(LLAMA_1B) // _SCALE
    rounds: list[BlobHash] = []
    _paused_audit = store.map_temporary(count_spilled_bytes(LLAMA_1B) // _SCALE)
    for count in map(RoundIndex, range(130)):
        state = note_rewind_points(replace(state, next_round=count, param_round=count))
        points = {point.round for point in state.rewind_points}
        if count % 5 == 0 or count % 3 == 0:
            snapshots.make_room(points)
            blob = store.add(make_large(snapshot_bytes - _FILE_BYTES, count))
            snapshots.add(ParameterOffer(Tier(0), count, blob, snapshot_bytes), points)
        rounds.append(download(store, updates * estimate_update_bytes(LLAMA_1B), count))
        store.pin(rounds[-1], count)
        assert points <= {own.param_round for own in snapshots.own if store.has(own.blob_hash)}
        first = find_point(state, find_first_auditable(state) - 1).round
        assert all(map(store.has, rounds[first:]))
    assert not store.has(rounds[0]), "the store has filled"
