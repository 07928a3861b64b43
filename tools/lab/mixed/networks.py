"""The methods that run as paced processes on emulated links: psyche-p2p and hivemind."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean

import torch
from pydantic import TypeAdapter

from lab.localnet.network import LocalNetwork, train_to_end
from lab.localnet.plan import make_run_config
from lab.mixed.computed import Moment
from lab.mixed.setting import SEQUENCE_LENGTH, WARMUP, Recipe, Setting
from lab.trainer.recorder import read_notes
from lab.wan.network import Wan
from psyche_p2p.config import RunConfig
from psyche_p2p.errors import LocalError

ENTRY_FILE = "entry.json"
_CHECKPOINTS = 24
_UTILIZATION = 0.89
"""The expected share of the time left by audits and overhead, to size a run in advance."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A method's entry in a contest."""

    setting: Setting
    recipe: Recipe

    @property
    def checkpoint_every_s(self) -> float:
        return self.setting.seconds / _CHECKPOINTS


def plan_run(entry: Entry) -> RunConfig:
    """Return a psyche-p2p run whose rounds take the recipe's period, and that fills the time."""
    setting, recipe = entry.setting, entry.recipe
    machines = setting.list_machines()
    steps = max(1, round(recipe.period_s / machines[0].time_s(recipe.batch)))
    batch = sum(machine.count_samples(recipe.period_s, steps) for machine in machines)
    samples = batch * max(1, int(_UTILIZATION * setting.seconds / recipe.period_s))
    changes = (
        f"rounds.global_batch_size_start={batch}",
        f"rounds.global_batch_size_end={batch}",
        f"optimizer.local_steps={steps}",
        f"optimizer.sign_step_scale={recipe.sign_step_scale}",
        f"schedule.learning_rate={recipe.learning_rate}",
        f"schedule.warmup_tokens={round(WARMUP * samples) * SEQUENCE_LENGTH}",
    )
    return make_run_config(setting.make_config(samples), setting.plan, None, changes)


def train_psyche(entry: Entry, folder: Path) -> Iterator[Moment]:
    """Train with real peers, and yield the fastest one's checkpoints."""
    setting, config = entry.setting, plan_run(entry)
    arguments = {
        number: replace(
            machine.pacing,
            checkpoints=folder / f"checkpoints{number}",
            checkpoint_every_s=entry.checkpoint_every_s,
        ).peer_arguments()
        for number, machine in enumerate(setting.list_machines())
    }
    with Wan([setting.profile] * len(arguments), seed=setting.seed) as wan:
        train_to_end(LocalNetwork(setting.plan, config, folder, wan, arguments=arguments))
    return _read_checkpoints(folder)


def train_hivemind(entry: Entry, folder: Path) -> Iterator[Moment]:
    """Train with hivemind's optimizer, and yield the fastest machine's checkpoints."""
    (folder / ENTRY_FILE).write_bytes(TypeAdapter(Entry).dump_json(entry))
    links = [entry.setting.profile] * len(entry.setting.list_machines(entry.recipe))
    with ExitStack() as stack, Wan(links, seed=entry.setting.seed) as wan:
        processes = []
        for number, address in enumerate(wan.addresses):
            program = (sys.executable, "-m", "lab.mixed.hivemind_peer")
            command = wan.command(number, (*program, str(folder), str(number), address))
            log = stack.enter_context((folder / f"peer{number}.log").open("wb"))
            # as our peers are started: Linux shares the CPU between sessions first
            process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
            processes.append(stack.enter_context(process))
        while None in (codes := [process.poll() for process in processes]) and not any(codes):
            time.sleep(0.5)
    if any(codes):
        raise LocalError(f"hivemind ended with {codes}", f"look at the logs in {folder}")
    return _read_checkpoints(folder)


def _read_checkpoints(folder: Path) -> Iterator[Moment]:
    """Yield the first machine's checkpoints, with the mean traffic of all at the end."""
    sent_bytes = fmean(read_notes(each)[-1].sent_bytes for each in folder.glob("checkpoints*"))
    for note in read_notes(folder / "checkpoints0"):
        weights = torch.load(folder / "checkpoints0" / note.file)
        yield Moment(note.seconds, round(sent_bytes), weights)
