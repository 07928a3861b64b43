"""The data attacks of the Byzantine trainer."""

from pathlib import Path

import numpy as np
from lab.attacks.catalogue import Attack, set_attack
from lab.trainer.byzantine import TamperedSamples

from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import DataConfig
from psyche_p2p.data.builtin import load_builtin_samples


def test_data_attacks_change_the_training_samples(tmp_path: Path) -> None:
    honest = load_builtin_samples(DataConfig(sequence_length=64))
    tampered, batch = TamperedSamples(honest, tmp_path, vocab_size=256), BatchInterval(3, 35)
    differing = {}
    for attack in (Attack.NONE, Attack.OTHER_TEXT, Attack.WRONG_TOKENS):
        set_attack(tmp_path, attack)
        differing[attack] = np.mean(tampered.train_samples(batch) != honest.train_samples(batch))
    assert differing[Attack.NONE] == 0
    assert differing[Attack.OTHER_TEXT] > 0.5
    assert 0.08 < differing[Attack.WRONG_TOKENS] < 0.12
