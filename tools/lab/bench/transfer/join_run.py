"""Prepare `tools/bench join`: `python -m lab.bench.transfer.join_run RUN_FILE DONOR ...`.

This is a separate process because torch in the measuring process would compete for the cores.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

import numpy as np

from lab.bench.transfer.peer import STORE_BYTES, identity_of, make_certificates
from psyche_p2p.common.ids import BlobHash, Tier
from psyche_p2p.config import RunConfig, canonical_bytes, load_run_config, run_id
from psyche_p2p.consensus import IdentitySigner
from psyche_p2p.coordinator import encode_state, genesis_state
from psyche_p2p.training.ipc.messages import Ready, Setup, Snapshot
from psyche_p2p.training.ipc.pipe import encode_message
from psyche_p2p.training.state import open_training_state
from psyche_p2p.training.trainer import Trainer
from psyche_p2p.wire import Capabilities, Join, Role
from psyche_p2p.wire.commands import Admit, Genesis

_SAMPLES = 2
_TOKENS = 1 << 18


def make_snapshot(config: RunConfig, folder: Path, donors: list[str]) -> None:
    """Write the run's configuration, its genesis state and a snapshot of its initial state."""
    np.zeros(_TOKENS, "<u2").tofile(folder / "train.bin")
    trainer = _open_trainer(config, folder, donors[0])
    made = trainer.snapshot(Snapshot(0, 0))
    (folder / "snapshot.json").write_bytes(encode_message(made))
    (folder / "config").write_bytes(canonical_bytes(config))
    genesis = _make_genesis(config, trainer.ready(0.0), donors)
    (folder / "state").write_bytes(encode_state(genesis_state(config, genesis)))


def _open_trainer(config: RunConfig, folder: Path, name: str) -> Trainer:
    setup = Setup(
        config=canonical_bytes(config).decode(),
        store=str(folder / "store"),
        store_bytes=STORE_BYTES,
        peer=identity_of(name).peer_id,
        tier=0,
        device="cpu",
        threads=2,
        micro_batch=_SAMPLES,
        data_dir=folder,
    )
    return Trainer(open_training_state(setup), lambda _: None)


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


if __name__ == "__main__":
    run_file = Path(sys.argv[1])
    make_snapshot(load_run_config(run_file), run_file.parent, sys.argv[2:])
