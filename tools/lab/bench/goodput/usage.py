"""The bytes that the machines of a simulated night send, write and keep, at the real model's size.

The simulation has no token files, and logs and other small files are not counted. Its stores never
fill up, so only the pinned blobs count as kept. Its machines have ample RAM, so what an audit would
otherwise write to files is counted separately.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

from lab.virtual.machine import Machine
from lab.virtual.scaled import count_tensor_bytes
from lab.virtual.world import World
from psyche_p2p.blobs import BlobStore, read_layout
from psyche_p2p.blobs.folders import StoreFolders
from psyche_p2p.blobs.partial import PartialBlob
from psyche_p2p.common import events
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.training.audits import replay, spill
from psyche_p2p.wire import BlobKind


@dataclass
class Usage:
    """The bytes of all machines together, except where a field names one."""

    sent_bytes: int = 0
    """Everything that has passed a link, so as many were received."""
    blob_bytes: Counter[BlobKind] = field(default_factory=Counter)
    """The blobs that were written, whether a machine made or downloaded them."""
    checkpoint_bytes: int = 0
    spilled_bytes: int = 0
    """What audits would also have written if RAM were short."""
    most_pinned_bytes: Counter[int] = field(default_factory=Counter)
    """By the machine's number."""

    @property
    def written_bytes(self) -> int:
        return self.blob_bytes.total() + self.checkpoint_bytes


class Meter:
    """Keeps a world's `Usage` until `close`."""

    def __init__(self, world: World, factor: float) -> None:
        """`factor` is the number of simulated bytes for each byte of the tiny model's tensors."""
        self.usage = Usage()
        self._world = world
        self._factor = factor
        self._blob_bytes: dict[BlobHash, int] = {}
        self._is_closed = False

    @contextmanager
    def watch_disks(self) -> Iterator[None]:
        publish = BlobStore.publish

        def count_blob(store: BlobStore, partial: PartialBlob) -> BlobHash:
            blob = publish(store, partial)
            if not self._is_closed:
                view = read_layout(store.read(blob))
                self._blob_bytes[blob] = self._scale(count_tensor_bytes(view))
                self.usage.blob_bytes[view.header.kind] += self._blob_bytes[blob]
            return blob

        def count_spill(size_bytes: int) -> bool:
            if not self._is_closed:
                self.usage.spilled_bytes += self._scale(size_bytes)
            return True

        with (
            patch.object(BlobStore, "publish", count_blob),
            patch.object(spill, "has_spare_ram", count_spill),
            patch.object(replay, "has_room", lambda *_: True),  # it asks, and writes nothing
        ):
            yield

    def on_event(self, machine: Machine, event: events.Event) -> None:
        if self._is_closed:
            return
        match event:
            case events.CheckpointWritten():
                files = Path(event.folder).glob("*.safetensors")
                size_bytes = sum(file.stat().st_size for file in files)
                self.usage.checkpoint_bytes += self._scale(size_bytes)
            case events.Applied():
                number = self._world.machines.index(machine)
                most = self.usage.most_pinned_bytes
                most[number] = max(most[number], self._measure_pinned_bytes(machine))

    def close(self) -> None:
        self._is_closed = True
        self.usage.sent_bytes = sum(machine.link.sent_bytes for machine in self._world.machines)

    def _measure_pinned_bytes(self, machine: Machine) -> int:
        (root,) = machine.options.home.glob("runs/*/store")
        folders = StoreFolders(root)
        held = (blob for blob in folders.pinned() if folders.blob(blob).exists())
        return sum(self._blob_bytes[blob] for blob in held)

    def _scale(self, size_bytes: int) -> int:
        return round(self._factor * size_bytes)
