"""One distillation by two real peers, with the commands that a user would type."""

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path

import click

from lab.bench.distill.months import (
    BATCH_SIZE,
    MAX_COMPLETION_TOKENS,
    PROMPT_TOKENS,
    Case,
    list_batches,
)
from lab.localnet.peer import Peer, Tally, end_all
from lab.localnet.plan import PSYCHE_PEER
from psyche_p2p.common.errors import LocalError, LossDiverged
from psyche_p2p.common.ids import PeerId
from psyche_p2p.config import load_run_config
from psyche_p2p.node.options import MODEL_FOLDER, RUN_FILE
from psyche_p2p.runs.creation.plan import count_rounds

_MACHINES = 2
_POLL_S = 0.25
_STALL_S = 600.0
_INVITATION = re.compile(r"join (psyche:\S+)\s")
_LOCAL = ("--yes", "--listen", "127.0.0.1", "--no-lan", "--no-upnp")
_SAMPLE_TOKENS = PROMPT_TOKENS + MAX_COMPLETION_TOKENS
"""What a prompt counts in the run's budget."""


def distill_on_peers(
    work: Path, student: Path, teacher: Path, case: Case, rate: float, seed: int
) -> Path:
    """Train in the directory `work`, and return the resulting model's; or raise LossDiverged."""
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir()
    batches = list_batches(case, seed)[case.warm_steps :]
    prompts = dict.fromkeys(row.prompt for rows in batches for row in rows)
    data = work / "prompts.jsonl"
    data.write_text("".join(json.dumps({"prompt": prompt}) + "\n" for prompt in prompts))
    run = work / "run"
    options = {
        "--from": student,
        "--teacher": teacher,
        "--data": data,
        "--max-completion-length": MAX_COMPLETION_TOKENS,
        "--batch-size": BATCH_SIZE,
        "--learning-rate": rate,
        "--tokens": len(batches) * BATCH_SIZE * _SAMPLE_TOKENS,
        "--set": "data.heldout_fraction=0.01",  # the other methods train on all prompts too
        "--machines": _MACHINES,
        "--out": run,
    }
    words = [f"{option}={value}" for option, value in options.items()]
    command = [*PSYCHE_PEER, "run", "create", "--full", *words]
    if subprocess.run(command, stdin=subprocess.DEVNULL, stdout=sys.stderr, check=False).returncode:
        raise LocalError("run create failed", "see its message above")

    peers = [
        Peer(number, Tally(PeerId(""), 0, "trainer"), work / f"peer-{number}")
        for number in range(_MACHINES)
    ]
    rounds = count_rounds(load_run_config(run / RUN_FILE))
    assert rounds == len(batches), "the peers take as many steps as the other methods"
    own_teacher = f"--teacher={teacher}"
    with ExitStack() as stack:
        for peer in peers:
            stack.enter_context(closing(peer))
        stack.callback(end_all, peers)
        _start_peer(peers[0], "start", str(run), "--no-archive", "--no-replies", own_teacher)
        _follow_peers(peers, run / MODEL_FOLDER, rounds, joiner_flags=[own_teacher])
    return run / MODEL_FOLDER


def _follow_peers(
    peers: Sequence[Peer], result: Path, rounds: int, joiner_flags: Sequence[str]
) -> None:
    """Let the others join the started first peer, and wait for the exit of all."""
    founder, *joiners = peers
    invitation = None
    shown, shown_s = None, time.monotonic()
    while any(peer.is_up for peer in peers):
        time.sleep(_POLL_S)
        for peer in peers:
            if peer.update() and peer.exit_code:
                cause = peer.last_log_line()
                # Differing parameters have the same exit code, and are no fault of the rate.
                error = LossDiverged if "training has diverged" in cause else LocalError
                raise error(f"{peer.name} failed: {cause}", f"see {peer.log_path}")
        if not invitation and (invitation := _INVITATION.search(founder.log_path.read_text())):
            for joiner in joiners:
                _start_peer(joiner, "join", invitation[1], *joiner_flags)
        if (closed := len(founder.tally.accepted)) != shown:
            shown, shown_s = closed, time.monotonic()
            click.echo(f"peers: round {closed} of {rounds}", err=True)
        if time.monotonic() - shown_s > _STALL_S:
            raise LocalError(f"no round closed in {_STALL_S:g} s", f"see {founder.log_path}")
    if not result.exists():
        raise LocalError(f"the founder wrote no {result.name}", f"see {founder.log_path}")


def _start_peer(peer: Peer, *words: str) -> None:
    environment = ("env", "OMP_NUM_THREADS=1", "HF_HUB_OFFLINE=1")
    peer.start((*environment, *PSYCHE_PEER, *words, "--home", str(peer.home), *_LOCAL))
