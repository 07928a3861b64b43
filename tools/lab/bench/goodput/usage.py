"""The bytes that the machines of a simulated night send, write and keep, at the real model's size.

The simulation has no token files, and logs and other small files are not counted. Its machines have
ample RAM, so what an audit would otherwise write to files is counted separately, and their stores
lack the room for those files.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from unittest.mock import patch

from lab.virtual.machine import Machine
from lab.virtual.scaled import count_tensor_bytes
from lab.virtual.world import World
from psyche_p2p.blobs import BlobStore, read_layout, store
from psyche_p2p.blobs.folders import StoreFolders
from psyche_p2p.blobs.partial import PartialBlob
from psyche_p2p.common import events
from psyche_p2p.common.ids import BlobHash, Tier
from psyche_p2p.config import RunConfig
from psyche_p2p.model.spec.memory import count_spilled_bytes
from psyche_p2p.node.jobs import local_model
from psyche_p2p.node.permission import disk, footprint
from psyche_p2p.node.storage import capacity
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

        def count_blob(own: BlobStore, partial: PartialBlob) -> BlobHash:
            blob = publish(own, partial)
            view = read_layout(own.read(blob))
            self._blob_bytes[blob] = self._scale(count_tensor_bytes(view))
            if not self._is_closed:
                self.usage.blob_bytes[view.header.kind] += self._blob_bytes[blob]
            return blob

        def count_spill(size_bytes: int) -> bool:
            if not self._is_closed:
                self.usage.spilled_bytes += self._scale(size_bytes)
            return True

        with (
            patch.object(BlobStore, "publish", count_blob),
            patch.object(spill, "has_spare_ram", count_spill),
            patch.object(replay, "needs_files", lambda *_: True),  # so it pauses less often
        ):
            yield

    @contextmanager
    def limit_stores(self, planned: RunConfig) -> Iterator[None]:
        """Give each store the default size for the planned run, and blobs their simulated size."""
        list_stored = store._list_stored
        spilled_bytes = count_spilled_bytes(planned)

        def list_scaled(folders: StoreFolders) -> list[store._StoredBlob]:
            return [
                replace(blob, size_bytes=self._blob_bytes.get(blob.blob_hash, blob.size_bytes))
                for blob in list_stored(folders)
            ]

        def choose_bytes(_: RunConfig, tier: Tier, *, is_founder: bool) -> int:
            return capacity.choose_store_bytes(planned, tier, is_founder=is_founder) - spilled_bytes

        def count_lasting(_: RunConfig, tier: Tier, store_bytes: int) -> int:
            return capacity.count_lasting_snapshots(planned, tier, store_bytes + spilled_bytes)

        with (
            patch.multiple(store, _list_stored=list_scaled, _count_disk_bytes=self._scale),
            patch.object(footprint, "choose_store_bytes", choose_bytes),
            patch.object(disk, "limit_to_disk", lambda store_bytes, *_: store_bytes),
            patch.object(local_model, "count_lasting_snapshots", count_lasting),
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
