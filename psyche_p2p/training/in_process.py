"""A trainer in the caller's process, for programs that play a round without a network.

It executes the same commands as a peer's trainer process (`__main__.py`), but one at a time.
"""

import math
from pathlib import Path
from typing import Any

from psyche_p2p.blobs import MAX_BLOB_BYTES
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.config import RunConfig, canonical_bytes
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.member.inputs import Roots
from psyche_p2p.training.audits.replay import AuditExecutor
from psyche_p2p.training.dispatcher import execute_command
from psyche_p2p.training.ipc.messages import (
    Apply,
    ComputeUpdate,
    Evaluate,
    Paused,
    Reexecute,
    Reexecuted,
    Setup,
    Snapshot,
    UpdateStored,
    Work,
)
from psyche_p2p.training.state import open_training_state, settle_setup
from psyche_p2p.training.trainer import Trainer
from psyche_p2p.wire import Commitment
from psyche_p2p.wire.records import ClosedRound


class InProcessTrainer:
    """A trainer with a new identity key, which starts from the run's initial weights.

    Args:
        store: The directory of the blob store. Trainers that share it see each other's updates.
        options: Fields of `TrainingOptions`, such as `device`.
    """

    def __init__(self, config: RunConfig, store: str | Path, tier: int = 0, **options: Any) -> None:
        self.key = Identity.generate()
        text = canonical_bytes(config).decode()
        setup = Setup(text, str(store), MAX_BLOB_BYTES, self.key.peer_id, tier, **options)
        self.state = open_training_state(settle_setup(setup))
        self.events: list[object] = []
        """The progress and the warnings that a trainer process would send to its node."""
        self.trainer = Trainer(self.state, self.events.append)
        self._audits = AuditExecutor(self.state)

    def train_early(self, command: ComputeUpdate) -> None:
        """Take a round's early steps. After `apply` of the previous round, `train` finishes it."""
        paused = execute_command(self.trainer, self._audits, command)
        assert isinstance(paused, Paused), "the round has steps that need the true weights"

    def train(self, command: ComputeUpdate) -> Commitment:
        """Put an update into the store, and return its commitment. The weights do not change."""
        trained = execute_command(self.trainer, self._audits, command)
        assert isinstance(trained, UpdateStored), "a failure raises"
        return trained.commitment

    def apply(self, closed: ClosedRound) -> Roots:
        """Apply a round's accepted updates, and return the new roots, smallest model first."""
        return self.trainer.apply(Apply(closed)).roots

    def evaluate(self, samples: int) -> float:
        """Return the loss of this trainer's tier on the first held-out samples."""
        command = Evaluate(samples, tiers=(self.state.tier,))
        return self.trainer.evaluate(command).losses[0]

    def snapshot(self) -> BlobHash:
        """Put the weights and the optimizer's state into the store."""
        command = Snapshot(self.state.replica.rounds, self.state.tier)
        return self.trainer.snapshot(command).offer.blob_hash

    def audit(self, work: Work) -> Reexecuted:
        """Recompute another trainer's update, and compare the result with the published one."""
        command = Reexecute(work, seconds=math.inf, micro_batch=1)
        result = execute_command(self.trainer, self._audits, command)
        assert isinstance(result, Reexecuted), "without a time limit, a replay is never suspended"
        return result
