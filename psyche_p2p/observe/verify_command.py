"""The `psyche-peer verify` command of a run, with every option that the run needs (pure)."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from psyche_p2p.config import DataConfig, RunConfig
from psyche_p2p.data.hosts import HUB, host_of

_LOCAL_PROVIDERS = ("tokens", "parquet")


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifyFiles:
    """Where the inputs of `verify` are. The command has a placeholder for each unknown one."""

    model: Path | None = None
    archive: Path | None = None
    data_dirs: Mapping[str, Path] = field(default_factory=dict)
    """The directories of local data, by the data's manifest."""
    base: Path | None = None
    """The model that the run began with, if the seed does not give it."""
    reward: Path | None = None
    allowed_hosts: Sequence[str] = ()
    """Hosts that the data's servers may redirect to."""


def format_verify_command(lineage: Sequence[RunConfig], files: VerifyFiles) -> str:
    """Return the shell command that verifies a model, which these runs have trained in turn."""
    options: list[tuple[str, str | Path]] = [("--archive", files.archive or "ARCHIVE")]
    model = lineage[0].model
    # A name on the Hub is preferred: it does not rest on the word of whoever holds the files.
    if base := model.pretrained.name or files.base:
        options.append(("--base", base))
    elif model.lora.rank or model.pretrained.config:
        options.append(("--base", "BASE_MODEL"))
    for config in lineage:
        data = config.data
        if any(place.provider in _LOCAL_PROVIDERS for place in data.parts or (data,)):
            options.append(("--data-dir", files.data_dirs.get(data.manifest, "DATA")))
        if hosts := list(_list_hosts(data)):
            options += [("--allow-host", host) for host in (*hosts, *files.allowed_hosts)]
        if config.objective.reward_hash:
            options.append(("--reward", files.reward or "REWARD_FILE"))
        if config.objective.traits.has_teacher:
            options.append(("--teacher", config.teacher.name or "TEACHER"))
    words = ["psyche-peer", "verify", str(files.model or "MODEL")]
    for name, value in dict.fromkeys(options):  # successors usually keep their data
        words += [name, str(value)]
    return shlex.join(words)


def _list_hosts(data: DataConfig) -> Iterator[str]:
    if data.hub.dataset:
        yield host_of(HUB)
    for place in data.parts or (data,):
        yield from map(host_of, place.mirrors)
