"""Audit trainers offline: re-execute their rounds from a peer's home directory."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal

from psyche_p2p.blobs import BlobStore
from psyche_p2p.blobs.folders import StoreFolders
from psyche_p2p.config import RunConfig, canonical_bytes
from psyche_p2p.errors import ModelError, StorageError
from psyche_p2p.ids import PeerId, RoundIndex, short_id
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.model.spec.lora import BasePrecision
from psyche_p2p.node.storage.block_log import copied_log
from psyche_p2p.node.storage.home import Home, RunFolder
from psyche_p2p.node.sync.catch_up import replay_own
from psyche_p2p.node.training.audit_runner import list_work, make_replay_start
from psyche_p2p.node.training.snapshots import find_parameters_fault, read_offers
from psyche_p2p.runs.progress import SILENT, Progress
from psyche_p2p.train.audit import Auditor, read_header
from psyche_p2p.train.ipc.messages import Reexecuted, Setup, Work
from psyche_p2p.train.state import TrainingState, open_training_state
from psyche_p2p.wire import BlobHeader
from psyche_p2p.wire.requests import ParameterOffer


@dataclass(frozen=True, slots=True)
class PeerAudit:
    """The audit result of one trainer."""

    peer: PeerId
    rounds: tuple[Reexecuted, ...]
    """The re-executed rounds, up to the first that did not match."""
    is_auditable: bool = True
    """False if a round cannot be re-executed."""

    @property
    def verdict(self) -> Literal["pass", "fail", "inconclusive", "unauditable"]:
        """The verdict. It is inconclusive if rounding would hide a cheat in any round."""
        if not self.is_auditable:
            return "unauditable"
        if not all(result.is_same for result in self.rounds):
            return "fail"
        return "pass" if all(result.is_conclusive for result in self.rounds) else "inconclusive"


@dataclass(frozen=True, slots=True)
class AuditReport:
    """The audit results of one optimizer reset interval."""

    first_round: RoundIndex
    trainers: tuple[PeerAudit, ...]


def audit_run(
    home: Path,
    peers: Sequence[str] = (),
    *,
    round_index: int | None = None,
    data_dir: Path | None = None,
    base: str = "",
    allowed_hosts: tuple[str, ...] = (),
    threads: int = 1,
    progress: Progress = SILENT,
) -> AuditReport:
    """Re-execute trainers' rounds and compare the results with their published sign updates.

    Args:
        home: The home directory of a trainer, which may be running. Its latest run is audited.
        peers: The peer ids to audit. Default: every trainer of the audited rounds.
        round_index: Audit the reset interval with this round. Default: the last complete one.
        data_dir: The location of the run's data on this machine.
        base: The base model of a LoRA run.
        allowed_hosts: Private or redirected hosts that data may be downloaded from.
        threads: The number of CPU threads.
        progress: Progress callbacks.

    Returns:
        One result per trainer.

    Raises:
        StorageError: `home` lacks the log, weights or updates that the audit needs.
    """
    runs = Home(home.expanduser()).known_runs()
    if not runs:
        raise StorageError(
            f"no peer has a run's log in {str(home)!r}", "give its directory with --home"
        )
    latest = max(runs, key=lambda run: run.log.stat().st_mtime)
    window = _AuditWindow(latest, data_dir, base, allowed_hosts, threads, round_index)
    chosen = dict.fromkeys(map(PeerId, peers)) or window.list_trainers()
    return AuditReport(window.first, tuple(window.audit(peer, progress) for peer in chosen))


class _AuditWindow:
    """One optimizer reset interval of a run, which a peer's run directory can re-execute."""

    def __init__(
        self,
        folder: RunFolder,
        data_dir: Path | None,
        base: str,
        allowed_hosts: tuple[str, ...],
        threads: int,
        round_index: int | None,
    ) -> None:
        self._folder, self._data_dir, self._threads = folder, data_dir, threads
        self._base, self._allowed_hosts = base, allowed_hosts
        self._history = RoundHistory()
        with copied_log(folder.log) as log:
            self._config: RunConfig = log.head.config
            replay_own(log, self._history.on_state)
        self._store = BlobStore(StoreFolders(folder.store), max_bytes=0)
        self._window = self._config.optimizer.reset_interval_rounds
        last = self._history.closed_count - self._window
        self.first = self._find_reset_round(last if round_index is None else round_index)
        self._snapshot = self._find_snapshot()

    def _find_reset_round(self, index: int) -> RoundIndex:
        """Return the last round at or before `index` in which the optimizer state was reset."""
        first, history = RoundIndex(max(index, self._history.start_round)), self._history
        while not history.is_new_window(first):
            first = RoundIndex(first - 1)
        return first

    def _find_snapshot(self) -> ParameterOffer:
        """Find a valid snapshot of the weights at or before the first audited round."""
        if self.first < self._history.first_round:
            raise StorageError(f"round {self.first} is no longer kept", "choose a later --round")
        if self._history.round(self.first) is None:
            raise StorageError(f"round {self.first} is not settled yet", "choose an earlier one")
        roots = self._history.agreed_roots
        for offer in read_offers(self._folder.snapshots):
            is_early = offer.param_round <= self.first
            if is_early and not find_parameters_fault(self._store, self._config, offer, roots):
                return offer
        raise StorageError(
            f"no weights in {str(self._folder.root)!r} from which round {self.first} can be "
            "re-executed",
            "choose a later --round, or wait for more rounds",
        )

    def list_trainers(self) -> list[PeerId]:
        """List the trainers that contributed in the audited rounds."""
        indices = map(RoundIndex, range(self.first, self.first + self._window))
        rounds = (closed for closed in map(self._history.round, indices) if closed is not None)
        peers = {work.trainer for closed in rounds for work in closed.work}
        return sorted(peer for peer in peers if list_work(self._history, peer, self.first, 1))

    def audit(self, peer: PeerId, progress: Progress) -> PeerAudit:
        """Re-execute a trainer's rounds, stopping at the first mismatch."""
        works = list_work(self._history, peer, self.first, self._window)
        if not works:
            raise StorageError(
                f"no work of {short_id(peer)} is in the window of round {self.first}",
                "choose another --round, or leave this peer out",
            )
        header = self._read_header(works[0])
        replay_start = make_replay_start(self._history, peer, self.first, self._snapshot)
        auditor, results = (
            Auditor(partial(self._open, header), self._store, works[0]),
            list[Reexecuted](),
        )
        with progress.track_steps(short_id(peer), len(works)) as advance:
            for work in works:
                try:
                    if not results:
                        auditor.begin(replay_start)
                    results.append(auditor.reexecute(work))
                except (ModelError, StorageError) as error:  # e.g. its pieces are not here
                    progress.on_message(f"round {work.round} cannot be re-executed: {error}")
                    return PeerAudit(peer, tuple(results), is_auditable=False)
                if not results[-1].is_same:
                    break  # one mismatch decides the audit
                advance(1)
        return PeerAudit(peer, tuple(results))

    def _read_header(self, work: Work) -> BlobHeader:
        header = read_header(self._store, work)
        if (tier := header.tier) < self._snapshot.tier:
            raise StorageError(
                f"the trainer is at tier {tier}, the snapshot at tier {self._snapshot.tier}",
                f"give the directory of a trainer at tier {tier} with --home",
            )
        return header

    def _open(self, header: BlobHeader, precision: BasePrecision) -> TrainingState:
        setup = Setup(
            config=canonical_bytes(self._config).decode(),
            store=str(self._folder.store),
            store_bytes=0,  # nothing is added
            peer=header.producer or "",
            tier=header.tier,
            helper=header.helper,
            device="cpu",
            threads=self._threads,
            data_dir=self._data_dir,
            download_dir=str(self._folder.data),
            allowed_hosts=self._allowed_hosts,
            base=self._base,
            base_dir=str(self._folder.base),
            base_precision=precision.value,
        )
        return open_training_state(setup)
