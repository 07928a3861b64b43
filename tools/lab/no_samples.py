"""A sample source without data."""

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.data.manifest import Manifest
from psyche_p2p.data.samples import Samples


class NoSamples:
    """An empty sample source, for code that takes one and never reads it."""

    manifest = Manifest("none", ())
    heldout_count = 0

    def train_samples(self, batch: BatchInterval) -> Samples:
        raise DataError(f"no data was loaded here for batch {batch}")

    def heldout_samples(self, start: int, count: int) -> Samples:
        raise DataError(f"no data was loaded here for samples {start} to {start + count}")

    def prefetch(self, batch: BatchInterval) -> None:
        pass
