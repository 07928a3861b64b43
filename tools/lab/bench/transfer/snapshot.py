"""Store a snapshot of the shape of Llama 3.1 8B, which is larger than memory, and read it back.

The source is a sparse memory-mapped file. The blob takes 32 GB in TMPDIR for a while. With
`--check`, the exit code is 11 if other tensors come back.
"""

from __future__ import annotations

import time
from pathlib import Path

import click
import numpy as np

from lab.bench.network import bench_folder
from lab.bench.report import check_bounds, check_option, report
from psyche_p2p.blobs import MAX_BLOB_BYTES, BlobStore, Origin, read_dense, read_layout, seal_dense
from psyche_p2p.cli.options import changes_option
from psyche_p2p.codec import VectorLayout
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import RoundIndex, Tier
from psyche_p2p.config import load_run_config, run_id
from psyche_p2p.config.load import parse_changes, with_changes
from psyche_p2p.model.spec.schema import model_schema, parameter_shapes, schema_hash
from psyche_p2p.training.ipc.formats import ANY_EPOCH
from psyche_p2p.wire import BlobKind

_SHAPE = (
    "model.vocab_size=128256",
    "model.hidden_size=4096",
    "model.intermediate_size=14336",
    "model.num_layers=32",
    "model.num_attention_heads=32",
    "model.num_key_value_heads=8",
    "model.tie_word_embeddings=false",
)
_MARK = 0.5


@click.command(help=__doc__, epilog="Example: tools/bench snapshot --set model.num_layers=8")
@changes_option
@check_option
def bench(changes: tuple[str, ...], check: bool) -> ExitCode:
    config = with_changes(load_run_config(Path("nano")), parse_changes((*_SHAPE, *changes)))
    layout = VectorLayout.of(parameter_shapes(config.model))
    schema = schema_hash(model_schema(config.model))
    origin = Origin(run_id(config), ANY_EPOCH, RoundIndex(0), Tier(0), schema)
    first, last = min(layout.shapes), max(layout.shapes)
    with bench_folder(None) as folder:
        file = np.memmap(folder / "vector", np.float32, "w+", shape=(layout.size,))
        arrays = layout.split(np.asarray(file))
        arrays[last][-1] = _MARK
        store, began_s = BlobStore.open(folder / "store", MAX_BLOB_BYTES), time.monotonic()
        blob_hash = store.add(seal_dense(BlobKind.PARAMETERS, origin, arrays))
        report("snapshot.store", round(time.monotonic() - began_s, 1), "s", bytes=file.nbytes)
        tensors = read_dense(read_layout(store.read(blob_hash)))
        bounds = {
            "shapes": {name: array.shape for name, array in tensors.items()} == layout.shapes,
            "values": tensors[last][-1] == _MARK and not tensors[first][-1].any(),
        }
    return check_bounds(bounds, check)
