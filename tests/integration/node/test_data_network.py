"""A peer that joins without the run's data downloads it from other peers."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
from lab.trainer.options import TrainerOptions

from psyche_p2p.data.tokens import open_token_files
from psyche_p2p.events import RoundClosed, Trained
from psyche_p2p.ids import Tier
from tests.support.node.living import SMALL_MODEL, living, make_config, write_run_file

SAMPLES = 20_000
LENGTH = 64
FRUGAL = (sys.executable, "-m", "tests.support.node.frugal_trainer")
PACED = tuple(TrainerOptions(step_s=0.5).command())  # so that the joiner can catch up


async def test_joining_peer_downloads_data_from_peers(tmp_path: Path) -> None:
    corpus = tmp_path / "corpus"
    corpus.mkdir()
    tokens = np.random.default_rng(0).integers(0, 250, SAMPLES * LENGTH, dtype="<u2")
    (corpus / "a.bin").write_bytes(tokens.tobytes())
    data = {"provider": "tokens", "files": ("*.bin",), "token_bytes": 2, "serve_to_peers": True}
    manifest, _ = open_token_files(corpus, ["*.bin"], 2, 256)
    config = make_config(
        run={"total_rounds": 100_000},
        members={"init_min_members": 1},
        rounds={"epoch_s": 10.0, "warmup_s": 9.0, "max_round_train_s": 9.0},
        model=SMALL_MODEL,
        data=data
        | {
            "sequence_length": LENGTH,
            "manifest": manifest.digest.hex(),
            "size_bytes": manifest.size_bytes,
        },
    )
    run_file = write_run_file(config, tmp_path / "run.toml")
    async with living(
        tmp_path / "a",
        run_file=run_file,
        tier=Tier(0),
        data_dir=corpus,
        share_data=True,
        trainer_command=PACED,
    ) as first:
        address = await first.address()
        await first.until(RoundClosed)
        async with living(tmp_path / "b", bootstrap=(address,), trainer_command=FRUGAL) as second:
            await second.until(Trained)
    (fetched,) = (tmp_path / "b").rglob("a.bin")
    there = np.fromfile(fetched, dtype="<u2")
    is_same = (there == tokens).reshape(-1, LENGTH).all(axis=1)
    assert 0 < is_same.sum() < SAMPLES, "only what it reads"
