"""One hash everywhere: twenty rounds end in the same bits however they are computed."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from functools import cache

import pytest
import torch

from psyche_p2p.codec import stripes
from psyche_p2p.optim import aggregation as counting
from tests.support.optim.rounds import Way, hash_after_rounds, to_argument
from tests.support.paths import ROOT


@cache
def reference_hash(hashed_tier: int = 2) -> str:
    return hash_after_rounds(Way(hashed_tier=hashed_tier))


@pytest.fixture(autouse=True)
def _restore_threads() -> Iterator[None]:
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


@pytest.mark.parametrize(
    "way",
    [
        Way(threads=2),
        Way(shuffled=True),
        Way(held_tier=1),
        Way(held_tier=2),
        Way(held_tier=2, threads=2, shuffled=True),
    ],
    ids=str,
)
def test_in_this_process(way: Way) -> None:
    assert hash_after_rounds(way) == reference_hash()


@pytest.mark.parametrize("way", [Way(), Way(held_tier=1), Way(threads=4)], ids=str)
def test_as_if_the_model_were_large(way: Way, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = reference_hash()
    monkeypatch.setattr(stripes, "_STRIP", 1000)
    monkeypatch.setattr(counting, "MAX_CACHED_SUMS", 1000)
    assert hash_after_rounds(way) == expected


def test_sharded_rounds_in_any_order_and_tier() -> None:
    other = Way(shards=2, held_tier=2, threads=2, shuffled=True)
    assert hash_after_rounds(Way(shards=2)) == hash_after_rounds(other) != reference_hash()


def test_a_sliced_peer_equals_the_full_peers_slice() -> None:
    """Also in what tier 1 has and tier 2 has not."""
    assert hash_after_rounds(Way(held_tier=1, hashed_tier=1)) == reference_hash(hashed_tier=1)
    assert reference_hash(hashed_tier=1) != reference_hash(hashed_tier=2)


def test_float_summation_depends_on_peer_order() -> None:
    """A sum of floats ends in other bits when the peers come in another order."""
    hashes = {hash_after_rounds(Way(floats=True, shuffled=order)) for order in (False, True)}
    assert len(hashes) == 2


@pytest.mark.parametrize(
    "environment",
    [
        {"MKL_CBWR": "COMPATIBLE"},
        {"ATEN_CPU_CAPABILITY": "avx2"},
        {"ATEN_CPU_CAPABILITY": "default", "MKL_ENABLE_INSTRUCTIONS": "SSE4_2"},
    ],
    ids=str,
)
def test_in_another_process(environment: dict[str, str]) -> None:
    result = subprocess.run(
        [sys.executable, "-m", "tests.support.optim.rounds", to_argument(Way())],
        cwd=ROOT,
        env={**os.environ, **environment},
        text=True,
        capture_output=True,
        check=True,
    )
    assert result.stdout.strip() == reference_hash()
