"""Golden vectors that another implementation must reproduce (docs/reference/protocol.md)."""

import json

from tests.support.model.vectors import FILE, compute_vectors
from tests.support.vectors.pin import CHANGED

STORED = json.loads(FILE.read_text())


def test_model_reproduces_the_stored_vectors() -> None:
    assert compute_vectors(STORED) == STORED, CHANGED
