"""Which files of the working directory a guest gets.

The list is made once, before the host's script starts. So nothing that the script writes later
can travel, and rsync needs no filter rules.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from fnmatch import fnmatchcase
from pathlib import Path

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.files import storage_error
from psyche_p2p.common.text import show_bytes, show_some
from psyche_p2p.remote.arguments import Arguments
from psyche_p2p.remote.messages import Listing
from psyche_p2p.script.environment import RUN_FOLDER

IGNORE_FILE = ".psycheignore"
_KEYS = ("*.key", "*.p12", "*.pfx", "*.ppk", ".ssh", ".gnupg", ".psyche-p2p*", f"{RUN_FOLDER}*")
_SECRETS = (
    *("*.env", "*.pem", "*.token", "*.kdbx", "kaggle.json", "rclone.conf", "stored_tokens"),
    *("token", "token.txt", "token.json", "*[-_]token", "*[-_]token.txt", "*api*key*"),
    *("secret", "secrets", "secret.*", "secrets.*", "*[-_]secret*.json", "*credentials*"),
    *("password*", "service[-_]account*.json"),
)
_OUTPUT_FOLDERS = (
    *("out", "output", "outputs", "results", "runs", "logs", "checkpoints", "checkpoint-*"),
    *("trainer_output", "wandb", "mlruns", "lightning_logs"),
)
_OUTPUT_FILES = ("*.log", "nohup.out", "slurm-*.out")
_OUTPUT_MARKERS = (RUN_FOLDER, "training_args.bin")
_ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")
_CACHES = ("__pycache__", "node_modules")
_CODE_SUFFIXES = (".py", ".yaml", ".yml", ".toml")
_KEY_HEAD_BYTES = 64
_NAMED = 4


class Reason(Enum):
    """Why a path is not copied."""

    PRIVATE = "keys and peers' state"
    UNREADABLE = "unreadable"
    IGNORED = f"by {IGNORE_FILE}"
    SECRET = "likely secrets"
    OUTPUT = "outputs"
    TOOLING = "environments and hidden files"
    LINK = "links to elsewhere"


@dataclass(frozen=True, slots=True)
class Selection:
    """The files of a directory that travel, and those that do not."""

    root: Path
    listing: Listing = field(default_factory=Listing)
    left_out: dict[Reason, list[str]] = field(default_factory=dict)

    def add_file(self, name: str) -> None:
        self.listing.files[name] = read_stamp(self.root / name)

    def describe(self, names: Iterable[str]) -> str:
        """Say how much some of the files are, and name the largest entries that hold them."""
        sizes: dict[str, int] = {}
        count = 0
        for name in names:
            top, slash, _ = name.partition("/")
            sizes[top + slash] = sizes.get(top + slash, 0) + self.listing.files[name][0]
            count += 1
        largest = show_some(sorted(sizes, key=lambda top: -sizes[top]), _NAMED)
        files = "1 file" if count == 1 else f"{count:,} files"
        return f"{files}, {show_bytes(sum(sizes.values()))}: {largest}"

    def describe_left_out(self) -> str:
        groups = self.left_out.items()
        return "; ".join(f"{show_some(names, _NAMED)} ({why.value})" for why, names in groups)

    def list_edited(self, names: Iterable[str]) -> list[str]:
        """Return those of the files that are code or configuration, and have changed since."""
        return [
            name
            for name in names
            if name.endswith(_CODE_SUFFIXES)
            and (self.root / name).exists()
            and read_stamp(self.root / name) != self.listing.files[name]
        ]


def read_stamp(path: Path) -> tuple[int, int]:
    """Return what rsync compares to tell that a file has changed."""
    status = path.stat()
    return status.st_size, status.st_mtime_ns // 10**9


def select_files(root: Path, arguments: Arguments, home: Path) -> Selection:
    """Choose the files for the guests of a script. `home` is that of the host's peer.

    Raises:
        ConfigError: The directory, or a path in the arguments, is one that never travels.
    """
    try:
        walk = _Walk(root, arguments, home)
        if walk.is_private(root):
            cure = "put the script and its data into a directory of their own, and launch it there"
            raise ConfigError(f"--on does not copy {str(root)!r}, which is or holds a home", cure)
        walk.visit(Path(), (root,), None)
    except OSError as error:
        raise storage_error("cannot read", Path(error.filename or root), error) from error
    return walk.selection


class _Walk:
    def __init__(self, root: Path, arguments: Arguments, home: Path) -> None:
        self.selection = Selection(root)
        self._root = root
        self._home = home.resolve()
        self._user_home = Path.home().resolve()
        ignore_file = root / IGNORE_FILE
        text = ignore_file.read_text(errors="replace") if ignore_file.exists() else ""
        lines = [line.strip() for line in text.splitlines()]
        self._ignored = [line for line in lines if line and not line.startswith(("#", "!"))]
        added = [Path(line[1:].strip("/")) for line in lines if line.startswith("!")]
        self._named = {*arguments.inputs, *added} - {Path()}
        self._above_named = {parent for path in self._named for parent in path.parents}
        self._outputs = set(arguments.outputs)

    def visit(self, folder: Path, trail: Sequence[Path], inherited: Reason | None) -> None:
        """List a folder.

        Args:
            trail: The real paths of it and its parents, to which a link must not lead back.
            inherited: Why it is left out, if it is entered only for a named path below it.
        """
        listing = self.selection.listing
        for entry in sorted((self._root / folder).iterdir()):
            path = folder / entry.name
            is_link = entry.is_symlink()
            real = Path(os.path.realpath(entry)) if is_link else trail[-1] / entry.name
            if real in trail or entry.name in _CACHES:
                continue
            reason = self._find_obstacle(path, real, is_link=is_link)
            if reason is None and path not in self._named:
                reason = inherited or self._judge(path, real, is_link=is_link)
            if reason is not None and path not in self._above_named:
                self._leave_out(path, reason)
            elif real.is_dir():
                listing.folders.append(str(path))
                self.visit(path, (*trail, real), reason)
            elif reason is None:
                self.selection.add_file(str(path))

    def _leave_out(self, path: Path, reason: Reason) -> None:
        listing = self.selection.listing
        self.selection.left_out.setdefault(reason, []).append(str(path))
        if reason is not Reason.OUTPUT:
            listing.withheld.append(str(path))
        elif (self._root / path).is_dir() and not path.name.startswith("checkpoint-"):
            # A script may expect its output directory, but would try to resume a checkpoint.
            listing.folders.append(str(path))

    def _find_obstacle(self, path: Path, real: Path, *, is_link: bool) -> Reason | None:
        """Return a reason that no argument and no ignore file overrules."""
        if not (os.access(real, os.R_OK) and (real.is_file() or real.is_dir())):
            reason = Reason.UNREADABLE
        elif self.is_private(real) or (is_link and any(map(self._is_key_folder, real.parents))):
            reason = Reason.PRIVATE
        else:
            return None
        if path in self._named or path in self._above_named:
            cure = f"name it neither in the script's arguments nor in {IGNORE_FILE}"
            raise ConfigError(f"--on never copies {str(path)!r} ({reason.value})", cure)
        return reason

    def is_private(self, real: Path) -> bool:
        if real.is_dir():
            return self._user_home.is_relative_to(real) or self._is_key_folder(real)
        if real.suffix not in ("", ".pem"):
            return _is_like(real.name, _KEYS)
        with real.open("rb") as file:  # ssh's keys have any name
            return b"PRIVATE KEY-----" in file.read(_KEY_HEAD_BYTES)

    def _is_key_folder(self, real: Path) -> bool:
        return real == self._home or _is_like(real.name, _KEYS) or _holds(real, ("peer.key",))

    def _judge(self, path: Path, real: Path, *, is_link: bool) -> Reason | None:
        """Return why a path that nobody has named is left out."""
        is_folder = real.is_dir()
        if path in self._outputs or _is_output(path.name, real, is_folder=is_folder):
            return Reason.OUTPUT
        if any(_matches(pattern, path, is_folder=is_folder) for pattern in self._ignored):
            return Reason.IGNORED
        if _is_like(path.name, _SECRETS) or (is_link and _is_like(real.name, _SECRETS)):
            return Reason.SECRET
        if path.name.startswith(".") or (is_folder and _holds(real, _ENVIRONMENT_MARKERS)):
            return Reason.TOOLING
        if not is_link:
            return None
        if not real.is_relative_to(self._root):
            # A named directory may consist of links, as a snapshot in the hub's cache does.
            return Reason.LINK if self._named.isdisjoint(path.parents) else None
        target = real.relative_to(self._root)
        steps = (target, *target.parents[:-1])
        reasons = (self._judge(step, self._root / step, is_link=False) for step in steps)
        return next(filter(None, reasons), None)


def _is_output(name: str, real: Path, *, is_folder: bool) -> bool:
    if not is_folder:
        return _is_like(name, _OUTPUT_FILES)
    is_likely = _is_like(name, _OUTPUT_FOLDERS) or _holds(real, _OUTPUT_MARKERS)
    return is_likely and not _holds(real, ("__init__.py",))


def _matches(pattern: str, path: Path, *, is_folder: bool) -> bool:
    """Match as git does: a pattern without an inner slash at any depth, and others from the top."""
    if pattern.endswith("/") and not is_folder:
        return False
    pattern = pattern.rstrip("/")
    if "/" not in pattern:
        return fnmatchcase(path.name, pattern)
    anchored = pattern.lstrip("/")
    return any(fnmatchcase(str(path), each) for each in (anchored, anchored.replace("**/", "")))


def _is_like(name: str, patterns: Iterable[str]) -> bool:
    name = name.lower()
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _holds(folder: Path, names: Iterable[str]) -> bool:
    return any(os.path.lexists(folder / name) for name in names)
