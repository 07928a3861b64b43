"""A checkpoint's manifest, `psyche.json`: file hashes, schema hash and parameter root.

Loading verifies every file against it. Checkpoints from other tools have no manifest, and only
their structure is validated. A checkpoint that a peer saved during a run also records the block
that committed its weights, from which the run can be resumed.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from blake3 import blake3

from psyche_p2p.common.errors import ConfigError, ModelError, VersionError
from psyche_p2p.common.files import open_regular_file, translate_os_errors
from psyche_p2p.common.ids import (
    BlobHash,
    BlockHash,
    EpochIndex,
    Height,
    ParamRoot,
    RoundIndex,
    RunId,
    SchemaHash,
)
from psyche_p2p.config import RunConfig, canonical_bytes, decode_run_config, run_id
from psyche_p2p.crypto.hashing import DIGEST_BYTES
from psyche_p2p.model.spec.json_file import read_json_object

MANIFEST_FILE = "psyche.json"
_FORMAT = 1
_MAX_BYTES = 4 << 20
_READ_BYTES = 1 << 20
_REMEDY = "fetch the checkpoint again"


@dataclass(frozen=True, slots=True)
class FileDigest:
    """Size and BLAKE3 of a file."""

    size_bytes: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class CheckpointOrigin:
    """The run, round and block that a checkpoint's weights belong to."""

    config: RunConfig
    data_manifest: BlobHash
    height: Height
    """Height of the first block after which these were the committed weights."""
    block_hash: BlockHash
    epoch: EpochIndex
    param_round: RoundIndex
    """Number of rounds applied to the weights."""
    first_sample: int
    """Index of the sample after the last one that the weights have been trained on."""
    tokens: int
    """Number of tokens of the run's budget that the weights have been trained on."""
    param_roots: tuple[ParamRoot, ...]
    """The committed parameter root of each tier, from the smallest model to the largest."""
    optimizer_roots: tuple[BlobHash, ...] = ()
    """The hashes of the optimizer's state, from the smallest model to the saved tier. With them,
    `bind_roots` turns the roots of the saved weights into `param_roots`.
    """

    @property
    def run_id(self) -> RunId:
        return run_id(self.config)

    def to_values(self) -> dict[str, Any]:
        return {
            "run_id": self.run_id.hex(),
            "run_name": self.config.run.name,
            "height": self.height,
            "block_hash": self.block_hash.hex(),
            "epoch": self.epoch,
            "param_round": self.param_round,
            "first_sample": self.first_sample,
            "tokens": self.tokens,
            "param_roots": [root.hex() for root in self.param_roots],
            "optimizer_roots": [root.hex() for root in self.optimizer_roots],
            "data_manifest": self.data_manifest.hex(),
            "config": canonical_bytes(self.config).decode(),
        }


@dataclass(frozen=True, slots=True)
class CheckpointManifest:
    """The content of psyche.json."""

    schema_hash: SchemaHash
    param_root: ParamRoot
    files: Mapping[str, FileDigest]
    origin: CheckpointOrigin | None = None
    """None if no peer saved the checkpoint during a run, or if that run had another protocol
    version. The weights are usable either way.
    """

    def to_json(self) -> bytes:
        values: dict[str, Any] = {
            "format": _FORMAT,
            "schema_hash": self.schema_hash.hex(),
            "param_root": self.param_root.hex(),
            "files": {
                name: {"size_bytes": file.size_bytes, "blake3": file.digest.hex()}
                for name, file in sorted(self.files.items())
            },
        }
        if self.origin is not None:
            values["origin"] = self.origin.to_values()
        return json.dumps(values, indent=2).encode() + b"\n"


def digest_file(path: Path) -> FileDigest:
    """Return the size and BLAKE3 hash of a file, in constant memory."""
    hasher = blake3()
    size = 0
    with translate_os_errors("cannot read", path), open_regular_file(path) as file:
        while piece := file.read(_READ_BYTES):
            hasher.update(piece)
            size += len(piece)
    return FileDigest(size, hasher.digest())


def read_manifest(folder: Path) -> CheckpointManifest | None:
    """Read a checkpoint's manifest, or return None if it has none."""
    path = folder / MANIFEST_FILE
    if not path.exists():
        return None
    values = read_json_object(path, _MAX_BYTES)
    if values.get("format") != _FORMAT:
        written = str(values.get("format"))[:20]
        raise ModelError(f"{str(path)!r} has format {written}, not {_FORMAT}", _REMEDY)
    try:
        manifest = CheckpointManifest(
            SchemaHash(_digest(values["schema_hash"])),
            ParamRoot(_digest(values["param_root"])),
            {name: _file_digest(name, entry) for name, entry in values["files"].items()},
        )
        origin = _origin(values["origin"]) if "origin" in values else None
        return replace(manifest, origin=origin)
    except VersionError:  # only decoding the origin raises it
        return manifest
    except (KeyError, TypeError, ValueError, AttributeError, ConfigError) as error:
        raise ModelError(
            f"{str(path)!r} is not a checkpoint's manifest: {error}", _REMEDY
        ) from error


def verify_files(folder: Path, manifest: CheckpointManifest, needed: set[str]) -> None:
    """Raise a ModelError for the first file that is missing, unlisted or modified."""
    unlisted = sorted(needed - manifest.files.keys())
    if unlisted:
        raise ModelError(f"{str(folder / unlisted[0])!r} is not in {MANIFEST_FILE}", _REMEDY)
    for name, expected in sorted(manifest.files.items()):
        path = folder / name
        if not path.is_file():
            raise ModelError(f"{str(path)!r} is missing", _REMEDY)
        size = path.stat().st_size
        if size != expected.size_bytes:
            raise ModelError(
                f"{str(path)!r} has {size} bytes, {expected.size_bytes} were written", _REMEDY
            )
        if digest_file(path) != expected:
            raise ModelError(
                f"{str(path)!r} has changed since it was written: its hash differs", _REMEDY
            )


def _origin(values: Mapping[str, Any]) -> CheckpointOrigin:
    config = decode_run_config(values["config"].encode(), "the run that it was taken of")
    if run_id(config) != _digest(values["run_id"]):
        raise ValueError("its configuration does not match its run_id")
    return CheckpointOrigin(
        config,
        BlobHash(_digest(values["data_manifest"])),
        Height(_count(values["height"])),
        BlockHash(_digest(values["block_hash"])),
        EpochIndex(_count(values["epoch"])),
        RoundIndex(_count(values["param_round"])),
        _count(values["first_sample"]),
        _count(values["tokens"]),
        tuple(ParamRoot(_digest(root)) for root in values["param_roots"]),
        tuple(BlobHash(_digest(root)) for root in values["optimizer_roots"]),
    )


def _count(value: Any) -> int:
    if type(value) is not int or value < 0:
        raise ValueError(f"{str(value)[:40]!r} is not a count")
    return value


def _file_digest(name: str, entry: Mapping[str, Any]) -> FileDigest:
    if Path(name).name != name:  # a path could make `verify_files` read outside the checkpoint
        raise ValueError(f"{name[:100]!r} is not the name of a file in the checkpoint")
    size = entry["size_bytes"]
    if type(size) is not int or size < 0:
        raise ValueError(f"{name!r} has no sensible size")
    return FileDigest(size, _digest(entry["blake3"]))


def _digest(text: Any) -> bytes:
    digest = bytes.fromhex(text)
    if len(digest) != DIGEST_BYTES:
        raise ValueError("a hash has 32 bytes")
    return digest
