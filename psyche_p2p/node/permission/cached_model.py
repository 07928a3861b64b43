"""A run's pinned model in the operator's Hugging Face cache, which spares its download.

The cache may hold private models, and a run's founder chooses the name and the pins. So:

- A cached model counts only if all of its weights have the pinned hashes. Guessing a name, a
  config.json or one shard finds nothing, and the peer downloads as if it had no cache.
- Only files with a pinned hash are linked into the run's directory, and the trainer reads only that
  directory. No other file of the repository can reach a checkpoint or a peer.
- Using the cache is a term of the consent, and its files are served only with --share-base
  or --share-teacher.

The cache is read as a directory. The hub's client is not called, so no token is sent.
(https://huggingface.co/docs/huggingface_hub/guides/manage-cache)
"""

import asyncio
from dataclasses import dataclass
from pathlib import Path

from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.files import translate_os_errors
from psyche_p2p.common.log import activity
from psyche_p2p.model.checkpoint.manifest import FileDigest, digest_file
from psyche_p2p.model.spec.pinned import PinnedModel

_WEIGHTS = "model*.safetensors"


@dataclass(frozen=True, slots=True)
class CachedModel:
    """A snapshot in the cache that holds a pinned model."""

    name: str
    """The model's name on the hub."""
    snapshot: Path
    pins: tuple[str, ...]
    """The run's "NAME SIZE HASH" lines of the files that it has: all, but for tokenizer files."""


async def find_cached_model(model: PinnedModel, downloads: Path) -> CachedModel | None:
    """Find a pinned model in the cache, unless it is already complete in `downloads`."""
    name = model.name
    paths = [downloads / _name_file(pin) for pin in model.files]
    if all(path.is_file() and not path.is_symlink() for path in paths):
        return None
    weights = {path.name for path in paths if path.match(_WEIGHTS)}
    for snapshot in _list_snapshots(name, model.revision):
        if not weights or weights != {path.name for path in snapshot.glob(_WEIGHTS)}:
            continue
        with activity(f"checking the {model.title} in the Hugging Face cache"):
            for pin in model.files:
                if not await _holds(snapshot, pin):
                    break
            else:
                tokenizer = [pin for pin in model.tokenizer_files if await _holds(snapshot, pin)]
                return CachedModel(name, snapshot, (*model.files, *tokenizer))
    return None


def link_cached_model(cached: CachedModel | None, downloads: Path) -> None:
    """Make the links in a pinned model's directory those to the files of `cached`, and no others.

    Links from an earlier start or a predecessor are removed, as they would be served as downloads.
    """
    with translate_os_errors("cannot link the cached model into", downloads):
        for path in downloads.glob("*"):
            # The cache's own links are relative, and stay if a user has linked a snapshot here.
            if path.is_symlink() and path.readlink().is_absolute():
                path.unlink()
        if cached is None:
            return
        downloads.mkdir(exist_ok=True)
        for name in map(_name_file, cached.pins):
            if not (downloads / name).exists():
                (downloads / name).symlink_to((cached.snapshot / name).resolve())
            (downloads / f"{name}.partial").unlink(missing_ok=True)  # an interrupted download


def _list_snapshots(name: str, revision: str) -> list[Path]:
    """List a model's cached revisions, the pinned one first. Many differ only in their README."""
    # The cache writes "--" for "/". So "a--b", which no hub allows, would be an alias of "a/b".
    if not name or "--" in name:
        return []
    from huggingface_hub import constants

    repository = Path(constants.HF_HUB_CACHE, "--".join(["models", *name.split("/")]))
    snapshots = repository / "snapshots"
    try:
        found = list(snapshots.iterdir()) if snapshots.is_dir() else []
    except OSError:  # a service's user may be unable to read it
        return []
    return sorted(found, key=lambda path: (path.name != revision, path))


async def _holds(snapshot: Path, pin: str) -> bool:
    """Return True if a snapshot has a pinned file. One file at a time, so Ctrl-C is soon obeyed."""
    name, size, digest = pin.split()
    try:
        if (snapshot / name).stat().st_size != int(size):
            return False
        found = await asyncio.to_thread(digest_file, snapshot / name)
    except OSError, StorageError:
        return False
    return found == FileDigest(int(size), bytes.fromhex(digest))


def _name_file(pin: str) -> str:
    return pin.split()[0]
