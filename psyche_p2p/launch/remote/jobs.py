"""What the workers of `launch --on` run, and on which device."""

from __future__ import annotations

import hashlib
import os
import re
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.text import MAX_NAME_CHARACTERS
from psyche_p2p.launch.launcher.interpreter import Interpreter
from psyche_p2p.launch.remote.arguments import read_arguments
from psyche_p2p.launch.remote.machines import Device, Machine
from psyche_p2p.launch.remote.messages import Job
from psyche_p2p.launch.remote.selection import Selection, select_files
from psyche_p2p.launch.script.environment import PYTHON_VARIABLE

_VISIBLE_CARDS = "CUDA_VISIBLE_DEVICES"


@dataclass(frozen=True, slots=True)
class Plan:
    """The job of each machine, and the files that all of them get."""

    jobs: dict[Machine, Job]
    selection: Selection
    python: Interpreter
    """The Python of the host's script."""


def read_variables(texts: Sequence[str]) -> dict[str, str]:
    """Parse the values of `--env`, or raise ConfigError."""
    variables = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not name.isidentifier() or not (equals or name in os.environ):
            # The text is not repeated: `--env $HF_TOKEN` is an easy mistake.
            remedy = "write --env NAME for an exported variable, or --env NAME=VALUE"
            raise ConfigError("--env names a variable that is not set", remedy)
        variables[name] = value if equals else os.environ[name]
    return variables


def plan_script(
    machines: Sequence[Machine],
    options: Sequence[str],
    words: Sequence[str],
    variables: Mapping[str, str],
    home: Path,
    python: Interpreter,
) -> Plan:
    """Plan the workers of `launch OPTIONS WORDS`, of which the first word is the script."""
    root = Path.cwd()
    arguments = read_arguments(words, root)
    selection = select_files(root, arguments, home)
    jobs = {}
    for machine in machines:
        job = Job(
            [*options, f"--name={_name_machine(machine)}", "--", *arguments.words],
            dict(variables),
            _name_folder(root, home, machine),
            selection.listing,
            arguments.outside,
        )
        if isinstance(machine, Device):
            job.variables[PYTHON_VARIABLE] = python.executable
            job.variables.update(_show_only(machine.card))
            job = replace(job, source=str(root), needs_gpu=machine.card is not None)
        jobs[machine] = job
    return Plan(jobs, selection, python)


def choose_hosts_card(machines: Sequence[Machine]) -> dict[str, str]:
    """Return the variables with which the host's script sees only the first card without a worker.

    A Trainer that saw two would train on both, with twice the batch.
    """
    taken = {machine.card for machine in machines if isinstance(machine, Device)}
    if not taken:
        return {}
    if 0 in taken:
        raise ConfigError("--on cuda:0 is the GPU that the host's script uses", "write --on cuda:1")
    return _show_only(0)


def _show_only(card: int | None) -> dict[str, str]:
    if card is None:
        return {_VISIBLE_CARDS: "", "ACCELERATE_USE_CPU": "true"}  # the latter hides a Mac's GPU
    visible = os.environ.get(_VISIBLE_CARDS)
    if visible is None:
        return {_VISIBLE_CARDS: str(card)}
    cards = visible.split(",")
    if card >= len(cards):
        raise ConfigError(f"{_VISIBLE_CARDS}={visible} leaves no cuda:{card}", "unset it")
    return {_VISIBLE_CARDS: cards[card]}


def _name_machine(machine: Machine) -> str:
    return machine.name.rpartition("@")[2][:MAX_NAME_CHARACTERS]


def _name_folder(root: Path, home: Path, machine: Machine) -> str:
    """Name a folder that no other host uses, and no other worker with the same network disk."""
    key = ascii((socket.gethostname(), str(root), str(home.resolve()), machine.name))
    digest = hashlib.sha256(key.encode()).hexdigest()[:12]
    return f"{re.sub(r'[^A-Za-z0-9]+', '-', root.name)[:32]}-{digest}"
