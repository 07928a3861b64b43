"""`psyche-peer audit`: do again what trainers of a run say they trained, and compare."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click

from psyche_p2p.blobs import BlobStore
from psyche_p2p.blobs.folders import StoreFolders
from psyche_p2p.cli.network import home_option
from psyche_p2p.cli.options import PATH, allow_host_option
from psyche_p2p.cli.terminal import Sheet, print_sheets
from psyche_p2p.config import RunConfig, canonical_bytes
from psyche_p2p.errors import ExitCode, ModelError, StorageError
from psyche_p2p.ids import PeerId, RoundIndex, Tier, short_id
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.model.spec.lora import BasePrecision
from psyche_p2p.node.storage.block_log import copied_log
from psyche_p2p.node.storage.home import Home, RunFolder
from psyche_p2p.node.sync.catch_up import replay_own
from psyche_p2p.node.training.audit_runner import find_beginning, list_work
from psyche_p2p.node.training.snapshots import find_parameters_fault, read_offers
from psyche_p2p.train.audit import Auditor, find_tier
from psyche_p2p.train.ipc.messages import Repeated, Setup, Work
from psyche_p2p.train.state import TrainingState, open_training_state
from psyche_p2p.wire.requests import ParameterOffer

_VERDICTS = {True: "did this work", False: "DID OTHER WORK", None: "cannot be told"}


class _Audits:
    """A window of rounds, the last whole one if none is asked for, that a folder can repeat."""

    def __init__(
        self,
        folder: RunFolder,
        data_dir: Path | None,
        base: str,
        allowed_hosts: tuple[str, ...],
        threads: int,
        within: int | None,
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
        self.first = self._find_begin(last if within is None else within)
        self._parameters = self._find_parameters()

    def _find_begin(self, index: int) -> RoundIndex:
        """The last round up to this one with which all private memory began anew."""
        first, history = RoundIndex(max(index, self._history.start_round)), self._history
        while not history.is_new_window(first):
            first = RoundIndex(first - 1)
        return first

    def _find_parameters(self) -> ParameterOffer:
        """Those that its trainers had, or the last before."""
        if self._history.round(self.first) is None:
            raise StorageError(f"round {self.first} is not settled yet", "choose an earlier one")
        roots = self._history.agreed_roots
        for offer in read_offers(self._folder.snapshots):
            is_early = offer.param_round <= self.first
            if is_early and not find_parameters_fault(self._store, self._config, offer, roots):
                return offer
        raise StorageError(
            f"no parameters in {str(self._folder.root)!r} from which round {self.first} can be "
            "repeated",
            "choose a later --round, or wait until the run is further",
        )

    def list_trainers(self) -> list[PeerId]:
        """Everyone with work in these rounds."""
        indices = map(RoundIndex, range(self.first, self.first + self._window))
        rounds = (one for one in map(self._history.round, indices) if one is not None)
        peers = {one.trainer for closed in rounds for one in closed.work}
        return sorted(one for one in peers if list_work(self._history, one, self.first, 1))

    def repeat(self, peer: PeerId) -> tuple[list[Repeated], bool | None]:
        """A trainer's rounds, up to the first that was not its work."""
        works = list_work(self._history, peer, self.first, self._window)
        if not works:
            raise StorageError(
                f"no work of {short_id(peer)} is in the window of round {self.first}",
                "choose another --round, or leave this peer out",
            )
        tier = self._find_tier(works[0])
        replay_start = find_beginning(self._history, peer, self.first, self._parameters)
        auditor, found = Auditor(partial(self._open, tier), self._store, works[0]), []
        auditor.begin(replay_start)
        with click.progressbar(
            works, label=short_id(peer), file=sys.stderr, hidden=not sys.stderr.isatty()
        ) as shown:
            for work in shown:
                try:
                    found.append(auditor.repeat(work))
                except (ModelError, StorageError) as error:  # a student's lesson may be gone
                    click.echo(f"round {work.round} cannot be repeated: {error}", err=True)
                    return found, None
                if not found[-1].is_same:
                    break  # one round is enough
        return found, found[-1].is_same

    def _find_tier(self, work: Work) -> Tier:
        tier = find_tier(self._store, work)
        if tier < self._parameters.tier:
            raise StorageError(
                f"a trainer at tier {tier}, and parameters of tier {self._parameters.tier}",
                f"give the folder of a trainer at tier {tier} with --home",
            )
        return tier

    def _open(self, tier: Tier, precision: BasePrecision) -> TrainingState:
        setup = Setup(
            config=canonical_bytes(self._config).decode(),
            store=str(self._folder.store),
            store_bytes=0,  # nothing is added
            peer="",
            tier=tier,
            threads=self._threads,
            data_dir=str(self._data_dir or ""),
            download_dir=str(self._folder.data),
            allowed_hosts=self._allowed_hosts,
            base=self._base,
            base_dir=str(self._folder.base),
            base_precision=precision.value,
        )
        return open_training_state(setup)


@click.command(epilog="Example: psyche-peer audit --home ~/.psyche-p2p --data-dir data")
@click.argument("peers", metavar="[PEER]...", nargs=-1)
@home_option("The folder of a trainer of the run, which may be running.")
@click.option(
    "--data-dir", type=PATH, metavar="DIR", help="Where the run's data is on this machine."
)
@click.option(
    "--base",
    default="",
    metavar="MODEL",
    help="Where the model is whose adapters the run trains, as for psyche-peer start.",
)
@allow_host_option
@click.option(
    "--round",
    "within",
    type=click.IntRange(0),
    help="Audit the window of rounds that this one is in, instead of the last whole one.",
)
@click.option("--threads", type=click.IntRange(1), default=1, show_default=True)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object a trainer.")
def audit(
    peers: tuple[str, ...],
    home: Path,
    data_dir: Path | None,
    base: str,
    allowed_hosts: tuple[str, ...],
    within: int | None,
    threads: int,
    as_json: bool,
) -> int:
    """Train again what each PEER, or everybody, said it trained lately, and compare the votes.

    All that this takes is in the folder of a trainer that was there: the log, the parameters, and
    the updates since. What an honest trainer says follows from these. It costs as much processor
    time as the work itself, for up to `optimizer.reset_interval_rounds` rounds.

    Exit code 0: nobody is known to have done other work. 11: somebody did. 5: nothing is there that
    could be repeated.
    """
    runs = Home(home.expanduser()).known_runs()
    if not runs:
        raise StorageError(
            f"no peer has a run's log in {str(home)!r}", "give its folder with --home"
        )
    latest = max(runs, key=lambda one: one.log.stat().st_mtime)
    audits = _Audits(latest, data_dir, base, allowed_hosts, threads, within)
    chosen = [PeerId(one) for one in peers] or audits.list_trainers()
    results = {peer: audits.repeat(peer) for peer in chosen}
    if as_json:
        for peer, (found, is_same) in results.items():
            click.echo(json.dumps(_describe(peer, found, is_same)))
    else:
        rows = tuple(_row(peer, found, is_same) for peer, (found, is_same) in results.items())
        columns = ("trainer", ">rounds", ">votes", ">most that differ", "verdict")
        print_sheets([Sheet(f"from round {audits.first} on", columns, rows)], sys.stdout)
    has_lied = any(is_same is False for _, is_same in results.values())
    return ExitCode.INVALID if has_lied else ExitCode.OK


def _row(peer: PeerId, found: Sequence[Repeated], is_same: bool | None) -> tuple[str, ...]:
    votes = sum(one.votes for one in found)
    worst = max((one.differing for one in found), default=0.0)
    return short_id(peer), str(len(found)), str(votes), f"{worst:.2%}", _VERDICTS[is_same]


def _describe(peer: PeerId, found: Sequence[Repeated], is_same: bool | None) -> dict[str, Any]:
    return {
        "peer": peer,
        "did_this_work": is_same,
        "rounds": [
            {
                "round": one.round,
                "votes": one.votes,
                "differing": round(one.differing, 6),
                "distance": one.distance,
                "was_restarted": one.is_fresh,
            }
            for one in found
        ],
    }
