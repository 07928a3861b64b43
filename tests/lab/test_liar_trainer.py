"""What a liar's trainer makes of the run's data."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from lab.attacks.behaviour import Lie, order_lie
from lab.attacks.byzantine_trainer import BentSamples

from psyche_p2p.config import DataConfig
from psyche_p2p.data.samples import load_builtin_samples
from psyche_p2p.ids import BatchInterval


def test_it_reads_other_data_when_told_to(tmp_path: Path) -> None:
    honest = load_builtin_samples(DataConfig(sequence_length=64))
    bent, batch = BentSamples(honest, tmp_path, words=256), BatchInterval(3, 35)
    differing = {}
    for lie in (Lie.NONE, Lie.OTHER_TEXT, Lie.WRONG_TOKENS):
        order_lie(tmp_path, lie)
        differing[lie] = np.mean(bent.train_samples(batch) != honest.train_samples(batch))
    assert differing[Lie.NONE] == 0
    assert differing[Lie.OTHER_TEXT] > 0.5
    assert 0.08 < differing[Lie.WRONG_TOKENS] < 0.12
