"""Fine-tune with LoRA on two real peers, then with peft on one core, and compare time and loss.

The peers follow the README. The first peer trains at once, and the second joins as soon as the
invite code is printed. The second peer has neither the data nor the model, and its downloads count
towards the time. The first peer and peft have the model on disk.

Each peer is pinned to a core, and the compute is real, so the machine must be idle. The peers are
timed from `psyche-peer run create` until the adapter is saved, with the default audits. peft is
timed from the start of its process. It gets the same samples, already tokenized, in the same order
and with the same hyperparameters. Neither side merges the adapter, and peft evaluates both.

The training text is the State of the Union addresses. Forgetting is the rise of the loss on
Python's help texts. The full size takes over an hour.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics

import click
import torch
from peft import PeftModel
from tokenizers import Tokenizer
from torch import Tensor

from lab.bench.figures import (
    Figure,
    Result,
    print_figures,
    remember,
    seed_option,
    shared_options,
)
from lab.bench.network import bench_folder
from lab.bench.speedup.peft_alone import Job, load_base, split_loss
from lab.localnet.options import stop_on_signals
from lab.localnet.peer import Peer, Tally, end_all
from lab.localnet.plan import PSYCHE_PEER
from lab.simulate_training import Setting
from lab.text import read_speeches
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import ExitCode, LocalError
from psyche_p2p.common.events import Audited
from psyche_p2p.common.ids import PeerId
from psyche_p2p.config import load_run_config
from psyche_p2p.data.load import load_samples
from psyche_p2p.model.checkpoint.pretrained import find_model
from psyche_p2p.model.nn.loss import split_tokens
from psyche_p2p.node.options import ADAPTER_FOLDER, RUN_FILE, TOKENS_FOLDER

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
RANK = 8
MIN_SPEEDUP, MIN_SHARE, MAX_MORE_FORGETTING = 1.7, 0.97, 0.03
_BATCH, _LENGTH = 16, 128
_ROUNDS, _QUICK_ROUNDS = 96, 6
_MICRO_BATCH = 4
_YEARS = range(1988, 2021)
"""A little more text than one pass of the full size needs."""
_HELDOUT_SAMPLES, _OTHER_SAMPLES = 32, 16
_INVITATION = re.compile(r"join (psyche:\S+)\s")
_LOCAL = ("--yes", "--listen", "127.0.0.1", "--no-lan", "--no-upnp")
_POLL_S, _STALL_S = 0.25, 600.0


@dataclass(frozen=True, slots=True)
class Trial:
    """One comparison, and the directory of its files."""

    folder: Path
    base: Path
    rounds: int
    seed: int

    @property
    def run(self) -> Path:
        return self.folder / "peers" / "run"

    def load_setting(self) -> Setting:
        config = load_run_config(self.run / RUN_FILE)
        return Setting(config, load_samples(config, self.run / TOKENS_FOLDER), (_BATCH,))


def time_peers(trial: Trial, model: str) -> Result:
    """Create the run from a model on the hub or on disk, and train it as two users would."""
    shutil.rmtree(work := trial.run.parent, ignore_errors=True)
    work.mkdir(parents=True)
    (work / "speeches.txt").write_bytes(read_speeches(_YEARS))
    options = (
        f"--lora-rank {RANK} --batch-size {_BATCH} --sequence-length {_LENGTH} "
        f"--tokens {trial.rounds * _BATCH * _LENGTH} "
        f"--set run.seed={trial.seed} --set data.shuffle_seed={trial.seed}"
    ).split()
    options += [
        "--from",
        model,
        "--data",
        str(work / "speeches.txt"),
        "--out",
        str(trial.run),
    ]
    peers = [Peer(n, Tally(PeerId(""), 0, "trainer"), work / f"peer{n}") for n in range(2)]
    began_s, cpu_s = time.monotonic(), measure_children_s()
    run_checked(pin(0, (*PSYCHE_PEER, "run", "create", *options)))
    created_s = time.monotonic()
    with ExitStack() as stack:
        for peer in peers:
            stack.enter_context(closing(peer))
        stack.callback(end_all, peers)
        written_s = train_peers(trial, peers)
    tallies = [peer.tally for peer in peers]
    last_roots = {tally.roots[max(tally.roots)] for tally in tallies}
    accepted = Counter(map(len, tallies[0].accepted.values()))
    return {
        "wall_s": round(written_s - began_s, 1),
        "cpu_s": round(measure_children_s() - cpu_s, 1),
        "create_s": round(created_s - began_s, 1),
        "training_s": round(max(tally.training_s for tally in tallies), 1),
        "rounds": accepted.total(),
        "rounds_of_both": accepted[2],
        "audits": sum(isinstance(event, Audited) for tally in tallies for event in tally.noted),
        "roots": len(last_roots),
    }


def train_peers(
    trial: Trial, peers: Sequence[Peer], *flags: str, joiner_flags: Sequence[str] = ()
) -> float:
    """Run both peers to their exit, and return the time at which the adapter appeared."""
    start_peer(peers[0], "start", str(trial.run), "--no-merge", *flags)
    return follow_peers(peers, trial.run, trial.rounds, (*flags, *joiner_flags))


def follow_peers(
    peers: Sequence[Peer], run: Path, rounds: int, joiner_flags: Sequence[str]
) -> float:
    """Let the others join the started first peer, and wait for the exit of all.

    Returns the time at which the adapter appeared.
    """
    founder, *joiners = peers
    invitation = None
    written_s = 0.0
    shown, shown_s = None, time.monotonic()
    while any(peer.is_up for peer in peers):
        time.sleep(_POLL_S)
        for peer in peers:
            if peer.update() and peer.exit_code:
                raise LocalError(
                    f"{peer.name} failed: {peer.last_log_line()}", f"see {peer.log_path}"
                )
        if not invitation and (invitation := _INVITATION.search(founder.log_path.read_text())):
            for joiner in joiners:
                start_peer(joiner, "join", invitation[1], *joiner_flags)
        if not written_s and (run / ADAPTER_FOLDER).exists():
            written_s = time.monotonic()
        if (closed := len(founder.tally.accepted)) != shown:
            shown, shown_s = closed, time.monotonic()
            click.echo(f"peers: round {closed} of {rounds}", err=True)
        if time.monotonic() - shown_s > _STALL_S:
            raise LocalError(f"no round closed in {_STALL_S:g} s", f"see {founder.log_path}")
    if not written_s:
        raise LocalError("the founder wrote no adapter", f"see {founder.log_path}")
    return written_s


def start_peer(peer: Peer, *words: str) -> None:
    # The peers share this machine, but a friend's would not have the founder's cached model. It
    # gets that from the founder, so that the way to the hub is not part of the result.
    own_cache = ("env", f"HF_HUB_CACHE={peer.home / 'hub'}", "HF_HUB_OFFLINE=1")
    command = (*own_cache, *PSYCHE_PEER, *words, "--home", str(peer.home), *_LOCAL)
    peer.start(pin(peer.number, command))


def time_peft(trial: Trial) -> Result:
    """Train with peft on the samples of the peers' run."""
    (path := trial.folder / "peft" / "job.pt").parent.mkdir(exist_ok=True)
    torch.save(make_job(trial.load_setting(), trial.base), path)
    began_s, cpu_s = time.monotonic(), measure_children_s()
    run_checked(pin(0, (*module_command("lab.bench.speedup.peft_alone"), str(path))))
    written_s = max(file.stat().st_mtime for file in path.with_name(ADAPTER_FOLDER).iterdir())
    wall_s = time.monotonic() - began_s - (time.time() - written_s)
    return {"wall_s": round(wall_s, 1), "cpu_s": round(measure_children_s() - cpu_s, 1)}


def make_job(setting: Setting, base: Path) -> Job:
    """Describe a run to peft."""
    config, optimizer = setting.config, setting.config.optimizer
    return Job(
        base=str(base),
        rank=config.model.lora.rank,
        alpha=config.model.lora.alpha,
        seed=config.run.seed,
        adamw={
            "betas": (optimizer.adam_beta1, optimizer.adam_beta2),
            "eps": optimizer.adam_epsilon,
            "weight_decay": optimizer.weight_decay,
        },
        max_grad_norm=optimizer.max_grad_norm,
        micro_batch=_MICRO_BATCH,
        rounds=[
            (setting.compute_rate(index), *split_tokens(torch.cat(setting.load_batches(index))))
            for index in range(setting.rounds)
        ],
    )


def score(trial: Trial, adapter: Path | None) -> Result:
    """Return the loss of an adapter or of the base model, on held-out text and on other text."""
    base = trial.base
    model = load_base(str(base))
    adapted = model if adapter is None else PeftModel.from_pretrained(model, str(adapter))
    text = " ".join(" ".join(topics[name] for name in sorted(topics)).split())
    ids_n = torch.tensor(Tokenizer.from_file(str(base / "tokenizer.json")).encode(text).ids)
    other_bt = ids_n.unfold(0, _LENGTH + 1, len(ids_n) // _OTHER_SAMPLES)[:_OTHER_SAMPLES]
    heldout_bt = torch.from_numpy(trial.load_setting().samples.heldout_samples(0, _HELDOUT_SAMPLES))
    return {"heldout": measure_loss(adapted, heldout_bt), "other": measure_loss(adapted, other_bt)}


@torch.no_grad()
def measure_loss(model: torch.nn.Module, tokens_bt: Tensor) -> float:
    """Return the mean loss of a model of transformers or peft."""
    return round(sum(map(float, split_loss(model, *split_tokens(tokens_bt), _MICRO_BATCH))), 4)


def compare(base: Result, peers: Result, peft: Result, *, is_full: bool) -> Iterator[Figure]:
    """Yield the figures. Start-up outweighs a short run, whose speed therefore has no bound."""
    yield Figure("base.heldout", base["heldout"], "nats")
    for name, side in (("peers", peers), ("peft", peft)):
        yield Figure(f"{name}.wall", side["wall_s"], "s")
        yield Figure(f"{name}.cpu", side["cpu_s"], "s")
        yield Figure(f"{name}.heldout", side["heldout"], "nats")
        yield Figure(f"{name}.forgetting", side["other"] - base["other"], "nats")
    yield Figure("rounds_of_both", peers["rounds_of_both"], f"of {peers['rounds']:g}", least=1)
    yield Figure("audits", peers["audits"])
    yield Figure("distinct_roots", peers["roots"], most=1)
    yield Figure("speedup", peft["wall_s"] / peers["wall_s"], least=MIN_SPEEDUP if is_full else 0)
    gains = [base["heldout"] - side["heldout"] for side in (peers, peft)]
    yield Figure("share_of_gain", gains[0] / gains[1] if gains[1] > 0 else 0, least=MIN_SHARE)
    yield Figure(
        "more_forgetting", peers["other"] - peft["other"], "nats", most=MAX_MORE_FORGETTING
    )


def pin(number: int, command: Sequence[str]) -> tuple[str, ...]:
    return ("taskset", "-c", str(list_cores()[number]), "env", "OMP_NUM_THREADS=1", *command)


def list_cores() -> list[int]:
    """Return the cores to which a process can be pinned: none except on Linux."""
    return sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []


def run_checked(command: Sequence[str]) -> None:
    if subprocess.run(command, stdin=subprocess.DEVNULL, stdout=sys.stderr, check=False).returncode:
        raise LocalError(f"this failed: {' '.join(command)}", "see its output above")


def measure_children_s() -> float:
    """Return the CPU time of all descendants that have exited."""
    return os.times().children_user + os.times().children_system


@click.command(help=__doc__, epilog="Example: tools/bench speedup finetune --keep results --check")
@click.option(
    "--from", "model", metavar="MODEL", default=MODEL, show_default=True, help="The base model."
)
@click.option(
    "--rounds", type=click.IntRange(1), help=f"The number of rounds.  [default: {_ROUNDS}]"
)
@click.option(
    "--only",
    type=click.Choice(["peers", "peft"]),
    help="With --keep: run only one side. Run the peers first, since peft needs their run.",
)
@seed_option
@shared_options
def finetune(
    model: str, rounds: int | None, only: str | None, seed: int, keep: Path | None, **flags: bool
) -> ExitCode:
    if len(list_cores()) < 2:
        raise LocalError("pinning two peers takes Linux and two cores", "use another machine")
    stop_on_signals()
    rounds = rounds or (_QUICK_ROUNDS if flags["quick"] else _ROUNDS)
    with bench_folder(keep) as kept:
        folder = kept.absolute() / f"{Path(model).name}-{rounds}-rounds-seed-{seed}"
        trial = Trial(folder, find_model(model).absolute(), rounds, seed)
        if only == "peft" and not (folder / "peers.json").exists():
            raise click.UsageError("run --only peers first, with the same --keep")
        peers = remember(folder, "peers", lambda: time_peers(trial, model))
        peers |= remember(folder, "peers-loss", lambda: score(trial, trial.run / ADAPTER_FOLDER))
        base = remember(folder, "base-loss", lambda: score(trial, None))
        if only == "peers" and not (folder / "peft.json").exists():
            return ExitCode.OK
        peft = remember(folder, "peft", lambda: time_peft(trial))
        peft |= remember(
            folder, "peft-loss", lambda: score(trial, folder / "peft" / ADAPTER_FOLDER)
        )
    figures = compare(base, peers, peft, is_full=rounds >= _ROUNDS)
    return print_figures("speedup.finetune", figures, flags["as_json"], flags["check"])
