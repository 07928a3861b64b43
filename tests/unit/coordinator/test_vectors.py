"""Golden vectors: the coordinator gives identical results on every machine and version."""

import json
from typing import Any

import pytest

from tests.support.coordinator.vectors import PATH, compute_vectors
from tests.support.vectors.pin import CHANGED

STORED: dict[str, Any] = json.loads(PATH.read_text())


@pytest.fixture(scope="module")
def computed() -> Any:
    return json.loads(json.dumps(compute_vectors()))


@pytest.mark.parametrize("name", list(STORED))
def test_computed_vectors_match_the_stored_ones(name: str, computed: Any) -> None:
    assert computed[name] == STORED[name], CHANGED
