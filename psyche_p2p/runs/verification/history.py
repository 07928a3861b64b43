"""Reading an untrusted archive: its logs, and the blobs that they name.

In this package a StorageError means that something is missing. A RemoteError or a ModelError means
that something is false.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import get_args

from psyche_p2p.blobs import MAX_BLOB_BYTES, BlobError, BlobStore
from psyche_p2p.blobs.folders import StoreFolders
from psyche_p2p.blobs.manifest import compute_blob_hash, compute_manifest
from psyche_p2p.common.errors import RemoteError, StorageError
from psyche_p2p.common.files import map_file, translate_os_errors
from psyche_p2p.common.ids import BlobHash, ParamRoot, PeerId
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.config.canonical import require_config_version
from psyche_p2p.consensus.certificates import verify_chain
from psyche_p2p.consensus.run_application import make_follower
from psyche_p2p.consensus.signing import SignatureChecker
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.log_format import begin_log, decode_log_entries, decode_log_head
from psyche_p2p.coordinator.rewinds import is_rewinding
from psyche_p2p.node.storage.archive import Part, RunArchive
from psyche_p2p.node.storage.block_log import read_config_frame, read_frames
from psyche_p2p.runs.result import Stamp
from psyche_p2p.wire import AttestedBlob, DecidedBlock, OpenRound, Slot
from psyche_p2p.wire.records import ClosedRound


class ArchiveStore(BlobStore):
    """A run's archive as a read-only store, which hashes a blob whenever it is read."""

    def __init__(self, archive: RunArchive) -> None:
        super().__init__(StoreFolders(archive.log.parent), max_bytes=0)
        self._archive = archive

    def read(self, blob_hash: BlobHash) -> memoryview:
        paths = [self._archive.locate(part, blob_hash) for part in get_args(Part)]
        if (path := next((path for path in paths if path.exists()), None)) is None:
            raise StorageError(f"the archive lacks the file {blob_hash.hex()}")
        with translate_os_errors("cannot read", path):
            data = map_file(_require_inside(self._archive.root, path))
        if len(data) > MAX_BLOB_BYTES or compute_blob_hash(compute_manifest([data])) != blob_hash:
            raise BlobError(f"{path} is altered: it does not have the hash that the log names")
        return data


@dataclass(frozen=True, slots=True)
class LoggedRound:
    """A closed round, and the state before the block that closed it."""

    before: State
    closed: ClosedRound

    @property
    def opened(self) -> OpenRound:
        return self.before.open_rounds[0]

    def list_updates(self, *, with_copies: bool = False) -> list[tuple[AttestedBlob, Slot]]:
        """List the accepted updates with their slots."""
        blobs = self.closed.work if with_copies else self.closed.accepted
        slots = {(slot.batch, slot.trainer): slot for slot in self.opened.slots}
        return [(blob, slots[blob.batch, blob.trainer]) for blob in blobs]


@dataclass(frozen=True, slots=True)
class ArchivedRun:
    """A run whose log is valid, up to the round at which a model or a successor has left it."""

    archive: RunArchive
    config: RunConfig
    data_manifest: BlobHash
    end: int
    spans: list[range]
    """The rounds up to `end` that no rollback before `end` has undone."""
    is_undone: bool
    """True if a rollback after `end` has undone some of those rounds."""
    roots: dict[int, set[tuple[ParamRoot, ...]]]
    """All roots that the log has stated, by the number of rounds."""
    convicts: set[PeerId]
    last: State

    def count_rounds(self) -> int:
        return sum(map(len, self.spans))

    def count_tokens(self) -> int:
        """Return the tokens of those rounds' accepted updates. This reads the log again."""
        blobs = (blob for logged in self.list_rounds() for blob in logged.closed.accepted)
        return sum(blob.samples for blob in blobs) * self.config.data.sequence_length

    def list_rounds(self) -> Iterator[LoggedRound]:
        """Yield the rounds that are in the weights. The log is read again, to hold only one."""
        for before, after in pairwise(_list_states(self.archive)):
            is_closing = after.closed_count > before.closed_count
            if is_closing and any(before.closed_count in span for span in self.spans):
                yield LoggedRound(before, after.closed_rounds[-1])


def read_lineage(root: Path, claim: Stamp | None) -> list[ArchivedRun]:
    """Verify the logs of a run and of its predecessors in the archive; return the oldest first.

    A model without a `claim` is taken for the last weights of the archive's newest run.
    """
    if claim is None:
        archives = (RunArchive(root, log.parent.name) for log in root.glob("*/log"))
        configs = (decode_log_head(_read_frames(archive)).config for archive in archives)
        newest = max(configs, key=lambda config: config.run.nonce, default=None)
        if newest is None:
            raise StorageError(f"{root} is not an archive: it has no RUN/log")
        runs = [_read_run(RunArchive(root, run_id(newest).hex()), end=None)]
    else:
        runs = [_read_run(RunArchive(root, claim.run), claim.rounds)]
    while (resume := runs[0].config.resume).run and RunArchive(root, resume.run).log.exists():
        runs.insert(0, _read_run(RunArchive(root, resume.run), resume.round))
    return runs


def _read_run(archive: RunArchive, end: int | None) -> ArchivedRun:
    head = decode_log_head(_read_frames(archive))
    config = head.config
    if run_id(config).hex() != archive.run_id:
        raise RemoteError(f"{archive.log} is the log of another run")
    roots = defaultdict[int, set[tuple[ParamRoot, ...]]](set)
    rewinds: dict[int, int] = {}
    convicts: set[PeerId] = set()
    for state in _list_states(archive):
        roots[state.param_round].add(state.param_roots)
        if is_rewinding(state):
            rewinds.pop(state.rewinds[-1].round - 1, None)  # it replaces one of the same cooldown
        rewinds.update((rewind.round, rewind.to_round) for rewind in state.rewinds)
        convicts.update(each.peer for each in state.accounts if each.failed_round is not None)
    end = state.closed_count if end is None else end
    if not config.resume.round <= end <= state.closed_count:
        held = f"rounds {config.resume.round} to {state.closed_count - 1}"
        raise StorageError(f"{archive.log} has {held}, but the weights are those after {end - 1}")
    # Walking back from the result skips what rollbacks have undone, so they need no snapshots.
    spans = []
    stop = end
    for index in sorted(rewinds, reverse=True):
        if index < stop:
            spans.append(range(index + 1, stop))
            stop = rewinds[index]
    spans.append(range(config.resume.round, stop))
    is_undone = any(to_round < end <= index for index, to_round in rewinds.items())
    manifest = head.genesis.data_manifest
    return ArchivedRun(archive, config, manifest, end, spans, is_undone, roots, convicts, state)


def _read_frames(archive: RunArchive) -> Iterator[bytes]:
    log = _require_inside(archive.root, archive.log)
    require_config_version(read_config_frame(log), f"the archive {str(archive.root)!r}")
    return read_frames(log)


def _list_states(archive: RunArchive) -> Iterator[State]:
    """Yield the genesis and the state after each block, checking every signature and command."""
    frames = _read_frames(archive)
    try:
        genesis = begin_log(decode_log_head(frames))
        yield genesis
        # Not `verify_entries`, which holds a state for every epoch that has no anchor.
        follower = make_follower(genesis)
        checker = SignatureChecker(genesis.genesis)
        for entry in decode_log_entries(frames):
            if isinstance(entry, DecidedBlock):
                verify_chain(follower, [entry], checker)
                yield follower.state
            elif entry.block.height > follower.state.height:
                raise StorageError(f"{archive.log} lacks blocks before {entry.block.height}")
    except RemoteError as error:
        raise RemoteError(f"{archive.log}: {error.cause}") from error


def _require_inside(root: Path, path: Path) -> Path:
    """Return the path of an existing file, unless a symbolic link leads it out of the archive."""
    if not path.exists():
        raise StorageError(f"{path} is missing")
    if not path.resolve().is_relative_to(root.resolve()):
        raise StorageError(f"{path} is a link that leaves the archive", "copy the file instead")
    return path
