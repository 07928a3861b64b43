"""tools/bench sybils, in small: uninvited keys move no parameter until their probation ends."""

from __future__ import annotations

import pytest
import torch
from lab.bench.sybils import play, train

ROUNDS = 16


@pytest.mark.nightly
def test_keys_change_nothing_on_probation_and_count_after_it() -> None:
    alone = train(play(0, ROUNDS, keys=0), 0, torch.neg)
    flooded = play(0, ROUNDS, keys=10)
    assert any(closed.probation for closed in flooded.rounds)
    assert train(flooded, 0, torch.neg) == alone
    patient = train(play(0, ROUNDS, keys=1, is_patient=True), 0, torch.neg)
    assert patient.sybil_aggregated == ROUNDS
    assert patient.loss != alone.loss
