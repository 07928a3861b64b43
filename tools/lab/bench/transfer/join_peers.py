"""The processes of `tools/bench join`: `python -m lab.bench.transfer.join_peers ROLE REQUEST`.

A donor serves the snapshot until its stdin closes. The joining peer fetches the weights as the node
does, and prints each event and finally its timing as JSON lines.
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

from lab.bench.transfer.peer import TransferPeer, contact_of
from psyche_p2p.common.events import Event
from psyche_p2p.common.ids import BlobHash, PeerId, Tier
from psyche_p2p.config import RunConfig, decode_run_config
from psyche_p2p.coordinator import State, decode_state
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.net.allocator import keep_freed_memory
from psyche_p2p.net.bulk.chunks import OpenBlob
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.bulk.services import BlobMethods
from psyche_p2p.node.jobs.parameter_source import ParameterSource
from psyche_p2p.training.ipc.messages import Snapshotted
from psyche_p2p.training.ipc.pipe import decode_message
from psyche_p2p.wire.requests import ParameterOffer

JOINER = "joiner"
_really_read = BlobMethods._read


class PreparedRun:
    """A run and its initial weights, as written by `join_run.py`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.store = folder / "store"

    def config(self) -> RunConfig:
        return decode_run_config((self.folder / "config").read_bytes(), "the benchmark's run")

    def state(self) -> State:
        """Load the genesis state, which pins the roots of the initial weights."""
        return decode_state((self.folder / "state").read_bytes(), self.config())

    def offer(self) -> ParameterOffer:
        return self.snapshot().offer

    def snapshot(self) -> Snapshotted:
        """Load the trainer's description of the snapshot."""
        snapshot: Snapshotted = decode_message((self.folder / "snapshot.json").read_bytes())
        return snapshot


@dataclass(frozen=True)
class Request:
    """Arguments of a peer process."""

    run: str
    """Directory of the prepared run."""
    name: str
    host: str
    folder: str
    """Directory of the peer's own store."""
    donors: Mapping[str, str]
    """Donor addresses by name; empty for a donor."""
    corrupts_after: int | None = None
    """Number of good chunks before a donor corrupts them; None for never."""


async def _serve(request: Request) -> None:
    """Serve the snapshot until stdin closes."""
    run = PreparedRun(Path(request.run))
    if request.corrupts_after is not None:
        _corrupt_after(request.corrupts_after)
    peer = _make_peer(request, run, [JOINER])
    peer.offers.offer(run.offer())
    async with peer.online():
        _print_line({"address": str(peer.address)})
        await asyncio.to_thread(sys.stdin.read)


def _corrupt_after(honest: int) -> None:
    """Patch the blob server to flip a bit in every chunk after the first `honest`."""
    sent = 0

    async def read(self: BlobMethods, blob_hash: BlobHash, blob: OpenBlob, index: int) -> bytes:
        nonlocal sent
        sent += 1
        data = await _really_read(self, blob_hash, blob, index)
        return data if sent <= honest else bytes([data[0] ^ 1]) + data[1:]

    BlobMethods._read = read  # type: ignore[method-assign]


@dataclass(frozen=True)
class _Directory:
    """A stub of the member directory, as it is after reading the DHT."""

    contacts: Mapping[PeerId, Contact]

    def members(self) -> Mapping[PeerId, Contact]:
        return self.contacts


async def _join(request: Request) -> None:
    """Fetch and verify the weights, timed from the first request until they are on disk."""
    run = PreparedRun(Path(request.run))
    config = run.config()
    history = RoundHistory()
    history.on_state(run.state())
    contacts = map(contact_of, request.donors)
    directory = _Directory({contact.peer: contact for contact in contacts})
    peer = _make_peer(request, run, request.donors)
    async with peer.online(*request.donors.items()) as bulk:
        fetcher = ParameterSource(
            config,
            Tier(0),
            peer.store,
            bulk,
            directory,
            history,
            _print_event,
        )
        began, cpu_began = time.monotonic(), time.process_time()
        offer = await fetcher.fetch()
        seconds, cpu_s = time.monotonic() - began, time.process_time() - cpu_began
    assert peer.store.has(offer.blob_hash)
    _print_line({"seconds": seconds, "cpu_s": cpu_s, "size_bytes": offer.size_bytes})


def _make_peer(request: Request, run: PreparedRun, others: Iterable[str]) -> TransferPeer:
    keep_freed_memory()
    return TransferPeer(run.config(), request.name, request.host, Path(request.folder), others)


def _print_event(event: Event) -> None:
    _print_line({"at_s": time.monotonic(), "event": event.NAME, **asdict(event)})


def _print_line(line: dict[str, Any]) -> None:
    print(json.dumps(line), flush=True)


def main(role: str, request: str) -> None:
    live = {"donor": _serve, JOINER: _join}[role]
    asyncio.run(live(Request(**json.loads(request))))


if __name__ == "__main__":
    main(*sys.argv[1:])
