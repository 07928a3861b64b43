"""One system's run: start four peers, kill one halfway, and evaluate what the others recorded."""

import json
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from itertools import pairwise
from statistics import fmean

import click
import torch

from lab.bench.competitors.job import (
    DOWN_PER_UP,
    OURS,
    PEERS,
    POINTS,
    SURVIVORS,
    TORCHFT,
    UP_MBIT,
    Job,
)
from lab.bench.competitors.recorder import Recorder, Span
from lab.bench.competitors.their_peer import TORCHFT_VERSION, find_torchft
from lab.bench.network import follow
from lab.localnet.network import LocalNetwork
from lab.localnet.peer import Peer, Tally
from lab.localnet.plan import Plan, make_run_config
from lab.wan.star import Star, open_star
from psyche_p2p.common import events
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import LocalError
from psyche_p2p.common.files import write_atomically
from psyche_p2p.common.ids import PeerId
from psyche_p2p.observe.event_log import read_events


@dataclass(frozen=True, slots=True)
class Outcome:
    """The measurements of one run. Times count from the start of training."""

    seconds: list[float]
    losses: list[float]
    """The held-out loss at each of `seconds`, from the initial to the final weights."""
    total_s: float
    """The time of the whole run, which for our peers ends with their last audits."""
    killed_s: float
    pause_s: float
    """The longest time after the kill in which a survivor did not train."""
    sent_bytes: int
    utilization: float
    """The fraction of the survivors' time in simulated training."""
    overrun: float
    """The fraction by which real computation exceeded its simulated time, for lack of a core."""
    passed_audits: int


def recall_or_run(job: Job) -> Outcome:
    """Return a job's saved outcome, after running the job if there is none."""
    path = job.cache / f"{job.name}.json"
    if not path.exists():
        click.echo(f"running {job.name}", err=True)
        write_atomically(path, json.dumps(asdict(_run(job))).encode())
    return Outcome(**json.loads(path.read_text()))


def find_longest_pause(spans: Sequence[Span], since_s: float) -> float:
    """Return the longest gap between one peer's spans, of which only the time since then counts."""
    return max(later.began_s - max(earlier.ended_s, since_s) for earlier, later in pairwise(spans))


def _run(job: Job) -> Outcome:
    shutil.rmtree(job.folder, ignore_errors=True)  # an interrupted run starts from scratch
    job.folder.mkdir()
    recorders = [Recorder(job, peer) for peer in SURVIVORS]
    up_mbit = UP_MBIT[job.case]
    with ExitStack() as stack:
        star = stack.enter_context(open_star(PEERS, up_mbit, DOWN_PER_UP * up_mbit))
        start = _start_ours if job.system == OURS else _start_theirs
        *survivors, victim = start(job, star, stack)
        _follow_points([*survivors, victim], recorders, POINTS // 2)
        killed_s = time.time()
        victim.kill()
        _follow_points(survivors, recorders, POINTS)
        if job.system == OURS:
            follow(survivors, lambda: all(each.tally.finished_at is not None for each in survivors))
        sent_bytes = star.count_sent_bytes()

    curve = [_evaluate(job, recorders, point) for point in range(1, POINTS + 1)]
    ended_s, _ = curve[-1]
    if job.system == OURS:
        _require_agreement(job, survivors)
        began_s = min(_find_phase_s(peer, "TRAIN") for peer in survivors)
        finished_s = max(ended_s, *(_find_phase_s(peer, "FINISHED") for peer in survivors))
    else:
        began_s = min(recorder.read_spans()[0].began_s for recorder in recorders)
        finished_s = ended_s
    curve.insert(0, (began_s, job.setting.measure(job.setting.make_model())[0]))
    by_peer = [
        [span for span in recorder.read_spans() if began_s < span.ended_s <= ended_s]
        for recorder in recorders
    ]
    simulated_s = sum(span.simulated_s for spans in by_peer for span in spans)
    real_s = sum(span.ended_s - span.began_s for spans in by_peer for span in spans)
    return Outcome(
        seconds=[round(time_s - began_s, 2) for time_s, _ in curve],
        losses=[loss for _, loss in curve],
        total_s=round(finished_s - began_s, 2),
        killed_s=round(killed_s - began_s, 2),
        pause_s=max(find_longest_pause(spans, killed_s) for spans in by_peer),
        sent_bytes=sent_bytes,
        utilization=simulated_s / len(survivors) / (ended_s - began_s),
        overrun=real_s / simulated_s - 1,
        passed_audits=_list_verdicts(survivors).count("pass"),
    )


def _start_ours(job: Job, star: Star, stack: ExitStack) -> list[Peer]:
    plan = Plan(tiers=(0,) * PEERS, data_dir=job.cache)
    config = make_run_config(job.config, plan, rounds=None, changes=())
    trainer = (*module_command("lab.bench.competitors.our_trainer"), job.encode())
    arguments = {
        number: ("--trainer-command", shlex.join((*trainer, str(number))), "--no-lan", "--no-upnp")
        for number in range(PEERS)
    }
    network = LocalNetwork(plan, config, job.folder, star, arguments=arguments)
    peers = network.assemble()
    for peer in peers:
        stack.callback(_end, peer)
        network.start(peer)
        follow(peers[:1], lambda: bool(peers[0].tally.addresses))  # the others bootstrap from it
    return peers


def _start_theirs(job: Job, star: Star, stack: ExitStack) -> list[Peer]:
    if job.system == TORCHFT:
        _install_torchft(job)
    program = (*module_command("lab.bench.competitors.their_peer"), job.encode())
    peers = []
    for number in range(PEERS):
        # These peers write no events, so the tally stays empty.
        peer = Peer(number, Tally(PeerId(""), 0, "trainer"), job.folder / f"peer{number}")
        stack.callback(_end, peer)
        peer.start(star.command(number, (*program, str(number))))
        peers.append(peer)
    return peers


def _install_torchft(job: Job) -> None:
    """Install torchft beside the results, so that no other tool's environment pays for it."""
    target = find_torchft(job.cache)
    if not target.exists():
        unfinished = job.folder / target.name
        options = ("--quiet", "--no-deps", "--only-binary=:all:", f"--target={unfinished}")
        pinned = f"torchft=={TORCHFT_VERSION}"
        command = (
            sys.executable,
            "-m",
            "pip",
            "install",
            "--python-version=3.13",
            *options,
            pinned,
        )
        if subprocess.run(command, stdout=sys.stderr, check=False).returncode:
            raise LocalError(f"cannot install {pinned}", "see pip's output above")
        # Its newest wheel is for Python 3.13; see `open_torchft` for what that requires.
        (extension,) = unfinished.glob("torchft/_torchft.*.so")
        extension.rename(extension.with_name("_torchft.so"))
        unfinished.rename(target)


def _end(peer: Peer) -> None:
    peer.kill()
    peer.close()


def _follow_points(peers: Sequence[Peer], recorders: Sequence[Recorder], last: int) -> None:
    """Wait for each point up to `last`. Raises LocalError if a peer exits or the run stalls."""

    def wait_for(point: int) -> None:
        follow(peers, lambda: all(recorder.has_point(point) for recorder in recorders))

    for point in range(1, last + 1):
        wait_for(point)


def _evaluate(job: Job, recorders: Sequence[Recorder], point: int) -> tuple[float, float]:
    """Return a point's time and held-out loss.

    Under torchft and hivemind the peers' weights differ, and they get their average for free.
    """
    saved = [recorder.read_point(point) for recorder in recorders]
    model = job.setting.make_model()
    for name, parameter in model.named_parameters():
        parameter.data = torch.stack([weights[name] for _, weights in saved]).mean(0)
    return fmean(time_s for time_s, _ in saved), job.setting.measure(model)[0]


def _find_phase_s(peer: Peer, phase: str) -> float:
    """Return the time at which one of our peers first entered a phase."""
    return next(
        line.time_ms / 1000
        for line in read_events(peer.events_path)
        if isinstance(line.event, events.PhaseEntered) and line.event.phase.upper() == phase
    )


def _list_verdicts(peers: Sequence[Peer]) -> list[str]:
    noted = (event for peer in peers for event in peer.tally.noted)
    return [event.verdict for event in noted if isinstance(event, events.Audited)]


def _require_agreement(job: Job, peers: Sequence[Peer]) -> None:
    roots = {pair for peer in peers for pair in peer.tally.roots.items()}
    if len(roots) > len(dict(roots)):
        raise LocalError("the peers' parameter roots differ", f"see the logs in {job.folder}")
    if {"fail", "differ"}.intersection(_list_verdicts(peers)):
        raise LocalError("an audit of honest work failed", f"see the logs in {job.folder}")
