"""Golden vectors of training: local Muon steps, error feedback, sign updates and aggregation.

Aggregation and parameter roots are exact on every machine. Local steps are not: CPUs and torch
builds round differently, and one rounding can flip a sign, which later rounds would amplify. So a
check replays the stored sign updates, as an audit does, and compares floats within a tolerance.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from lab.trainer.commands import make_train
from numpy.typing import NDArray
from torch import Tensor

from psyche_p2p.blobs import seal_update
from psyche_p2p.blobs.shards import seal_piece, seal_sum
from psyche_p2p.codec import SignUpdate, VectorLayout, decode_signs, encode_signs
from psyche_p2p.config.load import check_run_config
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.hashing import draw_bytes, hash_bytes
from psyche_p2p.ids import Tier
from psyche_p2p.model.spec.param_root import param_root
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.optim.aggregation import Contribution, SignAggregator
from psyche_p2p.optim.muon import muon_step_
from psyche_p2p.train.ipc.rounds import list_shards
from psyche_p2p.train.state import open_training_state
from psyche_p2p.train.trainer import Trainer
from tests.support.blobs.builders import ORIGIN
from tests.support.coordinator.world import identity
from tests.support.model.configs import tiny_config
from tests.support.train.teams import make_setup

FILE = Path(__file__).parent / "vectors.json"
FLOAT_TOLERANCE = 2e-4
"""Relative to a tensor's root mean square. SSE, AVX2 and AVX-512 kernels differ by below 1e-5."""
MAX_OTHER_SIGNS = 3
"""Of one update: a residual within rounding of the threshold may fall on either side."""

_RUN = {
    "run": {"name": "vectors", "total_tokens": 4096, "seed": 7},
    "model": {
        "vocab_size": 256,
        "hidden_size": 16,
        "intermediate_size": 32,
        "num_layers": 1,
        "num_attention_heads": 2,
        "num_key_value_heads": 1,
        "max_seq_len": 16,
        "max_tier": 1,
    },
    "data": {"provider": "builtin", "sequence_length": 16},
    "optimizer": {"local_steps": 2, "reset_interval_rounds": 3, "weight_decay": 0.1},
}
_TIERS = (Tier(0), Tier(0), Tier(1))
_SAMPLES = (9, 2, 4)
"""Of each trainer; in a stretched round the second has fewer than there are local steps."""
_MISSING_SAMPLES = 3
_STRETCHES = (1, 1, 2, 1)
"""Of each round. The fourth begins a new optimizer reset interval."""
_LEARNING_RATE = 2.0**-6
_MUON_SHAPES = ((256, 300), (257, 300), (600, 257))
"""Both sets of Newton-Schulz coefficients, and both ways to apply them."""
_FILTERED_MODEL = tiny_config(hidden_size=64, intermediate_size=128, num_layers=1)
_SHARDED_UPDATES = ((0, 8, 6), (0, 3, 6), (1, 5, 6), (2, 8, 6), (0, 2, 1))
"""Tier, weight, and one in how many parameters has a sign."""

Signs = NDArray[np.int8]


def compute_vectors(replayed: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Compute every vector; with `replayed`, the trainers publish its sign updates, not theirs."""
    with TemporaryDirectory() as directory:
        rounds = list(_train(Path(directory), replayed["rounds"] if replayed else None))
    return {
        "run": _RUN,
        "rounds": rounds,
        "muon": _muon_steps(),
        "outlier_filters": _filter_boundaries(),
        "exclusions": _exclusions(),
        "untrusted": _untrusted_cap(),
        "sharded": _sharded_round(),
    }


def find_differences(stored: Any, computed: Any, path: str = "vectors") -> Iterator[str]:
    """Yield the path of every value that differs by more than rounding explains."""
    key = path.rpartition("/")[2]
    if key == "sign_update":
        ours, theirs = _decode_signs(computed), _decode_signs(stored)
        if len(ours) != len(theirs) or np.count_nonzero(ours != theirs) > MAX_OTHER_SIGNS:
            yield path
    elif key == "fingerprints" and stored.keys() == computed.keys():
        for name in stored:
            if not _measure_deviation(stored[name], computed[name]) <= FLOAT_TOLERANCE:
                yield f"{path}/{name}"
    elif isinstance(stored, dict) and stored.keys() == computed.keys():
        for name in stored:
            yield from find_differences(stored[name], computed[name], f"{path}/{name}")
    elif isinstance(stored, list) and len(stored) == len(computed):
        for index, pair in enumerate(zip(stored, computed, strict=True)):
            yield from find_differences(*pair, f"{path}/{index}")
    elif stored != computed:
        yield path


def _measure_deviation(stored: str, computed: str) -> float:
    """Return the distance of two fingerprints, relative to the stored root mean square."""
    expected, found = (np.array(text.split(), float) for text in (stored, computed))
    return float(np.abs(found - expected).max() / expected[0])


def _train(directory: Path, replayed: Sequence[Any] | None) -> Iterator[dict[str, Any]]:
    """Train with a staleness of one round: each round is applied after the next was trained."""
    config = check_run_config(_RUN, "the run of the vectors")
    states = [open_training_state(make_setup(directory, config, tier)) for tier in _TIERS]
    trainers = [Trainer(state, lambda _: None) for state in states]
    pending: list[Contribution] = []
    for index, stretch in enumerate(_STRETCHES):
        command = make_train(index, 0, 8, learning_rate_to_bits(_LEARNING_RATE), stretch=stretch)
        updates, published = [], []
        for peer, (state, trainer) in enumerate(zip(states, trainers, strict=True)):
            drawn = _draw(f"tokens {index} {peer}", _SAMPLES[peer] * 17)
            tokens_bt = torch.from_numpy(drawn % 48).view(-1, 17)
            trainer.take_steps(tokens_bt.long(), command)
            layout = VectorLayout.of(parameter_shapes(config.model, state.tier))
            signs = state.optimizer.choose_signs()
            residual = layout.split(state.optimizer.state_dict().residual)
            sections = {k: v.hex() for k, v in encode_signs(signs, layout.size).items()}
            updates.append(
                {
                    "sign_update": {"size": layout.size, **sections},
                    "residual": _fingerprints(residual),
                }
            )
            if replayed is not None:
                signs = _to_update(_decode_signs(replayed[index]["updates"][peer]["sign_update"]))
            state.optimizer.commit_update(index, signs)
            published.append(Contribution(state.tier, signs, weight=_SAMPLES[peer]))
        for state in states if pending else ():
            state.optimizer.apply(
                index - 1, pending, _LEARNING_RATE, _STRETCHES[index - 1], 0, _MISSING_SAMPLES
            )
        pending = published
        roots = [param_root(config.model, state.optimizer.masters, state.tier) for state in states]
        yield {"updates": updates, "param_roots": [root.hex() for root in roots]}


def _muon_steps() -> dict[str, Any]:
    """Orthogonalize matrices that are too large for the trained model."""
    matrices = {}
    for rows, columns in _MUON_SHAPES:
        values = _draw(f"momentum {rows}", rows * columns).astype(np.float32) - 127.5
        matrices[f"model.layers.{rows}x{columns}"] = torch.from_numpy(values).view(rows, columns)
    muon_step_(matrices, torch.float32)
    return _fingerprints(matrices)


def _filter_boundaries() -> dict[str, int]:
    """Find, for each outlier filter, how much of an update an attack must replace to be excluded.

    The boundary moves with every threshold of the filter.
    """
    aggregator = SignAggregator(_FILTERED_MODEL, Tier(0))
    size = aggregator.layout.size
    honest, dense = _draw_signs("honest", size, 4), _draw_signs("dense", size, 1)
    silent, rank_one = np.zeros_like(honest), np.zeros_like(honest)
    rank_one[aggregator.layout.parts["model.layers.0.mlp.up_proj.weight"]] = 1
    two_rows = rank_one * (rank_one.cumsum() <= 2 * _FILTERED_MODEL.hidden_size)

    def find_boundary(start: Signs, attack: Signs, others: Signs = honest) -> int:
        judge = Contribution(Tier(0), _to_update(others))

        def is_excluded(replaced: int) -> bool:
            signs = np.concatenate([attack[:replaced], start[replaced:]])
            suspect = Contribution(Tier(0), _to_update(signs))
            return not aggregator.aggregate([suspect, judge, judge]).included[0]

        boundary = bisect_left(range(size), True, key=is_excluded)
        assert 0 < boundary < size, "this attack no longer probes a filter"
        return boundary

    return {
        "too_many_signs": find_boundary(honest, np.where(honest == 0, dense, honest)),
        "spectral_norm": find_boundary(honest, np.where(rank_one, rank_one, honest)),
        "spectral_norm_allowance": find_boundary(silent, rank_one, others=silent),
        "spectral_norm_ratio": find_boundary(silent, rank_one, others=two_rows),
    }


def _exclusions() -> dict[str, str]:
    """Tabulate if an update is aggregated (+) after 0, 1, 2, ... objections or reports."""
    aggregator = SignAggregator(_FILTERED_MODEL, Tier(0))
    signs = _draw_signs("honest", aggregator.layout.size, 4)
    suspect = Contribution(Tier(0), _to_update(signs), identity(1).peer_id)
    neutral = replace(suspect, peer=None)
    accusers = {
        "objections": replace(neutral, signs=_to_update(0 * signs)),
        "reports": replace(neutral, distrusted=(identity(1).peer_id,)),
    }
    table = {}
    for kind, accuser in accusers.items():
        for others, fault_bound in ((1, 0), (2, 0), (3, 0), (3, 1), (4, 2), (6, 2)):
            aggregates = (
                aggregator.aggregate(
                    [suspect, *[accuser] * count, *[neutral] * (others - count)],
                    fault_bound=fault_bound,
                )
                for count in range(others + 1)
            )
            table[f"{kind} of {others} others, f = {fault_bound}"] = "".join(
                "+" if aggregate.included[0] else "-" for aggregate in aggregates
            )
    return table


def _untrusted_cap() -> dict[str, int]:
    """Count how many of four untrusted updates are aggregated beside some trusted ones."""
    aggregator = SignAggregator(_FILTERED_MODEL, Tier(0))
    trusted = Contribution(Tier(0), _to_update(_draw_signs("honest", aggregator.layout.size, 4)))
    untrusted = [replace(trusted, is_trusted=False)] * 4
    return {
        f"beside {count}": sum(aggregator.aggregate([*untrusted, *[trusted] * count]).included[:4])
        for count in range(1, 8)
    }


def _sharded_round() -> dict[str, Any]:
    """Hash the blobs and the step of a round of three shards, with mixed tiers and one outlier."""
    aggregator = SignAggregator(_FILTERED_MODEL, Tier(0))
    shards, updates, indexes = list_shards(aggregator, 3), [], []
    origin = replace(ORIGIN, tier=Tier(0))
    for number, (tier, weight, one_in) in enumerate(_SHARDED_UPDATES):
        layout = SignAggregator(_FILTERED_MODEL, Tier(tier)).layout
        signs = _to_update(_draw_signs(f"sharded {number}", layout.size, one_in))
        own = replace(origin, tier=Tier(tier))
        pieces = [seal_piece(own, shard, signs) for shard in shards]
        indexes.append(seal_update(own, layout, pieces, tokens=weight, loss=2.5))
        updates.append(Contribution(Tier(tier), signs, weight=weight))
    step, sums = np.zeros(aggregator.layout.size, np.float32), []
    for shard in shards:
        stripes = list(aggregator.reduce(updates, shard.stripes, fault_bound=1, missing_samples=3))
        sums.append(seal_sum(origin, shard, [stripe.encode() for stripe in stripes]))
        aggregator.apply_sums(step, stripes, _LEARNING_RATE)
    return {
        "stripes": [[stripe.largest.size for stripe in shard.stripes] for shard in shards],
        "indexes": [sealed.blob_hash.hex() for sealed in indexes],
        "sums": [sealed.blob_hash.hex() for sealed in sums],
        "step": hash_bytes(step.astype("<f4").tobytes()).hex(),
    }


def _fingerprints(tensors: Mapping[str, Tensor]) -> dict[str, Any]:
    """Reduce each tensor to its root mean square and two random projections of that size."""
    fingerprints = {}
    for name, tensor in tensors.items():
        values = tensor.flatten().double().numpy()
        probes = (_draw_signs(f"probe {name} {number}", len(values), 1) for number in range(2))
        figures = (np.linalg.norm(values), *(values @ probe for probe in probes))
        fingerprints[name] = " ".join(f"{x / math.sqrt(len(values)):.5e}" for x in figures)
    return {"fingerprints": fingerprints}


def _draw(label: str, count: int) -> NDArray[np.uint8]:
    """Draw bytes with BLAKE3: the streams of numpy and torch may change between versions."""
    return np.array(bytearray(draw_bytes("vectors", label.encode(), count)), np.uint8)


def _draw_signs(label: str, size: int, one_in: int) -> Signs:
    drawn = _draw(label, size)
    return np.array(np.where(drawn & 1, 1, -1) * ((drawn >> 1) % one_in == 0), np.int8)


def _to_update(signs: Signs) -> SignUpdate:
    positions = np.flatnonzero(signs)
    return SignUpdate(positions, signs[positions] < 0)


def _decode_signs(stored: Mapping[str, Any]) -> Signs:
    sections = {name: bytes.fromhex(text) for name, text in stored.items() if name != "size"}
    update, signs = decode_signs(sections, stored["size"]), np.zeros(stored["size"], np.int8)
    signs[update.positions] = update.values
    return signs
