"""`psyche-peer inspect log`: show a stored block log, or verify it from genesis."""

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.network import home_option
from psyche_p2p.cli.options import PATH
from psyche_p2p.cli.terminal import name_peer, show_steps
from psyche_p2p.common.errors import ExitCode, Rejected, StorageError
from psyche_p2p.common.files import storage_error
from psyche_p2p.common.ids import PeerId, Tier, short_id
from psyche_p2p.consensus import InvalidChain
from psyche_p2p.consensus.anchors import verify_entries
from psyche_p2p.coordinator import AnyCommand, State, decode_command, decode_state, state_root
from psyche_p2p.coordinator.log_format import (
    MAX_LOG_FRAME_BYTES,
    BrokenLog,
    LogHead,
    begin_log,
    decode_log_entries,
    decode_log_head,
)
from psyche_p2p.node.storage.home import RunFolder
from psyche_p2p.node.storage.home_version import open_home, open_newest_run
from psyche_p2p.wire import DecidedBlock, FrameDecoder
from psyche_p2p.wire.commands import (
    Admit,
    CloseRound,
    EjectForCommitments,
    EjectForVotes,
    OwnerCommand,
    RecordAbsence,
    RecordVerdict,
    Release,
)
from psyche_p2p.wire.messages import Anchor, Block

_CHUNK_BYTES = 1 << 18
_LINE = "{:>7}  {:19}  {:>4}  {:20}  {:10}  {}"
_HEADING = _LINE.format("height", "time (UTC)", "view", "proposer", "state root", "commands")


def _find_log(path: Path) -> Path:
    """Resolve a log file, a run directory, or a home directory (its newest run) to a log file."""
    folder = path.expanduser()
    if not folder.is_dir():
        return folder
    if RunFolder(folder).log.is_file():
        open_home(folder.absolute().parent.parent)  # HOME/runs/RUN
        return RunFolder(folder).log
    return open_newest_run(folder).log


@click.command(epilog="Example: psyche-peer inspect log --json | tail -n 1")
@click.argument("path", metavar="[FILE|HOME]", type=PATH, required=False)
@home_option("Without an argument: the state directory whose newest run is shown.")
@click.option(
    "--verify",
    is_flag=True,
    help="Replay the log from genesis, checking every certificate, signature and state root. For "
    "pruned blocks, the certified state snapshot (anchor) that replaces them is checked.",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON, with the hashes of the updates.")
def log(path: Path | None, home: Path, verify: bool, as_json: bool) -> int:
    """Print or verify a run's block log, which is its history as agreed by consensus.

    The argument is a log FILE, or a state directory (HOME) whose newest run is shown. Each line of
    the output is one block.

    A peer is admitted again whenever it reports a new speed or rejoins. A state root is the hash of
    the replicated state after a block; `inspect blob` lists the hashes of updates.

    Exit codes: 0: valid. 3: the log has another protocol version. 11: a block is corrupted or
    invalid; the error names it and the reason.
    """
    path = open_newest_run(home).log if path is None else _find_log(path)
    if verify:
        return _verify(path, as_json=as_json)
    return _show(path, as_json=as_json)


def _show(path: Path, *, as_json: bool) -> int:
    try:
        # A progress bar would run into the printed lines.
        with _read_frames(path, shows_progress=False) as frames:
            lines = _BlockLines(decode_log_head(frames))
            if not as_json:
                click.echo(_HEADING)
            height = 0
            for entry in decode_log_entries(frames):
                if isinstance(entry, DecidedBlock):
                    line = json.dumps(_describe(entry)) if as_json else lines.format(entry.block)
                    click.echo(line)
                elif entry.block.height > height:
                    lines.on_gap(entry)
                    pruned = f"blocks {height + 1} to {entry.block.height} are pruned"
                    # With --json, standard output holds nothing but JSON.
                    click.echo(f"{pruned}: an anchor replaces them", err=as_json)
                height = max(height, entry.block.height)
    except BrokenLog as broken:
        return _report(path, broken)
    return ExitCode.OK


def _verify(path: Path, *, as_json: bool) -> int:
    try:
        head, state = verify_log(path)
    except BrokenLog as broken:
        if as_json:
            values = {"valid": False, "height": broken.height, "reason": broken.reason}
            click.echo(json.dumps(values))
        return _report(path, broken)
    click.echo(json.dumps(_summary(state)) if as_json else _summary_line(path, head, state))
    return ExitCode.OK


def verify_log(
    path: Path, on_state: Callable[[State], None] = lambda _: None
) -> tuple[LogHead, State]:
    """Replay a log file, verifying everything. Raises BrokenLog at the first invalid block."""
    with _read_frames(path, shows_progress=sys.stderr.isatty()) as frames:
        head = decode_log_head(frames)
        state = begin_log(head)
        try:
            states = verify_entries(state, decode_log_entries(frames))
            for state in states:
                on_state(state)
        except InvalidChain as invalid:
            raise BrokenLog(invalid.height, invalid.reason) from invalid
    return head, state


@contextmanager
def _read_frames(path: Path, *, shows_progress: bool) -> Iterator[Iterator[bytes]]:
    """Yield the frames of a log file."""
    try:
        size_bytes = path.stat().st_size
        with show_steps("reading", size_bytes, hidden=not shows_progress) as advance:
            yield _frames(path, advance)
    except FileNotFoundError as error:
        raise StorageError(f"{path}: no such file", "check the path") from error
    except BrokenPipeError:  # from standard output, not from the log file
        raise
    except OSError as error:
        raise storage_error("cannot read", path, error) from error


def _frames(path: Path, advance: Callable[[int], None]) -> Iterator[bytes]:
    decoder = FrameDecoder(MAX_LOG_FRAME_BYTES)
    with path.open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            yield from decoder.feed(chunk)
            advance(len(chunk))
    decoder.finish()


def _describe(decided: DecidedBlock) -> dict[str, Any]:
    block = decided.block
    commands = [_decode(data) for data in block.commands]
    return {
        "height": block.height,
        "time": datetime.fromtimestamp(block.time_ms / 1000, UTC).isoformat(),
        "view": block.view,
        "proposer": block.proposer,
        "signatures": len(decided.certificate.signatures),
        "state_root": block.state_root.hex(),
        "commands": [_name_command(command) for command in commands],
        "updates": [
            {
                "round": command.round,
                "slot": contribution.slot,
                "blob": contribution.blob_hash.hex(),
            }
            for command in commands
            if isinstance(command, CloseRound)
            for contribution in command.contributions
        ],
    }


def _decode(data: bytes) -> AnyCommand | None:
    try:
        return decode_command(data)
    except Rejected:
        return None


def _name_command(command: AnyCommand | None) -> str:
    if command is None:
        return "(not a command)"
    name = type(command).__name__
    if isinstance(command, OwnerCommand):
        return f"{name} {command.order.action.name.lower()}"
    if not isinstance(command, CloseRound):
        return name
    return f"{name} {command.round}"


class _BlockLines:
    """Formats consecutive blocks, with the peers' names that the log has stated so far."""

    def __init__(self, head: LogHead) -> None:
        self._config = head.config
        self._names = {admit.peer: admit.join.name for admit in head.genesis.members}

    def on_gap(self, anchor: Anchor) -> None:
        """Take the names of the peers that joined in pruned blocks from their anchor."""
        state = decode_state(anchor.state, self._config)
        self._names.update((account.peer, account.name) for account in state.accounts)

    def format(self, block: Block) -> str:
        time = datetime.fromtimestamp(block.time_ms / 1000, UTC)
        commands = [self._describe(_decode(data)) for data in block.commands]
        return _LINE.format(
            block.height,
            f"{time:%Y-%m-%d %H:%M:%S}",
            block.view,
            self._name(block.proposer),
            short_id(block.state_root),
            ", ".join(commands),
        )

    def _describe(self, command: AnyCommand | None) -> str:
        kind = _name_command(command)
        match command:
            case Admit():
                again = " again" if command.peer in self._names else ""
                self._names[command.peer] = command.join.name
                speed = command.join.capabilities.tokens_per_s
                at_speed = f" at {speed:,} tokens/s" if speed else ""
                return f"{kind} {self._name(command.peer)}{again}{at_speed}"
            case Release() | RecordAbsence() | EjectForVotes() | EjectForCommitments():
                return f"{kind} {self._name(command.peer)}"
            case RecordVerdict(verdict=verdict):
                outcome = "FAILED" if verdict.is_failed else "passed"
                return f"{kind} {self._name(verdict.peer)} {outcome} in round {verdict.round}"
            case _:
                return kind

    def _name(self, peer: PeerId) -> str:
        return name_peer(peer, self._names.get(peer))


def _summary(state: State) -> dict[str, Any]:
    return {
        "valid": True,
        "height": state.height,
        "run_id": state.run_id.hex(),
        "block_hash": state.block_hash.hex(),
        "state_root": state_root(state).hex(),
        "phase": state.phase.name,
        "epoch": state.epoch,
        "rounds": state.closed_count,
        "total_tokens": state.rules.total_tokens,
        "learning_rate": state.rules.schedule.learning_rate,
        "param_round": state.param_round,
        "param_root": state.param_root.hex(),
        "param_roots": {
            tier: state.param_root_of(Tier(tier)).hex() for tier in range(len(state.param_roots))
        },
    }


def _summary_line(path: Path, head: LogHead, state: State) -> str:
    return (
        f"{path}: {state.height} blocks of run {head.config.run.name} are valid; "
        f"{state.phase.name}, period {state.epoch}, {state.closed_count} rounds settled, "
        f"state root {short_id(state_root(state))}, "
        f"parameter root {short_id(state.param_root)} after {state.param_round}"
    )


def _report(path: Path, broken: BrokenLog) -> int:
    click.echo(f"error: {path}: {broken}", err=True)
    return ExitCode.INVALID
