"""Which run a script hosts or joins, and the directory in which a host keeps its run."""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args

from psyche_p2p.common.errors import ConfigError, LocalError
from psyche_p2p.common.files import write_atomically
from psyche_p2p.config import RunConfig, load_run_config, run_id
from psyche_p2p.config.load import refuse_earlier_run_directory
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.node.options import CHECKPOINT_FOLDER, RUN_FILE
from psyche_p2p.node.run_directory import make_run_folder, write_run_file
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.storage.home_version import open_home
from psyche_p2p.node.storage.records import write_record
from psyche_p2p.runs.create import pin_initial_weights
from psyche_p2p.runs.scripts import ScriptRecord
from psyche_p2p.script.child_node import say
from psyche_p2p.script.environment import (
    EXCHANGE_VARIABLE,
    HOST_COMMAND_VARIABLE,
    JOIN_VARIABLE,
    MACHINES_VARIABLE,
    OPTIONS_VARIABLE,
    OWN_DATA_VARIABLE,
    RUN_FOLDER,
    ExchangeName,
    parse_home,
)
from psyche_p2p.script.recipe import Recipe, count_steps, find_exchange

_FINISHED_FILE = "finished.toml"
"""What remains of a finished run, so that its host can still serve the result."""


@dataclass(frozen=True, slots=True)
class Placement:
    """A script's place in a run."""

    code: str | None
    """The invite code; None on the host."""
    machines: int
    folder: Path
    """The run's directory, which only the host has."""
    options: tuple[str, ...]
    """Further arguments of the node's command."""
    allows_own_data: bool = False
    """True if the user has said that this machine's rows may differ from the host's."""
    host_command: str | None = None
    """The line for the shell with which this script would host, if that is known."""
    exchange: ExchangeName | None = None
    """The user's choice, which holds only for a host's new run."""

    @property
    def is_host(self) -> bool:
        return self.code is None

    @property
    def is_unfinished(self) -> bool:
        """True on a host whose earlier run is there to be resumed."""
        return self.is_host and (self.folder / RUN_FILE).exists()

    @property
    def is_serving(self) -> bool:
        """True on a host that is started only to serve the result of its last run."""
        return self.is_host and "--serve" in self.options and not self.is_unfinished

    @property
    def command(self) -> tuple[str, ...]:
        """The arguments of `psyche-peer` that start the node."""
        if self.is_serving:
            return ("start", "--run-file", str(self.folder / _FINISHED_FILE), *self.options)
        if self.code is None:
            return ("start", str(self.folder), *self.options)
        return ("join", self.code, "--yes", "--script-only", *self.options)

    @property
    def home(self) -> Path:
        return parse_home(self.options)


def find_placement(
    join: str | None,
    machines: int | None,
    folder: str | Path,
    options: Sequence[str] | None,
    *,
    own_data: bool = False,
    exchange: ExchangeName | None = None,
) -> Placement:
    """Complete a script's arguments from the environment, which `psyche-peer launch` sets."""
    chosen: Any = exchange or os.environ.get(EXCHANGE_VARIABLE) or None
    if chosen not in (None, *get_args(ExchangeName)):
        raise ConfigError(f"there is no exchange {chosen!r}", "use 'gradients' or 'weights'")
    if options is None:
        options = shlex.split(os.environ.get(OPTIONS_VARIABLE, ""))
    open_home(parse_home(options))  # before the run directory is written
    placement = Placement(
        code=join or os.environ.get(JOIN_VARIABLE) or None,
        machines=machines or int(os.environ.get(MACHINES_VARIABLE) or 1),
        folder=Path(folder, RUN_FOLDER).absolute(),
        options=tuple(options),
        allows_own_data=own_data or bool(os.environ.get(OWN_DATA_VARIABLE)),
        # A script that has the code itself would join again, whatever the command.
        host_command=None if join else os.environ.get(HOST_COMMAND_VARIABLE) or None,
        exchange=chosen,
    )
    if placement.is_host:  # whose new run would replace a finished one
        refuse_earlier_run_directory(placement.folder)
    return placement


def choose_exchange(placement: Placement) -> ExchangeName:
    """Return the exchange of the run that a host resumes or serves, or else of its new one."""
    path = placement.folder / (_FINISHED_FILE if placement.is_serving else RUN_FILE)
    if path.exists():
        return find_exchange(load_run_config(path))
    return placement.exchange or "gradients"


def prepare_run(recipe: Recipe, steps: int, placement: Placement) -> bool:
    """Write the host's run with the model's weights. Return False if it is there to be resumed."""
    folder = placement.folder
    if placement.is_serving:
        if not (folder / _FINISHED_FILE).exists():
            raise ConfigError(f"--serve: no run has finished in {str(folder)!r}", "leave it out")
        return False
    if placement.is_unfinished:
        _require_resumable(recipe, steps, load_run_config(folder / RUN_FILE), folder)
        say(f"resuming the unfinished run in {str(folder)!r}; delete that to begin anew")
        return False
    config = recipe.configure(steps, placement.machines)
    weights = {
        name: parameter.detach().float().cpu().view(parameter.shape or (1,))
        for name, parameter in recipe.parameters.items()
    }
    shutil.rmtree(folder, ignore_errors=True)  # finished, or interrupted before its run file
    make_run_folder(folder)
    initial = folder / CHECKPOINT_FOLDER
    write_checkpoint(initial, config.model, weights)
    write_run_file(folder, pin_initial_weights(config, open_checkpoint(initial)))
    return True


def record_script(recipe: Recipe, run: RunConfig, placement: Placement) -> None:
    """Note in the home what `run continue` needs to make this script the host of a successor."""
    record = ScriptRecord(placement.folder, placement.host_command, recipe.data.fingerprint)
    write_record(Home(placement.home).locate_run(run_id(run)).script, record)


def retire_run(placement: Placement) -> None:
    """Empty a finished run's directory, so that the next script begins another."""
    if not placement.is_unfinished:
        return
    folder = placement.folder
    finished = (folder / RUN_FILE).read_bytes()
    shutil.rmtree(folder)
    make_run_folder(folder)
    write_atomically(folder / _FINISHED_FILE, finished)


def _require_resumable(recipe: Recipe, steps: int, run: RunConfig, folder: Path) -> None:
    cure = f"that run is unfinished in {str(folder)!r}; delete it to begin another"
    try:
        recipe.require_same(run)  # first, since another seed or batch size also changes the data
    except LocalError as error:
        raise ConfigError(error.cause, cure) from error
    if recipe.compare_data(run) is not None:
        raise ConfigError("this script has other data than the run had", cure)
    # A former guest's script may ask for other steps than its host's, and is warned as before.
    if steps != count_steps(run) and not run.resume.run:
        raise ConfigError(f"this script takes {steps:,} steps, the run {count_steps(run):,}", cure)
