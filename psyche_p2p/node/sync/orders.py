"""The owner's side of a stopped run: queued orders, and run files that were edited.

Only a quorum can extend the block log. An order that is signed while no peer runs therefore waits
in the run's directory, and the next peer that starts there submits it.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.config.canonical import list_differences
from psyche_p2p.coordinator import State, apply_owner_command
from psyche_p2p.coordinator.log_format import BrokenLog
from psyche_p2p.coordinator.state.signed import trust
from psyche_p2p.errors import ConfigError, Rejected, StorageError, VersionError, WireError
from psyche_p2p.files import storage_error, write_atomically
from psyche_p2p.identity import Identity
from psyche_p2p.node.options import RUN_FILE
from psyche_p2p.node.storage.block_log import copied_log, read_log_head
from psyche_p2p.node.storage.home import DEFAULT_HOME, Home, RunFolder
from psyche_p2p.node.sync.catch_up import OnState, replay_own
from psyche_p2p.wire import Envelope, Phase, open_envelope, seal
from psyche_p2p.wire.commands import OwnerCommand
from psyche_p2p.wire.messages import OwnerOrder

_AMEND_OPTIONS = {"run.total_tokens": "--tokens", "schedule.learning_rate": "--learning-rate"}
_MAX_NAMED_CHANGES = 4


def sign_order(state: State, key: Identity, order: OwnerOrder) -> Envelope:
    """Sign an order with a nonce above the last. Raises Rejected if the log would refuse it."""
    order = replace(order, nonce=max(order.nonce, state.owner_nonce + 1))
    envelope = open_envelope(seal(order, state.run_id, key, state.genesis), state.run_id)
    apply_owner_command(state, OwnerCommand(order, envelope.signature), trust)
    return envelope


def queue_order(folder: RunFolder, envelope: Envelope) -> None:
    """Store a signed order for the next peer that starts in this run's directory."""
    try:
        folder.orders.mkdir(exist_ok=True)
    except OSError as error:
        raise storage_error("cannot create", folder.orders, error) from error
    write_atomically(folder.orders / f"{envelope.message.nonce:020}.order", envelope.raw)


def list_queued(folder: RunFolder, state: State) -> list[Envelope]:
    """Return the queued orders that are newer than the log's last one, oldest first."""
    queued = (_read_order(path, state) for path in sorted(folder.orders.glob("*.order")))
    return [
        envelope
        for envelope in queued
        if (envelope.genesis, envelope.sender) == (state.genesis, state.rules.owner)
        and isinstance(envelope.message, OwnerOrder)
        and envelope.message.nonce > state.owner_nonce
    ]


def _read_order(path: Path, state: State) -> Envelope:
    try:
        return open_envelope(path.read_bytes(), state.run_id)
    except (OSError, WireError) as error:
        cure = "delete it, and give the order again"
        raise StorageError(f"the queued order {str(path)!r} is damaged", cure) from error


def apply_queued(folder: RunFolder, state: State) -> State:
    """Return the state as it will be after the queued orders; void ones are skipped."""
    for envelope in list_queued(folder, state):
        with suppress(Rejected):
            command = OwnerCommand(envelope.message, envelope.signature)
            state = apply_owner_command(state, command, trust)
    return state


def read_local_state(folder: RunFolder, on_state: OnState = lambda _: None) -> State:
    """Replay a run's local block log and its queued orders."""
    with copied_log(folder.log) as log:
        return apply_queued(folder, replay_own(log, on_state))


def find_original(config: RunConfig, home: Home) -> RunConfig:
    """Return the configuration with which a run file's run began in this home, else `config`.

    An edited file has another run id. Its run is recognized by name, owner and first round; the
    last tells it from a run that `run continue` made.
    """

    def identify(of: RunConfig) -> tuple[str, str, int]:
        return of.run.name, of.run.owner, of.resume.round

    folders = [] if home.knows(run_id(config)) else home.known_runs()
    for folder in sorted(folders, key=lambda run: -run.log.stat().st_mtime):
        with suppress(BrokenLog, VersionError):
            original = read_log_head(folder.log).config
            if identify(original) == identify(config):
                return original
    return config


def resolve_run_file(config: RunConfig, run_file: Path, home: Home) -> RunConfig:
    """Return the configuration to start: the original one, if amendments cover the file's edits.

    Raises:
        ConfigError: The file was edited, and starting it would abandon trained rounds.
    """
    original = find_original(config, home)
    if original is config:
        return config
    state = read_local_state(home.locate_run(run_id(original)))
    ordered = {("run.total_tokens", entry.total_tokens) for entry in state.amendments}
    rates = {("schedule.learning_rate", entry.learning_rate) for entry in state.amendments}
    edits = {
        key: (old, new)
        for key, (old, new) in list_differences(original, config).items()
        if key not in _AMEND_OPTIONS or (key, new) not in ordered | rates
    }
    if not edits:
        return original
    if state.closed_count == state.rules.first_round:
        return config
    changes = (f"{key} from {old!r:.40} to {new!r:.40}" for key, (old, new) in edits.items())
    raise ConfigError(
        f"{run_file} was edited after round {state.closed_count}, and would start from the "
        f"beginning: it changes {_list_some(changes)}",
        _advise(state, {key: new for key, (_, new) in edits.items()}, run_file, home),
    )


def advise_continuing(state: State, home: Home, tokens: int | None) -> str:
    """Return the remedy for a finished run that should have been longer."""
    last = max(home.locate_run(state.run_id).checkpoints.glob("round-*"), default="CHECKPOINT")
    command = f"psyche-peer run continue {shlex.quote(str(last))} --tokens {tokens or 'N'}"
    return f"train on in a new run: {command} --out DIR"


def _advise(state: State, edits: dict[str, Any], run_file: Path, home: Home) -> str:
    anew = "to start anew, change run.name too"
    if state.phase is Phase.FINISHED:
        advice = advise_continuing(state, home, edits.get("run.total_tokens"))
        return f"{anew}; that run is finished, so {advice}"
    if state.rules.owner is None:
        return f"undo that, since only a run with an owner can be amended; {anew}"
    if fixed := [key for key in edits if key not in _AMEND_OPTIONS]:
        return f"undo the change of {_list_some(fixed)}, which no amendment can make; {anew}"
    place = run_file.parent if run_file.name == RUN_FILE else run_file
    options = " ".join(f"{_AMEND_OPTIONS[key]} {value}" for key, value in edits.items())
    if (root := home.key_path.parent) != DEFAULT_HOME.expanduser():
        options += f" --home {shlex.quote(str(root))}"
    return f"{anew}; to go on, run: psyche-peer run amend {shlex.quote(str(place))} {options}"


def _list_some(items: Iterable[str]) -> str:
    listed = list(items)
    more = len(listed) - _MAX_NAMED_CHANGES
    return ", ".join(listed[:_MAX_NAMED_CHANGES]) + (f" and {more} more" if more > 0 else "")
