"""Train with GRPO on two real peers, then with TRL on one core, and compare the time for 12 rounds.

SmolLM2-135M learns to count down, in completions of 16 tokens. Both sides have the same prompts and
hyperparameters, and never see a prompt twice. The final reward is the mean of the last three
rounds.

The peers are timed from `psyche-peer run create`, with the default audits, and TRL from the start
of its process. The first peer waits for the second, which has the model on disk. Each peer is
pinned to a core, so the machine must be idle. The benchmark takes ten minutes.
"""

from __future__ import annotations

import json
import math
import shutil
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import fmean
from typing import Any

import click
import numpy as np
import torch

from lab.bench.figures import (
    Figure,
    RegressionBaseline,
    Result,
    print_figures,
    remember,
    seed_option,
    shared_options,
)
from lab.bench.network import bench_folder
from lab.bench.report import median_ratio, time_in_turns
from lab.bench.speedup import grpo_task
from lab.bench.speedup.finetune import MODEL, RANK, Trial, pin, run_checked, train_peers
from lab.bench.speedup.peft_alone import load_base
from lab.localnet.options import stop_on_signals
from lab.localnet.peer import Peer, Tally, end_all
from lab.localnet.plan import PSYCHE_PEER
from psyche_p2p.annotators.sampler import CachedSampler, Decoding, Noise, Prompt
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import PeerId, RunId
from psyche_p2p.model.checkpoint.pretrained import find_model
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.nn.transformer import model_from_state

GOAL = 0.8
_MIN_SPEEDUP = RegressionBaseline(1.41).least
_MIN_REWARD = RegressionBaseline(0.78).least
MAX_FIRST_ROUND = 0.7 * 89 / 37
"""The most time to the first round's end, as a multiple of TRL's, which stands for the machine's
speed. It is 0.7 of what commit 06e6bf00 took: 89 s where TRL took 37.
"""
_PROMPTS, _GROUP, _TOKENS, _LENGTH, _RATE = 4, 8, 16, 64, 1e-3
_ROUNDS, _TIMED_ROUNDS, _QUICK_ROUNDS, _WINDOW = 16, 12, 4, 3
_ROWS = [
    {"prompt": f"{words} {start},", "start": start}
    for words in ("Count down:", "Backwards:", "Countdown:")
    for start in range(14, 100)
]


def time_peers(trial: Trial) -> Result:
    """Create the run, and train it as two users would."""
    shutil.rmtree(work := trial.run.parent, ignore_errors=True)
    work.mkdir(parents=True)
    (work / "prompts.json").write_text(json.dumps(_ROWS))
    options = (
        f"--lora-rank {RANK} --machines 2 --batch-size {_PROMPTS} --sequence-length {_LENGTH} "
        f"--tokens {trial.rounds * _PROMPTS * _LENGTH} --max-completion-length {_TOKENS} "
        f"--learning-rate {_RATE} --set schedule.kind=constant --set schedule.warmup_tokens=0 "
        f"--set run.seed={trial.seed} --set data.shuffle_seed={trial.seed}"
    ).split()
    own = ("--reward", grpo_task.__file__)
    places = (
        "--from",
        str(trial.base),
        "--data",
        str(work / "prompts.json"),
        "--out",
        str(trial.run),
    )
    peers = [Peer(n, Tally(PeerId(""), 0, "trainer"), work / f"peer{n}") for n in range(2)]
    began_s = time.time()
    run_checked(pin(0, (*PSYCHE_PEER, "run", "create", *options, *own, *places)))
    with ExitStack() as stack:
        for peer in peers:
            stack.enter_context(closing(peer))
        stack.callback(end_all, peers)
        train_peers(trial, peers, *own, joiner_flags=("--base", str(trial.base)))
    tallies = [peer.tally for peer in peers]
    curve = []
    for index, closed_ms in sorted(tallies[0].closed_ms.items()):
        shares = [(t.losses[index], t.batch_tokens[index]) for t in tallies if index in t.losses]
        losses, sizes = zip(*shares, strict=True)
        curve.append((closed_ms / 1000, 1 - float(np.average(losses, weights=sizes))))
    return _summarize(began_s, curve)


def time_trl(trial: Trial) -> Result:
    """Train with TRL on the same prompts."""
    (job := trial.folder / "trl" / "job.json").parent.mkdir(parents=True, exist_ok=True)
    recipe = {
        "output_dir": str(job.parent),
        "max_steps": trial.rounds,
        "per_device_train_batch_size": _PROMPTS * _GROUP,
        "num_generations": _GROUP,
        "max_completion_length": _TOKENS,
        "learning_rate": _RATE,
        "seed": trial.seed,
    }
    job.write_text(json.dumps([recipe, str(trial.base), _ROWS]))
    began_s = time.time()
    run_checked(pin(0, (*module_command("lab.bench.speedup.trl_alone"), str(job))))
    return _summarize(began_s, json.loads(job.with_name("curve.json").read_text()))


def _summarize(began_s: float, curve: Sequence[Sequence[float]]) -> Result:
    times_s, rewards = zip(*curve, strict=True)
    means = [fmean(rewards[at - _WINDOW : at]) for at in range(_WINDOW, len(rewards) + 1)]
    last = next((at + _WINDOW - 1 for at, mean in enumerate(means) if mean >= GOAL), None)
    return {
        "first_reward": rewards[0],
        "last_reward": means[-1],
        "round_s": (times_s[-1] - times_s[0]) / (len(curve) - 1),
        "first_round_s": times_s[0] - began_s,
        "timed_rounds_s": times_s[:_TIMED_ROUNDS][-1] - began_s,
        "goal_rounds": math.inf if last is None else last + 1,
        "goal_s": math.inf if last is None else times_s[last] - began_s,
    }


def compare_generation(base: Path) -> Result:
    """Time the sampler against transformers' batched `generate`, on rollouts that never stop."""
    torch.set_num_threads(1)
    checkpoint, prompts_bt = open_checkpoint(base), torch.arange(100, 164).view(_PROMPTS, -1)
    sampler = CachedSampler(model_from_state(checkpoint.config, checkpoint.read_state()))
    prompts = [Prompt(at, row.numpy(), _TOKENS, _GROUP) for at, row in enumerate(prompts_bt)]
    theirs: Any = load_base(str(base)).eval()
    lengths = {"min_new_tokens": _TOKENS, "max_new_tokens": _TOKENS, "use_cache": True}

    def sample() -> object:
        noise = Noise(RunId(bytes(32)), 0, checkpoint.config.vocab_size, torch.device("cpu"))
        return sampler.sample(prompts, Decoding(noise))

    def generate() -> object:
        return theirs.generate(
            prompts_bt, do_sample=True, top_k=0, num_return_sequences=_GROUP, **lengths
        )

    seconds = time_in_turns({"ours": sample, "theirs": generate}, repeats=2)
    return {"speedup": median_ratio(seconds["theirs"], seconds["ours"])}


@click.command(help=__doc__, epilog="Example: tools/bench speedup grpo --check")
@seed_option
@shared_options
def grpo(seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    stop_on_signals()
    with bench_folder(keep) as kept:
        rounds = _QUICK_ROUNDS if quick else _ROUNDS
        (folder := kept.absolute() / f"grpo-{rounds}-rounds-seed-{seed}").mkdir(exist_ok=True)
        trial = Trial(folder, find_model(MODEL).absolute(), rounds, seed)
        sides = {
            "peers": remember(folder, "peers", lambda: time_peers(trial)),
            "trl": remember(folder, "trl", lambda: time_trl(trial)),
        }
        generation = remember(folder, "generation", lambda: compare_generation(trial.base))
    figures = [Figure(f"{side}.{key}", sides[side][key]) for side in sides for key in sides[side]]
    figures.append(Figure("generation", generation["speedup"], least=1))
    peers, trl = sides["peers"], sides["trl"]
    first_round = peers["first_round_s"] / trl["first_round_s"]
    figures.append(Figure("first_round", first_round, "times TRL's", most=MAX_FIRST_ROUND))
    if not quick:
        figures.append(Figure("reward", peers["last_reward"], least=_MIN_REWARD))
        speedup = trl["timed_rounds_s"] / peers["timed_rounds_s"]
        figures.append(Figure("speedup", speedup, least=_MIN_SPEEDUP))
    return print_figures("speedup.grpo", figures, as_json, check)
