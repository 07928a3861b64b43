"""One distillation by two real peers, with the commands that a user would type."""

import json
import shutil
from contextlib import ExitStack, closing
from pathlib import Path

from lab.bench.distill.months import (
    BATCH_SIZE,
    MAX_COMPLETION_TOKENS,
    PROMPT_TOKENS,
    Case,
    list_batches,
)
from lab.bench.speedup.first_peers import follow_peers, run_checked, start_peer
from lab.localnet.peer import Peer, Tally, end_all
from lab.localnet.plan import PSYCHE_PEER
from psyche_p2p.common.ids import PeerId
from psyche_p2p.config import load_run_config
from psyche_p2p.node.options import MODEL_FOLDER, RUN_FILE
from psyche_p2p.runs.creation.plan import count_rounds

_MACHINES = 2
_SAMPLE_TOKENS = PROMPT_TOKENS + MAX_COMPLETION_TOKENS
"""What a prompt counts in the run's budget."""


def distill_on_peers(
    work: Path, student: Path, teacher: Path, case: Case, rate: float, seed: int
) -> Path:
    """Train in the directory `work`, and return the resulting model's."""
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
    run_checked([*PSYCHE_PEER, "run", "create", "--full", *words])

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
        start_peer(peers[0], "start", str(run), "--no-archive", "--no-replies", own_teacher)
        follow_peers(peers, run / MODEL_FOLDER, rounds, joiner_flags=[own_teacher])
    return run / MODEL_FOLDER
