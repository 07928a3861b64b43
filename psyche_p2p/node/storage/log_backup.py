"""A second copy of the block log's head (the run's config and genesis), with a recent state.

Blocks can be fetched again, but only by a peer that still knows its run, and only while another
peer has them. With the backup, a damaged head is restored, and `run continue` needs no blocks.
"""

from dataclasses import dataclass
from pathlib import Path

from psyche_p2p.common.errors import WireError
from psyche_p2p.common.files import storage_error, write_atomically
from psyche_p2p.coordinator import State, decode_state, encode_state
from psyche_p2p.coordinator.log_format import (
    LogHead,
    add_checksum,
    decode_log_head,
    encode_log_head,
    strip_checksum,
)
from psyche_p2p.wire import FrameDecoder, encode_frame


@dataclass(frozen=True, slots=True)
class LogBackup:
    """A log's head, and the state after a block that the log has held."""

    head: LogHead
    state: State


def locate_backup(log_path: Path) -> Path:
    return log_path.with_name(log_path.name + ".backup")


def write_backup(log_path: Path, backup: LogBackup) -> None:
    data = encode_log_head(backup.head) + encode_frame(encode_state(backup.state))
    write_atomically(locate_backup(log_path), add_checksum(data), mode=0o600)


def read_backup(log_path: Path) -> LogBackup | None:
    """Read a log's backup; None if it is missing or damaged."""
    path = locate_backup(log_path)
    try:
        data = strip_checksum(path.read_bytes())
    except FileNotFoundError, WireError:
        return None
    except OSError as error:
        raise storage_error("cannot read", path, error) from error
    frames = iter(FrameDecoder(len(data)).feed(data))
    head = decode_log_head(frames)
    return LogBackup(head, decode_state(next(frames), head.config))
