"""The lab measures and kills a peer's trainer, and not another of its child processes."""

import os
import subprocess
import sys
from contextlib import ExitStack

from lab.processes import children


def test_the_trainer_is_not_mistaken_for_the_resource_tracker() -> None:
    with ExitStack() as stack:
        trainer, _ = (
            stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-c", "import sys; sys.stdin.read()", name],
                    stdin=subprocess.PIPE,
                )
            )
            for name in ("any.trainer", "multiprocessing.resource_tracker")
        )
        assert children(os.getpid())["trainer"] == trainer.pid
