"""A new user's first run: the README's command against TRL's SFTTrainer and a plain script.

Of the short chats, 20 teach a name. SFTTrainer gets the same rows, reply-only loss, adapters, rate
and epochs. transformers then asks both for the name, and measures their loss on 200 unseen chats.
The speedup is against a faster rival: a plain peft loop over the run's own packed samples.

\b
  tutorial   200 chats on two peers, timed from `run create` to the last exit (20 minutes)
  one-peer   the same chats on one peer, which is only asked for the name (6 minutes)
  long-chat  like one-peer, with one chat of 900 tokens (6 minutes)

Each machine has one core, so the times need an idle machine. The friend joins when the invite code
is printed, and has neither model nor data. With --keep, `output.txt` has all that the commands have
printed, for the tutorial. --quick takes the tiny model throughout, and has no bounds.
"""

import json
import math
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path

import click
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
from lab.bench.speedup import first_task
from lab.bench.speedup.first_peers import (
    follow_peers,
    list_cores,
    measure_children_s,
    pin,
    run_checked,
    start_peer,
)
from lab.bench.speedup.first_task import QUESTIONS, Chat
from lab.bench.speedup.peft_alone import Job
from lab.localnet.options import stop_on_signals
from lab.localnet.peer import Peer, Tally, end_all
from lab.localnet.plan import PSYCHE_PEER
from lab.simulate_training import Setting
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import ExitCode, LocalError
from psyche_p2p.common.ids import PeerId
from psyche_p2p.config import load_run_config
from psyche_p2p.data.load import load_samples
from psyche_p2p.model.checkpoint.pretrained import find_model
from psyche_p2p.model.nn.loss import split_tokens
from psyche_p2p.model.nn.precision import is_bfloat16_fast
from psyche_p2p.model.spec.packing import to_ids
from psyche_p2p.node.options import ADAPTER_FOLDER, RUN_FILE, TOKENS_FOLDER
from psyche_p2p.runs.creation.plan import count_rounds

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
_EPOCHS = 2
CREATE = f"run create --from {MODEL} --data my-data/ --epochs {_EPOCHS} --out my-run"
"""The README's command."""
_PARTS = ("tutorial", "one-peer", "long-chat")
_CHATS = 200
_MICRO_BATCH = 4
_UNSEEN_CHATS = 200
_MIN_NAMED = 7
_MAX_LOSS_GAP = 0.05
_MIN_SPEEDUP = RegressionBaseline(1.0).least
_MIN_PLANNED = 0.8
_MAX_PLANNED = 1.2
"""The bounds on the speedup that `run create` predicts, as a fraction of the measured one."""


@dataclass(frozen=True, slots=True)
class Trial:
    """One model and dataset, and the directory of their results."""

    folder: Path
    model: str
    chats: list[Chat]
    unseen: list[Chat]

    @property
    def work(self) -> Path:
        """The directory in which the user types the commands."""
        return self.folder / "peers"

    @property
    def data(self) -> Path:
        return self.work / "my-data" / "chats.jsonl"

    @property
    def run(self) -> Path:
        return self.work / "my-run"

    def measure_peers(self, machines: int) -> Result:
        result = remember(self.folder, "peers", lambda: _time_peers(self, machines))
        return result | self._score("peers", self.run / ADAPTER_FOLDER)

    def measure_script(self) -> Result:
        """Train with the settings of the peers' run, which must exist."""
        adapter = self.folder / "script"
        result = remember(self.folder, "script", lambda: _time_script(self, adapter))
        return result | self._score("script", adapter)

    def _score(self, side: str, adapter: Path) -> Result:
        base = find_model(self.model)
        return remember(
            self.folder, f"{side}-score", lambda: first_task.score(base, adapter, self.unseen)
        )


def _time_peers(trial: Trial, machines: int) -> Result:
    shutil.rmtree(trial.work, ignore_errors=True)
    trial.data.parent.mkdir(parents=True)
    trial.data.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in trial.chats))
    words = [trial.model if word == MODEL else word for word in CREATE.split()]
    if trial.model != MODEL:  # the tiny one would be trained before a friend has started
        words += ["--machines", str(machines)]
    peers = [
        Peer(number, Tally(PeerId(""), 0, "trainer"), trial.work / name)
        for number, name in enumerate(("pc", "laptop")[:machines])
    ]
    began_s = time.monotonic()
    cpu_s = measure_children_s()
    plan = _create_run(words, trial.work)
    created_s = time.monotonic()
    with ExitStack() as stack:
        for peer in peers:
            stack.enter_context(closing(peer))
        stack.callback(end_all, peers)
        start_peer(
            peers[0], "start", str(trial.run), "--name", "pc", "--no-archive", "--no-replies"
        )
        steps = count_rounds(load_run_config(trial.run / RUN_FILE))
        follow_peers(peers, trial.run / ADAPTER_FOLDER, steps, ("--name", "laptop"))
    wall_s = time.monotonic() - began_s
    screens = [f"$ psyche-peer {shlex.join(words)}\n{plan}"]
    screens += [f"on {peer.home.name}:\n{peer.log_path.read_text()}" for peer in peers]
    (trial.folder / "output.txt").write_text("\n".join(screens).replace(f"{trial.work}/", ""))
    (planned,) = re.findall(r"speedup: about (\S+) times", plan)
    return {
        "wall_s": round(wall_s, 1),
        "cpu_s": round(measure_children_s() - cpu_s, 1),
        "create_s": round(created_s - began_s, 1),
        "planned_speedup": float(planned),
        "steps": steps,
        "shared_steps": sum(len(trainers) > 1 for trainers in peers[0].tally.accepted.values()),
        "roots": len({peer.tally.roots[max(peer.tally.roots)] for peer in peers}),
    }


def _create_run(words: Sequence[str], work: Path) -> str:
    """Return what `run create` prints."""
    command = pin(0, (*PSYCHE_PEER, *words))
    done = subprocess.run(command, cwd=work, capture_output=True, text=True, check=False)
    output = done.stderr + done.stdout
    click.echo(output, err=True)
    if done.returncode:
        raise LocalError("run create failed", "see its message above")
    return output


def _time_script(trial: Trial, adapter: Path) -> Result:
    config = load_run_config(trial.run / RUN_FILE)
    recipe = (config.model.lora.rank, config.model.lora.alpha, config.schedule.learning_rate)
    return _time_module("sft_alone", find_model(trial.model), trial.data, adapter, *recipe, _EPOCHS)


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


def _time_loop(trial: Trial) -> Result:
    config = load_run_config(trial.run / RUN_FILE)
    samples = load_samples(config, trial.run / TOKENS_FOLDER)
    setting = Setting(config, samples, (config.rounds.global_batch_size,))
    job = trial.folder / "loop" / "job.pt"
    job.parent.mkdir(exist_ok=True)
    work = make_job(setting, find_model(trial.model))
    # Without their marks, packed chats attend to each other. Only the loop's time is used.
    work["rounds"] = [(rate, to_ids(inputs), targets) for rate, inputs, targets in work["rounds"]]
    torch.save(work, job)
    # The peers choose their precision in the same way.
    dtype = "bfloat16" if is_bfloat16_fast(torch.device("cpu")) else "float32"
    return _time_module("peft_alone", job, dtype)


def _time_module(name: str, *arguments: object) -> Result:
    began_s = time.monotonic()
    cpu_s = measure_children_s()
    run_checked(pin(0, (*module_command(f"lab.bench.speedup.{name}"), *map(str, arguments))))
    wall_s = time.monotonic() - began_s
    return {"wall_s": round(wall_s, 1), "cpu_s": round(measure_children_s() - cpu_s, 1)}


def _compare_tutorial(trial: Trial) -> Iterator[Figure]:
    peers = trial.measure_peers(machines=2)
    loop = remember(trial.folder, "loop", lambda: _time_loop(trial))
    script = trial.measure_script()
    yield Figure("named", peers["named"], f"of {len(QUESTIONS)}", least=_MIN_NAMED)
    yield Figure("script.named", script["named"], f"of {len(QUESTIONS)}")
    yield Figure("peers.loss", peers["loss"], "nats")
    yield Figure("script.loss", script["loss"], "nats")
    yield Figure("loss_gap", peers["loss"] - script["loss"], "nats", most=_MAX_LOSS_GAP)
    yield Figure("shared_steps", peers["shared_steps"], f"of {peers['steps']:g}", least=1)
    yield Figure("distinct_roots", peers["roots"], most=1)
    yield Figure("peers.wall", peers["wall_s"], "s")
    yield Figure("loop.wall", loop["wall_s"], "s")
    speedup = loop["wall_s"] / peers["wall_s"]
    yield Figure("speedup", speedup, least=_MIN_SPEEDUP)
    planned = peers["planned_speedup"]
    yield Figure("planned", planned, least=_MIN_PLANNED * speedup, most=_MAX_PLANNED * speedup)


def _measure_part(
    part: str, folder: Path, model: str, chats: list[Chat], seed: int
) -> Iterator[Figure]:
    unseen = chats[-_UNSEEN_CHATS:]
    base = find_model(model)  # downloads it before any clock starts
    if part == "tutorial":
        rows = first_task.teach_name(chats[:_CHATS], seed)
        yield from _compare_tutorial(Trial(folder, model, rows, unseen))
        return
    rows = chats[:_CHATS]
    if part == "long-chat":
        rows[-1] = first_task.make_long_chat(base)
    trial = Trial(folder, model, first_task.teach_name(rows, seed), unseen=[])
    peer = trial.measure_peers(machines=1)
    label = part.replace("-", "_")
    yield Figure(f"{label}.steps", peer["steps"])
    yield Figure(f"{label}.named", peer["named"], f"of {len(QUESTIONS)}", least=_MIN_NAMED)


@click.command(help=__doc__, epilog="Example: tools/bench speedup first --keep results --check")
@click.option("--only", type=click.Choice(_PARTS), multiple=True, help="Run this part. Repeatable.")
@seed_option
@shared_options
def first(only: tuple[str, ...], seed: int, keep: Path | None, **flags: bool) -> ExitCode:
    if len(list_cores()) < 2:
        raise LocalError("pinning two peers takes Linux and two cores", "use another machine")
    stop_on_signals()
    figures: list[Figure] = []
    with bench_folder(keep) as kept:
        chats = first_task.read_short_chats(kept, seed)
        tiny = kept.absolute() / "tiny"
        for part in only or _PARTS:
            model = MODEL
            if flags["quick"]:
                remember(kept, "tiny", lambda: first_task.pretrain_tiny_model(tiny))
                model = str(tiny)
            folder = kept.absolute() / f"{part}-{Path(model).name}-seed-{seed}"
            figures += _measure_part(part, folder, model, chats, seed)
    if flags["quick"]:
        figures = [replace(figure, least=-math.inf, most=math.inf) for figure in figures]
    return print_figures("speedup.first", figures, flags["as_json"], flags["check"])
