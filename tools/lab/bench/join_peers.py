"""The processes of `tools/bench join`: python -m lab.bench.join_peers ROLE REQUEST

A *donor* is a member that serves the snapshot until its standard input ends. A *newcomer* fetches
the parameters as the node does, printing each event as a line, and last how long it took.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from lab.bench.transfer_peer import TransferPeer, make_certificates
from psyche_p2p.config import RunConfig, decode_run_config
from psyche_p2p.coordinator import State, decode_state
from psyche_p2p.events import Event
from psyche_p2p.ids import BlobHash, PeerId, RoundIndex, Tier
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.net.allocator import keep_freed_memory
from psyche_p2p.net.bulk.chunks import OpenBlob
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.bulk.services import BlobMethods
from psyche_p2p.node.training.parameter_source import ParameterSource
from psyche_p2p.wire.requests import ParameterOffer

NEWCOMER = "newcomer"
_really_read = BlobMethods._read


class PreparedRun:
    """The files that `recordings snapshot` left in a folder: a run and its first parameters."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.store = folder / "store"

    def config(self) -> RunConfig:
        return decode_run_config((self.folder / "config").read_bytes(), "the benchmark's run")

    def state(self) -> State:
        """The run's state before its first block: its log vouches for the first parameters."""
        return decode_state((self.folder / "state").read_bytes(), self.config())

    def offer(self) -> ParameterOffer:
        said = self.snapshot()
        blob_hash = BlobHash(bytes.fromhex(said["blob"]))
        return ParameterOffer(Tier(0), RoundIndex(0), blob_hash, said["size_bytes"])

    def snapshot(self) -> dict[str, Any]:
        """What the trainer said of the snapshot it made."""
        said: dict[str, Any] = json.loads((self.folder / "snapshot.json").read_text())
        return said


@dataclass(frozen=True)
class Request:
    """What a peer is told."""

    run: str
    """The folder of the prepared run."""
    name: str
    host: str
    folder: str
    """Of its own store."""
    donors: Mapping[str, str]
    """Their addresses, by name; none for a donor."""
    lies_after: int | None = None
    """How many chunks of a donor are honest, if not all."""


async def _serve(request: Request) -> None:
    """Until nobody talks to us any more."""
    run = PreparedRun(Path(request.run))
    if request.lies_after is not None:
        _lie_after(request.lies_after)
    peer = _make_peer(request, run, [NEWCOMER])
    peer.offers.offer(run.offer())
    async with peer.bulk:
        _say({"port": peer.bulk.members.ports[0]})
        await asyncio.to_thread(sys.stdin.read)


def _lie_after(honest: int) -> None:
    """Change a bit of every chunk after so many: the one thing no honest donor's code can do."""
    sent = 0

    async def read(self: BlobMethods, blob_hash: BlobHash, blob: OpenBlob, index: int) -> bytes:
        nonlocal sent
        sent += 1
        data = await _really_read(self, blob_hash, blob, index)
        return data if sent <= honest else bytes([data[0] ^ 1]) + data[1:]

    BlobMethods._read = read  # type: ignore[method-assign]


@dataclass(frozen=True)
class _Directory:
    """The members, as the directory knows them once it has read the DHT."""

    contacts: Mapping[PeerId, Contact]

    def members(self) -> Mapping[PeerId, Contact]:
        return self.contacts


async def _join(request: Request) -> None:
    """From the first question to parameters that the log vouches for, on the disk."""
    run = PreparedRun(Path(request.run))
    config = run.config()
    history = RoundHistory()
    history.on_state(run.state())
    contacts = [_contact(name, address) for name, address in request.donors.items()]
    directory = _Directory({contact.peer: contact for contact in contacts})
    peer = _make_peer(request, run, request.donors)
    async with peer.bulk as bulk:
        fetcher = ParameterSource(
            config,
            Tier(0),
            peer.store,
            bulk,
            directory,
            history,
            _tell,
        )
        began, cpu_began = time.monotonic(), time.process_time()
        offer = await fetcher.fetch()
        seconds, cpu_s = time.monotonic() - began, time.process_time() - cpu_began
    assert peer.store.has(offer.blob_hash)
    _say({"seconds": seconds, "cpu_s": cpu_s, "size_bytes": offer.size_bytes})


def _make_peer(request: Request, run: PreparedRun, others: Iterable[str]) -> TransferPeer:
    keep_freed_memory()
    return TransferPeer(run.config(), request.name, request.host, Path(request.folder), others)


def _contact(name: str, address: str) -> Contact:
    return Contact(make_certificates(name)[1], address)


def _tell(event: Event) -> None:
    _say({"at_s": time.monotonic(), "event": event.NAME, **asdict(event)})


def _say(line: dict[str, Any]) -> None:
    print(json.dumps(line), flush=True)


def main(role: str, request: str) -> None:
    live = {"donor": _serve, NEWCOMER: _join}[role]
    asyncio.run(live(Request(**json.loads(request))))


if __name__ == "__main__":
    main(*sys.argv[1:])
