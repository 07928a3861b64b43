"""The snapshot of an 8B model, at its real size on disk."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from psyche_p2p.blobs import (
    MAX_BLOB_BYTES,
    BlobStore,
    read_dense,
    read_layout,
)
from psyche_p2p.codec import VectorLayout
from psyche_p2p.ids import RoundIndex, Tier
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.train.state import seal_parameters
from tests.support.model.configs import LLAMA_8B
from tests.unit.train.test_large_models import make_origin, of_shape

SPARE_BYTES = 8 << 30
"""Disk space to leave free."""


@pytest.mark.alone
def test_a_snapshot_of_8b_parameters_is_stored_and_read_back_in_parts() -> None:
    """The source is a sparse memory-mapped file; the blob takes 32 GB of disk for a while."""
    config = of_shape(**LLAMA_8B)
    layout = VectorLayout.of(parameter_shapes(config.model))
    if shutil.disk_usage(tempfile.gettempdir()).free < 4 * layout.size + SPARE_BYTES:
        pytest.skip("the disk has no room for 32 GB")
    with tempfile.TemporaryDirectory() as folder:
        file = np.memmap(f"{folder}/vector", np.float32, "w+", shape=(layout.size,))
        vector = np.asarray(file)
        last = layout.split(vector)[max(layout.shapes)]
        last[-1] = 0.5
        masters = {name: torch.from_numpy(array) for name, array in layout.split(vector).items()}
        origin = make_origin(config)
        state: Any = SimpleNamespace(
            config=config,
            tier=Tier(0),
            run_id=origin.run_id,
            schema_hash=origin.schema_hash,
            tokenizer_files={},
            optimizer=SimpleNamespace(masters=masters),
        )
        store = BlobStore.open(Path(folder, "store"), MAX_BLOB_BYTES)
        blob_hash = store.add(seal_parameters(state, RoundIndex(16), Tier(0)))
        tensors = read_dense(read_layout(store.read(blob_hash)))
        assert {name: array.shape for name, array in tensors.items()} == layout.shapes
        assert tensors[max(layout.shapes)][-1] == 0.5
        assert not tensors[min(layout.shapes)][-1].any()
