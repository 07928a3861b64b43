"""Record the real trainer's output once, so that benchmarks can replay it without torch.

    python -m lab.bench.recordings updates RUN_FILE FOLDER TIER ...
    python -m lab.bench.recordings snapshot RUN_FILE FOLDER DONOR ...

This is a separate process because torch in the measuring process would compete for the cores.
"""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

import numpy as np

from lab.bench.transfer.peer import STORE_BYTES, identity_of, make_certificates
from lab.trainer.commands import make_train
from psyche_p2p.blobs import BlobStore
from psyche_p2p.config import RunConfig, canonical_bytes, load_run_config, run_id
from psyche_p2p.consensus import IdentitySigner
from psyche_p2p.coordinator import encode_state, genesis_state
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.data.load import unpin_data
from psyche_p2p.ids import BlobHash, Tier
from psyche_p2p.train.ipc.messages import Ready, Setup, Snapshot
from psyche_p2p.train.ipc.pipe import encode_message
from psyche_p2p.train.state import open_training_state
from psyche_p2p.train.trainer import Trainer
from psyche_p2p.wire import Capabilities, Join, Role
from psyche_p2p.wire.commands import Admit, Genesis

_SAMPLES = 2
_TOKENS = 1 << 18
_ROUNDS = 12


def record_updates(config: RunConfig, folder: Path, tiers: list[str]) -> None:
    """Record one update and the `Ready` message per tier, for the stand-in trainer."""
    config = unpin_data(config)  # the tokens are synthetic
    with tempfile.TemporaryDirectory() as work:
        _write_tokens(config, Path(work))
        for tier in tiers:
            trainer, store = _open_trainer(config, int(tier), Path(work), "recorded")
            bits = learning_rate_to_bits(config.schedule.learning_rate)
            ready = trainer.ready(0.0)
            for index in range(_ROUNDS):  # the first rounds' updates are sparse
                start = index * _SAMPLES
                trained = trainer.train(make_train(index, start, start + _SAMPLES, bits))
            (folder / f"tier{tier}.json").write_bytes(encode_message(ready))
            update = store.read(trained.commitment.blob_hash)
            (folder / f"tier{tier}.blob").write_bytes(update)


def make_snapshot(config: RunConfig, folder: Path, donors: list[str]) -> None:
    """Write the run's configuration, its genesis state and a snapshot of its initial weights."""
    _write_tokens(config, folder)
    trainer, _ = _open_trainer(config, 0, folder, donors[0])
    made = trainer.snapshot(Snapshot(0, 0))
    (folder / "snapshot.json").write_bytes(encode_message(made))
    (folder / "config").write_bytes(canonical_bytes(config))
    genesis = _make_genesis(config, trainer.ready(0.0), donors)
    (folder / "state").write_bytes(encode_state(genesis_state(config, genesis)))


def _write_tokens(config: RunConfig, folder: Path) -> None:
    """Write Zipf-distributed tokens, so that updates are as dense as in real training."""
    chosen = np.random.default_rng(0).zipf(1.2, _TOKENS) % config.model.vocab_size
    chosen.astype("<u2").tofile(folder / "train.bin")


def _open_trainer(
    config: RunConfig, tier: int, folder: Path, name: str
) -> tuple[Trainer, BlobStore]:
    setup = Setup(
        config=canonical_bytes(config).decode(),
        store=str(folder / "store"),
        store_bytes=STORE_BYTES,
        peer=identity_of(name).peer_id,
        tier=tier,
        device="cpu",
        threads=2,
        micro_batch=_SAMPLES,
        data_dir=folder,
    )
    state = open_training_state(setup)
    return Trainer(state, lambda _: None), state.store


def _make_genesis(config: RunConfig, ready: Ready, donors: list[str]) -> Genesis:
    """Build a genesis whose founders are the donors."""
    founders = (_admit(config, ready, name) for name in donors)
    return Genesis(
        run_id=run_id(config),
        time_ms=time.time_ns() // 1_000_000,
        schema_hash=ready.schema_hash,
        param_roots=ready.roots,
        data_manifest=ready.data_manifest,
        members=tuple(sorted(founders, key=lambda founder: founder.peer)),
    )


def _admit(config: RunConfig, ready: Ready, name: str) -> Admit:
    identity = identity_of(name)
    join = Join(
        roles=(Role.TRAINER, Role.WITNESS),
        tier=Tier(0),
        capabilities=Capabilities(0, ready.memory_bytes, "cpu"),
        addresses=(),
        tls_fingerprint=BlobHash(make_certificates(name)[1].fingerprint),
        schema_hash=ready.schema_hash,
        nonce=1,
    )
    signed = IdentitySigner(identity, run_id(config)).seal(join)
    return Admit(identity.peer_id, join, signed.signature)


def main(arguments: list[str]) -> None:
    what, run_file, folder, *rest = arguments
    make = {"updates": record_updates, "snapshot": make_snapshot}[what]
    make(load_run_config(Path(run_file)), Path(folder), rest)


if __name__ == "__main__":
    main(sys.argv[1:])
