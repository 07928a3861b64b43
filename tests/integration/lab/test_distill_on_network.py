"""The dataset of `tools/distill-on-network`: one conversation per sample."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from lab.distill_in_miniature import make_rows, prepare_rows
from lab.distill_on_network import make_config, write_samples
from lab.localnet.plan import Plan

from psyche_p2p.data.load import load_samples
from psyche_p2p.ids import BatchInterval


def test_every_sample_asks_one_question_and_answers_it(tmp_path: Path) -> None:
    (data,) = prepare_rows(tmp_path, list(make_rows(50, wrong=0.0, seed=0)))
    write_samples(data, tmp_path / "data")
    plan = Plan((0, 0, 0, 0), data_dir=tmp_path / "data")
    config = make_config(data, plan, is_taught=True)
    samples = load_samples(config, tmp_path / "data").train_samples(BatchInterval(0, 40))
    known = {tuple(data[number]) for number in range(len(data))}
    stop = config.distillation.on_policy.stop_token
    for sample in samples.tolist():
        end = sample.index(stop) + 1
        assert tuple(sample[:end]) in known
        assert all(token < 0 for token in sample[end:])
    assert np.isin(~samples[:, 0], config.distillation.on_policy.reasoning_effort_tokens).all()
