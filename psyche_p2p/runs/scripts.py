"""The successor of a script's run, which only that script can start.

A script leaves a record in its peer's home. By that, `run continue` writes the successor where the
script looks for an unfinished run, and tells the user the command that resumes it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from psyche_p2p.common.errors import ConfigError, StorageError
from psyche_p2p.common.files import make_folder, storage_error, sync_folder
from psyche_p2p.config import RunConfig, load_run_config, run_id
from psyche_p2p.config.load import refuse_earlier_run_directory, with_changes
from psyche_p2p.node.options import RUN_FILE, SNAPSHOT_FILE
from psyche_p2p.node.run_directory import write_run_file
from psyche_p2p.node.storage.home import OWNER_KEY, Home
from psyche_p2p.node.storage.records import read_record
from psyche_p2p.node.succession.successor import Predecessor, Successor
from psyche_p2p.wire import Phase


@dataclass(frozen=True, slots=True)
class ScriptRecord:
    """How this machine's script would host the run that it trains. It holds no invite code."""

    folder: Path
    """The run's directory, which a guest does not have yet."""
    command: str | None
    """A line for the shell; None without `launch`, or if the script itself has the invite code."""
    data_hash: str


@dataclass(frozen=True, slots=True)
class ScriptSuccessor(Successor):
    """A successor that waits in a script's run directory."""

    command: str | None
    """The line for the shell that resumes it, if that is known."""

    def describe(self, earlier: Predecessor) -> str:
        config = self.config
        kept: int = config.resume.round
        taken: int = earlier.state.closed_count
        if config.optimizer.traits.deals_steps:  # a round has several
            kept = config.resume.tokens // config.data.sequence_length
            taken = earlier.state.trained_samples
        steps = f"{kept:,} of the {taken:,} steps so far"
        lines = [f"{self.options.result_dir} has a new run, with the weights after {steps}"]
        if config.script.data_hash != earlier.config.script.data_hash:
            lines.append(
                "warning: this machine has its own data, so the remaining steps train on that in "
                "place of the host's; to keep the host's rows, continue on a machine that has them"
            )
        if config.run.owner == earlier.config.run.owner:
            lines.append("guests move to it by themselves")
        else:
            lines.append("this machine is its host, and prints a new code for the others")
        if self.command is None:
            lines.append("to resume it, run the script or notebook again, without an invite code")
        else:
            lines.append(f"resume it with: {self.command}")
        return "\n".join(lines)


def require_script_record(earlier: Predecessor) -> ScriptRecord:
    """Return the record of a run's script, or raise an error if it could resume no successor."""
    if earlier.state.phase is Phase.FINISHED:
        cure = "to train longer, have the script load the model that it has saved"
        raise ConfigError("this script's run is finished", cure)
    record = read_record(ScriptRecord, earlier.folder.script)
    if record is None:
        cure = "start the script as before, and repeat this while it waits"
        raise ConfigError("this home does not know the script of its run", cure)
    refuse_earlier_run_directory(record.folder)  # this guest may once have been a host
    run_file = record.folder / RUN_FILE
    if run_file.exists() and not _is_replaceable(load_run_config(run_file), earlier):
        cause = f"{str(record.folder)!r} holds another unfinished run, or that of another peer"
        raise StorageError(cause, "move it away, and repeat this")
    return record


def _is_replaceable(found: RunConfig, earlier: Predecessor) -> bool:
    """Return True for the run that this machine has hosted, or a successor that has not begun."""
    if found.is_template:
        return found.resume.run == run_id(earlier.config).hex()
    is_host = found.run.founder == Home(earlier.folder.home).identity().peer_id
    return is_host and found.run.nonce == earlier.config.run.nonce


def place_successor(record: ScriptRecord, make: Callable[[Path], Successor]) -> ScriptSuccessor:
    """Have `make` write a successor into a new directory, and move it into the script's."""
    folder = record.folder
    make_folder(folder)
    try:
        with TemporaryDirectory(dir=folder) as temporary:
            staged = Path(temporary, "successor")
            made = make(staged)
            (staged / SNAPSHOT_FILE).replace(folder / SNAPSHOT_FILE)
            # The staged key is a link, perhaps to the very file that it would replace.
            if (staged / OWNER_KEY).exists() and not (folder / OWNER_KEY).exists():
                (staged / OWNER_KEY).replace(folder / OWNER_KEY)
        sync_folder(folder)
    except OSError as error:
        raise storage_error("cannot write", folder, error) from error
    config = with_changes(made.config, {"script.data_hash": record.data_hash})
    # The run file comes last, and is never absent: without one, the script would begin anew.
    run_file = write_run_file(folder, config)
    snapshot = folder / SNAPSHOT_FILE
    options = replace(made.options, run_file=run_file, result_dir=folder, checkpoint=snapshot)
    return ScriptSuccessor(config, options, record.command)
