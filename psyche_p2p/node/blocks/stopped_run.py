"""A run as a stopped peer's home has it: its state, its payouts, and edits of its run file.

The log of a finished run takes no more blocks. The owner's orders that mark it as paid therefore
stay beside the log as confirmations, where `run payout` and `run continue` read them.
"""

from contextlib import suppress
from pathlib import Path
from typing import Any

from psyche_p2p.common.errors import ConfigError, Rejected, StorageError, VersionError, WireError
from psyche_p2p.common.files import write_atomically
from psyche_p2p.common.text import show_some
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.config.canonical import list_differences
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.log_format import BrokenLog
from psyche_p2p.coordinator.state.payouts import mark_paid
from psyche_p2p.node.blocks.catch_up import replay_own
from psyche_p2p.node.founding import copy_founding, records_founding
from psyche_p2p.node.options import RUN_FILE
from psyche_p2p.node.status.stalls import advise_continuing
from psyche_p2p.node.storage.block_log import copied_log, read_log_head
from psyche_p2p.node.storage.home import Home, RunFolder, format_command
from psyche_p2p.wire import Envelope, Phase, open_envelope
from psyche_p2p.wire.messages import OwnerOrder, Payout

_AMEND_OPTIONS = {
    "run.total_tokens": "--tokens",
    "schedule.learning_rate": "--learning-rate",
    "rounds.max_speed_ratio": "--max-speed-ratio",
}
_MAX_NAMED_CHANGES = 4
_CONFIRMATION = ".paid"


def read_local_state(folder: RunFolder) -> State:
    """Replay a run's local block log and its confirmations."""
    with copied_log(folder.log) as log:
        return apply_confirmations(folder, replay_own(log, lambda _: None))


def keep_confirmation(folder: RunFolder, signed: Envelope) -> None:
    """Store the owner's order that marks a statement of a finished run as paid."""
    # Padded with zeros, so that the names sort by epoch.
    name = f"{signed.message.payout.until_epoch:010}{_CONFIRMATION}"
    write_atomically(folder.root / name, signed.raw)


def apply_confirmations(folder: RunFolder, state: State) -> State:
    """Return the last state of a log, with the statements that were paid after the run's end."""
    paths = sorted(folder.root.glob(f"*{_CONFIRMATION}"))
    try:
        for path in paths:
            state = mark_paid(state, open_confirmation(path.read_bytes(), state))
    except (OSError, WireError, Rejected) as error:
        remedy = "delete it, and repeat the `run payout --paid` of its statement"
        raise StorageError(f"the confirmation {str(path)!r} is damaged", remedy) from error
    return state


def open_confirmation(confirmation: bytes, state: State) -> Payout:
    """Return the payout that the run's owner has signed, or raise WireError or Rejected."""
    signed = open_envelope(confirmation, state.run_id)
    order = signed.message
    is_owners = signed.sender == state.rules.owner
    if not (is_owners and signed.is_of(state.genesis) and isinstance(order, OwnerOrder)):
        raise Rejected("this is not an order of the run's owner")
    if order.payout is None:
        raise Rejected("this order marks nothing as paid")
    return order.payout


def find_original(config: RunConfig, home: Home) -> RunConfig:
    """Return the configuration with which a run file's run began in this home, else `config`.

    The file may have been edited. A founded run is recognized by its nonce. A template, which has
    none, is matched by name, by predecessor and, if it names one, by owner.
    """

    def is_original(other: RunConfig) -> bool:
        if not config.is_template:
            return other.run.nonce == config.run.nonce
        is_same_owner = not config.run.owner or other.run.owner == config.run.owner
        is_same_name = other.run.name == config.run.name
        return is_same_name and is_same_owner and other.resume.run == config.resume.run

    if home.knows(run_id(config)):  # the file is not edited
        return config
    for folder in sorted(home.known_runs(), key=lambda run: -run.log.stat().st_mtime):
        with suppress(BrokenLog, VersionError):
            original = read_log_head(folder.log).config
            if is_original(original):
                return original
    return config


def resolve_run_file(config: RunConfig, run_file: Path, home: Home) -> RunConfig:
    """Return the run that a file stands for in this home, or else a template for a new run.

    Raises:
        ConfigError: The file was edited, and starting it would abandon trained rounds.
    """
    if config.is_template and records_founding(run_file):
        return config
    original = find_original(config, home)
    if original is config:
        return config
    edits = list_differences(original, copy_founding(original, config))
    if not edits:
        return original
    state = read_local_state(home.locate_run(run_id(original)))
    if state.closed_count == state.rules.first_round or "run.name" in edits:
        # No trained round would be lost, or the new name asks for a new run.
        template = config.as_template()
        return config if config.is_template else resolve_run_file(template, run_file, home)
    changes = (f"{key} from {old!r:.40} to {new!r:.40}" for key, (old, new) in edits.items())
    raise ConfigError(
        f"{run_file} was edited after round {state.closed_count}, and would start from the "
        f"beginning: it changes {show_some(changes, _MAX_NAMED_CHANGES)}",
        _advise(state, {key: new for key, (_, new) in edits.items()}, run_file, home),
    )


def advise_lengthening(state: State, home: Home, total_tokens: int | None) -> str:
    """Return the remedy for a finished run that should have been longer."""
    more = max(0, (total_tokens or 0) - state.trained_tokens)
    folder = home.locate_run(state.run_id)
    is_default = folder == home.newest_run()
    command = advise_continuing(home.path, None if is_default else folder.root)
    if more:
        command += f" --more-tokens {more}"
    return f"continue training in a successor run: {command}"


def _advise(state: State, edits: dict[str, Any], run_file: Path, home: Home) -> str:
    """Return the remedy for an edited run file; `edits` maps each changed key to its new value."""
    anew = "to start from scratch, change run.name too"
    if state.phase is Phase.FINISHED:
        advice = advise_lengthening(state, home, edits.get("run.total_tokens"))
        return f"{anew}; that run is finished, so {advice}"
    if state.rules.owner is None:
        return f"undo the edit, since only a run with an owner can be amended; {anew}"
    if fixed := [key for key in edits if key not in _AMEND_OPTIONS]:
        named = show_some(fixed, _MAX_NAMED_CHANGES)
        return f"undo the change of {named}, which cannot be amended; {anew}"
    place = run_file.parent if run_file.name == RUN_FILE else run_file
    options = [word for key, value in edits.items() for word in (_AMEND_OPTIONS[key], str(value))]
    amend = format_command("run", "amend", place, *options, home=home.path)
    return f"{anew}; to continue the run, undo the edit, start the peer, and then run: {amend}"
