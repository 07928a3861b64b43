"""A peer serves the operator's files only if the operator shares them, whatever the run says."""

from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.common.ids import Tier
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.data.manifest import encode_manifest
from psyche_p2p.data.tokens import open_token_files
from psyche_p2p.net.bulk.protocol import Busy, NotHeld
from psyche_p2p.node.endpoints.bulk_endpoint import ServedRun
from psyche_p2p.node.jobs.local_model import LocalModel
from psyche_p2p.node.permission.footprint import compute_footprint
from psyche_p2p.node.storage.home import RunFolder
from tests.support.node.builders import make_config, options_of
from tests.support.training.messages import make_ready

CONTENT = b"\x01\x00" * 100
DATA = {"manifest.txt", "a.bin", "a.bin.blocks"}
BASE = {"model.safetensors"}
OTHERS = {"tokenizer.json", "secret.bin", "../data/secret.bin", "./a.bin", "/etc/passwd"}


def serve(root: Path, *, serve_to_peers: bool, **changes: Any) -> ServedRun:
    """Return what a peer serves once its trainer has opened the files in `root/data`."""
    files = root / "data"
    files.mkdir()
    for name in ("a.bin", "secret.bin", "model.safetensors", "tokenizer.json"):
        (files / name).write_bytes(CONTENT)
    manifest, _ = open_token_files(files, ["a.bin"], 2, 256)
    pin = {"manifest": manifest.digest.hex(), "size_bytes": manifest.size_bytes}
    config = make_config(
        data={"provider": "tokens", "files": ("a.bin",), "serve_to_peers": serve_to_peers} | pin,
        model={
            "max_tier": 0,
            "pretrained": {"files": (f"tokenizer.json 200 {'0' * 64}",)},
            "lora": {
                "rank": 1,
                "files": (f"model.safetensors 200 {hash_bytes(CONTENT).hex()}",),
            },
        },
    )
    options = options_of(root, tier=Tier(0), **{"data_dir": files, "base": str(files)} | changes)
    unused: Any = None
    footprint = compute_footprint(config, options)
    model = LocalModel(config, options, RunFolder(root), footprint, unused, None, None, unused)
    served = ServedRun(config, unused, unused)
    listed = encode_manifest(manifest).decode()
    ready = make_ready(data_files=listed, base=str(files))
    model._serve_files(served, ready)
    return served


def is_served(served: ServedRun, name: str) -> bool:
    try:
        return bool(served.read_data(name, 0))
    except NotHeld:
        return False


@pytest.mark.parametrize(
    ("serve_to_peers", "changes", "expected"),
    [
        (True, {}, set()),
        (True, {"share_data": True}, DATA),
        (True, {"share_base": True}, BASE),
        (True, {"data_dir": None}, DATA),  # downloaded
        (True, {"base": ""}, BASE),  # downloaded
        (False, {"share_data": True, "share_base": True}, set()),
    ],
)
def test_only_shared_or_downloaded_files_are_served(
    tmp_path: Path, changes: dict[str, Any], expected: set[str], *, serve_to_peers: bool
) -> None:
    served = serve(tmp_path, serve_to_peers=serve_to_peers, **changes)
    assert {name for name in DATA | BASE | OTHERS if is_served(served, name)} == expected


def test_refusal_names_no_local_path(tmp_path: Path) -> None:
    served = serve(tmp_path, serve_to_peers=True, share_data=True, share_base=True)
    for name in ("a.bin", "model.safetensors"):
        (tmp_path / "data" / name).unlink()
        with pytest.raises(NotHeld) as caught:
            served.read_data(name, 0)
        assert str(tmp_path) not in str(caught.value)


def test_peer_that_loads_its_model_says_that_it_is_busy(tmp_path: Path) -> None:
    served = serve(tmp_path, serve_to_peers=True)
    served.is_loading = True
    with pytest.raises(Busy):  # a joiner would give up on NotHeld
        served.read_data("a.bin", 0)
