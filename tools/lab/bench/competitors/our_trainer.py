"""The shipped trainer with a `Recorder`. Its arguments are `JOB PEER IN OUT`."""

import gc

if __name__ == "__main__":
    gc.disable()  # while torch is imported, as in the shipped trainer

import sys
from typing import Any

from lab.bench.competitors.job import Job
from lab.bench.competitors.recorder import Recorder
from lab.trainer.patch import Wrapper, wrap
from psyche_p2p.training import replicator
from psyche_p2p.training.__main__ import run_trainer
from psyche_p2p.training.audits.replay import AuditExecutor
from psyche_p2p.training.state import ReplicaState
from psyche_p2p.wire.records import ClosedRound


def install(recorder: Recorder) -> None:
    """Simulate this process's compute, also in audits, and record its applied rounds."""
    samples_by_round: dict[int, int] = {}

    def apply(original: Wrapper, state: ReplicaState, closed: ClosedRound, *args: Any) -> None:
        original(state, closed, *args)
        samples_by_round[closed.round] = sum(update.samples for update in closed.accepted)
        recorder.on_progress(sum(samples_by_round.values()), state.masters)

    def audit(original: Wrapper, *args: Any) -> Any:
        recorder.is_auditing = True
        try:
            return original(*args)
        finally:
            recorder.is_auditing = False

    recorder.simulate_compute()
    wrap(replicator, "apply_round", apply)
    wrap(AuditExecutor, "run", audit)


if __name__ == "__main__":
    install(Recorder(Job.decode(sys.argv[1]), int(sys.argv[2])))
    run_trainer()
