"""Consent: the operator sees a run's footprint and accepts it before anything is downloaded."""

from __future__ import annotations

import shutil
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.errors import ConfigError, StorageError
from psyche_p2p.files import storage_error, write_atomically
from psyche_p2p.log import get_logger
from psyche_p2p.node.footprint import Footprint, compute_footprint
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.reporting import name_model
from psyche_p2p.node.storage.home import Home, RunFolder
from psyche_p2p.text import round_off

Confirm: TypeAlias = Callable[[str], Awaitable[bool]]
"""Asks the operator a yes/no question."""
_SHOWN_PATTERNS = 4
_STAT_BLOCK_BYTES = 512
_log = get_logger(__name__)


async def obtain_consent(
    config: RunConfig, options: PeerOptions, confirm: Confirm | None
) -> Footprint:
    """Return the run's footprint once the operator has accepted it.

    The run's directory is created only then, and records the answer. The operator is asked again
    only if other options add a host, a download or a local directory to the footprint. A run file
    is the operator's own choice, and needs no confirmation unless it contacts a web server.

    Args:
        confirm: None if the peer has no terminal.

    Raises:
        ConfigError: The operator declined, or cannot be asked and did not give --yes.
        StorageError: The downloads do not fit on the disk.
    """
    footprint, home = compute_footprint(config, options), Home(options.home)
    folder = home.locate_run(run_id(config))
    pending_bytes = count_pending_bytes(footprint, folder)
    pending_bytes += count_missing(footprint.weights_bytes, folder.store)
    free_bytes = shutil.disk_usage(options.home).free
    if pending_bytes > free_bytes:
        raise StorageError(
            f"run {config.run.name} downloads {_show_bytes(pending_bytes)}, and the disk of "
            f"{str(options.home)!r} has {_show_bytes(free_bytes)} free",
            "free some space, or choose a directory on a larger disk with --home",
        )
    terms, accepted = _list_terms(config, options, footprint), _read_terms(folder)
    if terms <= accepted:
        return footprint
    if options.run_file is None or footprint.hosts.public:
        await _ask(list(describe_footprint(config, options, footprint)), options, confirm)
    home.run_folder(run_id(config))
    write_atomically(
        folder.consent, "".join(f"{term}\n" for term in sorted(terms | accepted)).encode()
    )
    return footprint


def count_pending_bytes(footprint: Footprint, folder: RunFolder) -> int:
    """Return the disk space that the data and the base model have yet to take."""
    data_bytes = count_missing(footprint.data_bytes, folder.data)
    return data_bytes + count_missing(footprint.base_bytes, folder.base)


def describe_footprint(
    config: RunConfig, options: PeerOptions, footprint: Footprint
) -> Iterator[str]:
    """Yield the lines that the operator reads before accepting a run."""
    yield f"run:      {config.run.name} (id {run_id(config).hex()[:16]})"
    yield f"owner:    {config.run.owner or 'none'}"
    yield f"model:    {name_model(config)}"
    yield f"contacts: {_describe_hosts(footprint)}"
    yield f"download: {_describe_downloads(footprint)}"
    yield f"disk:     up to {_show_bytes(footprint.disk_bytes)} in {options.home}"
    if options.is_witness:
        yield "memory:   a witness does not train, and loads the model only to recheck a result"
    else:
        yield f"memory:   {_show_bytes(footprint.memory_bytes)}, and more for audits (--max-memory)"
    if patterns := footprint.local_patterns:
        more = len(patterns) - _SHOWN_PATTERNS
        shown = ", ".join(patterns[:_SHOWN_PATTERNS]) + (f" and {more} more" if more > 0 else "")
        yield (
            f"reads:    {shown} in {options.data_dir}, if they have the run's hash; "
            "this peer's updates can reveal their content"
        )
    served = ["the data"] * footprint.serves_data + ["the base model"] * footprint.serves_base
    if served:
        yield f"serves:   {' and '.join(served)}, to every machine that may join the run"


async def _ask(summary: Sequence[str], options: PeerOptions, confirm: Confirm | None) -> None:
    if confirm is not None and not options.assume_yes:
        if not await confirm("\n".join([*summary, "Join this run?"])):
            raise ConfigError(
                "you declined the run, and nothing was downloaded",
                "repeat the command to be asked again",
            )
        return
    for line in summary:
        _log.info(line)
    if not options.assume_yes:
        raise ConfigError(
            "joining this run needs your consent, and there is no terminal to ask at",
            "run the command in a terminal once, or add --yes",
        )


def _list_terms(config: RunConfig, options: PeerOptions, footprint: Footprint) -> frozenset[str]:
    """List what accepting the footprint permits. The run id fixes all sizes."""
    terms = ["join", *(f"contact {host}" for host in footprint.hosts.public)]
    terms += ["train"] * (not options.is_witness)
    terms += ["download data"] * bool(footprint.data_bytes)
    terms += ["download base model"] * bool(footprint.base_bytes)
    if footprint.local_patterns and options.data_dir is not None:
        terms.append(f"read {str(options.data_dir.resolve())!r}")
    prefix = run_id(config).hex()  # the directory's name holds only a part of the id
    return frozenset(f"{prefix} {term}" for term in terms)


def _read_terms(folder: RunFolder) -> frozenset[str]:
    try:
        return frozenset(folder.consent.read_text("utf-8", "replace").splitlines())
    except FileNotFoundError:
        return frozenset()
    except OSError as error:
        raise storage_error("cannot read", folder.consent, error) from error


def count_missing(size_bytes: int, directory: Path) -> int:
    """Subtract the allocated blocks of a directory: partly downloaded files are sparse."""
    blocks = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # the trainer renames the files that it has finished
            blocks += path.lstat().st_blocks
    return max(0, size_bytes - blocks * _STAT_BLOCK_BYTES)


def _describe_hosts(footprint: Footprint) -> str:
    hosts = footprint.hosts
    text = ", ".join(["the run's peers", *hosts.public])
    cdn = [f"*.{domain}" for domain in hosts.cdn_domains]
    targets = [*cdn, *(host for host in hosts.allowed if host not in hosts.public)]
    return (
        f"{text}; redirects may lead to {', '.join(targets)}" if hosts.public and targets else text
    )


def _describe_downloads(footprint: Footprint) -> str:
    if not footprint.download_bytes:
        return "the updates of every round"
    sizes = {
        "weights": footprint.weights_bytes,
        "base model": footprint.base_bytes,
        "data": footprint.data_bytes,
    }
    parts = ", ".join(f"{name} {_show_bytes(size)}" for name, size in sizes.items() if size)
    total = _show_bytes(footprint.download_bytes)
    return f"up to {total} ({parts}), then the updates of every round"


def _show_bytes(size: int) -> str:
    return f"{round_off(size / 1e9)} GB" if size >= 1e9 else f"{round_off(size / 1e6)} MB"
