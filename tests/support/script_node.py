"""A stand-in for a script's node, which deals given shares in this process and keeps updates."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast
from unittest.mock import patch

import numpy as np
import torch
from lab.trainer.audited_run import make_setup
from lab.trainer.commands import make_apply, make_train

from psyche_p2p.common.events import Finished, encode_event
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.node.options import CHECKPOINT_FOLDER, RUN_FILE
from psyche_p2p.node.storage.home import EVENTS
from psyche_p2p.script import peer
from psyche_p2p.script.child_node import Exited, SharedReplica, Turn
from psyche_p2p.script.environment import OPTIONS_VARIABLE
from psyche_p2p.training.ipc.messages import Trained
from psyche_p2p.training.ipc.rounds import open_means
from psyche_p2p.training.state import open_replica_state


@dataclass
class Dealer:
    """Each share is a round. At the rate 0 all have the same weights, as within one step."""

    folder: Path
    shares: Sequence[range]
    rate: float
    blobs: list[BlobHash] = field(default_factory=list)
    replica: SharedReplica = field(init=False)
    has_message = False

    def start(self, command: Sequence[str], **_: object) -> Dealer:
        run = Path(command[1])
        config = load_run_config(run / RUN_FILE)
        setup = make_setup(self.folder, config, 0, checkpoint=run / CHECKPOINT_FOLDER)
        self.replica = SharedReplica(open_replica_state(setup))
        return self

    def wait_for_config(self) -> RunConfig:
        return self.replica.state.config

    def wait_for_run(self, _recipe: object) -> SharedReplica:
        return self.replica

    def receive(self, _timeout_s: float) -> Turn | Exited:
        self.replica.pipeline.drain()
        done = len(self.blobs)
        rate_bits = learning_rate_to_bits(self.rate)
        if done > self.replica.rounds:
            self.replica.execute(make_apply(done - 1, self.blobs[-1:], rate_bits))
        if done == len(self.shares):
            (self.folder / "home" / EVENTS).write_bytes(encode_event(0, Finished(done)))
            return Exited()
        share = self.shares[done]
        command = make_train(done, share.start, share.stop, rate_bits, bits=8)
        return Turn(command, self.replica, cast("Any", self))

    def send(self, response: object) -> None:
        if isinstance(response, Trained):
            self.blobs.append(response.commitment.blob_hash)

    def wait_for_exit(self) -> None:
        pass

    def leave(self, _turn: Turn | None) -> None:
        self.replica.pipeline.drain()

    def expect_gradient_of(self, model: torch.nn.Module) -> None:
        """Assert that the run's mean of all updates is a model's gradient, but for rounding."""
        state = self.replica.state
        means = open_means(
            state.config, state.store, make_apply(0, self.blobs, 0).closed, UNIVERSAL
        )
        mean = torch.from_numpy(np.concatenate([values for _, values in means]))
        gradients = (parameter.grad for _, parameter in sorted(model.named_parameters()))
        expected = torch.cat([each.flatten().cpu() for each in gradients if each is not None])
        error = float((mean - expected).norm() / expected.norm())
        assert error < 0.03, f"the gradient is off by {error:.0%}"


@contextmanager
def deal(folder: Path, *shares: range, rate: float = 0.0) -> Iterator[Dealer]:
    """Give the script that hosts within the block these shares, and then end its run."""
    dealer = Dealer(folder, shares, rate)
    (folder / "home").mkdir(parents=True, exist_ok=True)
    with (
        patch.object(peer, "ChildNode", dealer.start),
        patch.dict("os.environ", {OPTIONS_VARIABLE: f"--home {folder / 'home'}"}),
    ):
        yield dealer
