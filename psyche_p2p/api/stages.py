"""Training the runs of a staged distillation in turn, with the teacher as a second local peer."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from psyche_p2p.api.peers import train
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import LocalError, StorageError
from psyche_p2p.common.events import Event, Invited
from psyche_p2p.node.options import MODEL_FOLDER, RUN_FILE, PeerOptions
from psyche_p2p.node.storage.home_version import open_home
from psyche_p2p.runs.progress import SILENT, Progress
from psyche_p2p.runs.stages import STAGES, StagedPlan, configure_stage, create_stage

_FINISHED = "finished"
_HOME = "home"
_TEACHER = "teacher"
_LEAVE_S = 60.0


def train_stages(
    plan: StagedPlan,
    student: str,
    options: PeerOptions,
    teacher_flags: Sequence[str],
    progress: Progress = SILENT,
    *,
    verbose: bool = True,
) -> Iterator[Path]:
    """Train or resume each stage that has a budget and is not finished, and yield its model.

    `options` are for the student's peer. `teacher_flags` are command-line arguments for the
    teacher's `psyche-peer join`.
    """
    stages = [stage for stage in STAGES if plan.tokens[stage]]
    home = open_home(plan.out / _TEACHER)
    with home.locked():
        teacher = home.identity().peer_id
    for stage in stages:  # called only to validate: fail now, and not after days
        configure_stage(plan, stage, student, teacher)
    for number, stage in enumerate(stages):
        run = plan.out / stage
        if not (run / _FINISHED).exists():
            _require_none_begun([plan.out / later for later in stages[number + 1 :]], stage)
            config = configure_stage(plan, stage, student, teacher)
            if not (run / RUN_FILE).exists():
                for line in create_stage(plan, config, student, progress).summary.lines:
                    progress.on_message(line)
            own = replace(options, home=run / _HOME, data_dir=plan.find_data(stage))
            flags = ("--data-dir", str(plan.data), "--listen", own.listen.host, *teacher_flags)
            with closing(_TeacherPeer(plan.out / _TEACHER, flags)) as peer:
                on_event = peer.on_event if config.distillation.teachers else None
                if not train(run, own, on_event=on_event, verbose=verbose).is_finished:
                    raise LocalError(f"stage {stage} has stopped", "the same command resumes it")
            (run / _FINISHED).touch()
            yield run / MODEL_FOLDER
        student = str(run / MODEL_FOLDER)  # the next stage begins from this one's model


def _require_none_begun(runs: Sequence[Path], earlier: str) -> None:
    for run in filter(Path.exists, runs):
        cause = f"{str(run)!r} exists, but the earlier stage {earlier} is not finished"
        raise StorageError(cause, "move it away, or choose another --out")


class _TeacherPeer:
    """The teacher's `psyche-peer join`, which starts once the run has an invite code."""

    def __init__(self, home: Path, flags: Sequence[str]) -> None:
        self._command = ("--home", str(home), "--yes", "--name", _TEACHER, *flags)
        self._log = home / "peer.log"
        self._process: subprocess.Popen[bytes] | None = None

    def on_event(self, event: Event) -> None:
        if self._process is None and isinstance(event, Invited):
            command = (*module_command("psyche_p2p.cli"), "join", event.invitation, *self._command)
            with self._log.open("wb") as log:
                self._process = subprocess.Popen(
                    command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
        # Exit code 0 is no failure: the teacher leaves when the run is finished.
        if self._process is not None and self._process.poll() not in (None, 0):
            lines = self._log.read_text(errors="replace").strip().splitlines()
            reason = lines[-1] if lines else ""
            raise LocalError(f"the teacher has stopped: {reason}", f"see {self._log}")

    def close(self) -> None:
        if self._process is not None:
            self._process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_LEAVE_S)
            self._process.kill()
            self._process.wait()
