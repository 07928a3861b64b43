"""The lab measures and kills a peer's trainer, and not another of its child processes."""

import os
import subprocess
import sys
from contextlib import ExitStack

from lab.processes import children


def test_the_trainer_is_known_by_its_command_and_not_by_its_position() -> None:
    with ExitStack() as stack:
        _, trainer, _ = (
            stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-c", "import sys; sys.stdin.read()", name],
                    stdin=subprocess.PIPE,
                )
            )
            for name in ("resource_tracker", "psyche_p2p.training", "psyche_p2p.training.ranks")
        )
        assert children(os.getpid())["trainer"] == trainer.pid
