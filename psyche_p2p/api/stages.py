"""Training the runs of a staged distillation in turn, the last with a local peer for each GPU."""

import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from psyche_p2p.api.peers import train
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import LocalError, StorageError
from psyche_p2p.common.events import Event, Invited
from psyche_p2p.common.ids import PeerId
from psyche_p2p.node.options import MODEL_FOLDER, RUN_FILE, PeerOptions
from psyche_p2p.node.storage.home_version import open_home
from psyche_p2p.runs.progress import SILENT, Progress
from psyche_p2p.runs.stages import ON_POLICY, STAGES, StagedPlan, configure_stage, create_stage
from psyche_p2p.training.teacher import require_teacher_of

_FINISHED = "finished"
_HOME = "home"
_LEAVE_S = 60.0


def train_stages(
    plan: StagedPlan,
    student: str,
    options: PeerOptions,
    progress: Progress = SILENT,
    *,
    verbose: bool = True,
) -> Iterator[Path]:
    """Train or resume each stage that has a budget and is not finished, and yield its model.

    `options` are for the student's peer. If they list several devices, the first two stages shard
    the student across them. Sampling needs the whole model, so the last has a peer on each.
    """
    stages = [stage for stage in STAGES if plan.tokens[stage]]
    devices = options.device.split(",")
    homes = [plan.out / f"student-{place}" for place in range(2, len(devices) + 1)]
    plan = replace(plan, other_students=tuple(map(_find_peer_id, homes)))
    for stage in stages:  # called only to validate: fail now, and not after days
        configure_stage(plan, stage, student)
    if plan.teacher and ON_POLICY in stages and not (plan.out / ON_POLICY).exists():
        require_teacher_of(plan.data, plan.teacher, plan.teacher_api)
    for number, stage in enumerate(stages):
        run = plan.out / stage
        if not (run / _FINISHED).exists():
            _require_none_begun([plan.out / later for later in stages[number + 1 :]], stage)
            config = configure_stage(plan, stage, student)
            if not (run / RUN_FILE).exists():
                for line in create_stage(plan, config, student, progress).summary.lines:
                    progress.on_message(line)
            own = replace(options, home=run / _HOME, data_dir=plan.find_data(stage))
            others = []
            if stage == ON_POLICY:
                own = replace(
                    own, device=devices[0], teacher=plan.teacher or "", teacher_api=plan.teacher_api
                )
                for home, device in zip(homes, devices[1:], strict=True):
                    others.append(_LocalPeer(home, replace(own, device=device)))
            with _running(others) as on_event:
                if not train(run, own, on_event=on_event, verbose=verbose).is_finished:
                    raise LocalError(f"stage {stage} has stopped", "the same command resumes it")
            (run / _FINISHED).touch()
            yield run / MODEL_FOLDER
        student = str(run / MODEL_FOLDER)  # the next stage begins from this one's model


def _find_peer_id(folder: Path) -> PeerId:
    home = open_home(folder)
    with home.locked():
        return home.identity().peer_id


def _require_none_begun(runs: Sequence[Path], earlier: str) -> None:
    for run in filter(Path.exists, runs):
        cause = f"{str(run)!r} exists, but the earlier stage {earlier} is not finished"
        raise StorageError(cause, "move it away, or choose another --out")


@contextmanager
def _running(peers: Sequence[_LocalPeer]) -> Iterator[Callable[[Event], None]]:
    """Yield the callback that starts and watches these peers, and stop them afterwards."""

    def on_event(event: Event) -> None:
        for peer in peers:
            peer.on_event(event)

    with ExitStack() as stack:
        for peer in peers:
            stack.callback(peer.close)
        yield on_event


class _LocalPeer:
    """A further student's `psyche-peer join`, which starts once the run has an invite code."""

    def __init__(self, home: Path, options: PeerOptions) -> None:
        self._device = options.device
        self._command = (
            *("--home", str(home), "--yes", "--name", options.device, "--device", options.device),
            *("--data-dir", str(options.data_dir), "--listen", options.listen.host),
            *("--teacher", options.teacher, "--teacher-api", options.teacher_api),
        )
        self._log = home / "peer.log"
        self._process: subprocess.Popen[bytes] | None = None

    def on_event(self, event: Event) -> None:
        if self._process is None and isinstance(event, Invited):
            command = (*module_command("psyche_p2p.cli"), "join", event.invitation, *self._command)
            with self._log.open("wb") as log:
                self._process = subprocess.Popen(
                    command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
        # Exit code 0 is no failure: a peer leaves when the run is finished.
        if self._process is not None and self._process.poll() not in (None, 0):
            lines = self._log.read_text(errors="replace").strip().splitlines()
            reason = lines[-1] if lines else ""
            raise LocalError(
                f"the peer on {self._device} has stopped: {reason}", f"see {self._log}"
            )

    def close(self) -> None:
        if self._process is not None:
            self._process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_LEAVE_S)
            self._process.kill()
            self._process.wait()
