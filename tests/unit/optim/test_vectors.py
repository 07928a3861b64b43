"""Updates, their encoding and the replicated steps match their golden vectors."""

import json

from tests.support.optim.vectors import FILE, compute_vectors, find_differences
from tests.support.vectors.pin import CHANGED

STORED = json.loads(FILE.read_text())


def test_training_reproduces_the_stored_vectors() -> None:
    assert list(find_differences(STORED, compute_vectors(STORED))) == [], CHANGED
