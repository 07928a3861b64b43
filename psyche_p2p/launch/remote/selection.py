"""Which files of the working directory a worker gets.

The list is made once, before the host's script starts. So nothing that the script writes later
can travel, and rsync needs no filter rules.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from fnmatch import fnmatchcase, translate
from functools import cache
from pathlib import Path

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.files import storage_error
from psyche_p2p.common.text import show_bytes, show_some
from psyche_p2p.launch.remote.arguments import Arguments
from psyche_p2p.launch.remote.credentials import Credential, find_credential
from psyche_p2p.launch.remote.messages import Listing

IGNORE_FILE = ".psycheignore"
CODE_SUFFIXES = (".py", ".sh", ".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".gin", ".jinja")
_KEYS = (
    *("*.key", "*.p12", "*.pfx", "*.ppk", "*privatekey", ".ssh", ".gnupg"),
    ".psyche-p2p*",
)
_DOTENV = ("*.env", ".env.*", ".envrc")
_LOGINS = (".netrc", ".git-credentials", ".pypirc", ".pgpass", ".aws", ".azure", ".kube", ".docker")
"""Programs keep credentials under exactly these names. Those of `_SECRETS` are only guesses."""
_SECRETS = (
    *("*.pem", "*.token", "*.kdbx", "kaggle.json", "rclone.conf", "stored_tokens"),
    *("token", "token.txt", "token.json", "*[-_]token", "*[-_]token.txt", "*api*key*"),
    *("secret", "secrets", "secret.*", "secrets.*", "*[-_]secret*.json", "*credentials*"),
    *("password*", "service[-_]account*.json", "*[-_]key.txt", "cookies.txt", "*kubeconfig*"),
)
_OUTPUT_FOLDERS = (
    *("out", "output", "outputs", "results", "runs", "logs", "checkpoints", "checkpoint-*"),
    *("trainer_output", "wandb", "mlruns", "lightning_logs"),
)
_OUTPUT_FILES = ("*.log", "nohup.out", "slurm-*.out")
_OUTPUT_MARKERS = ("training_args.bin",)
_ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")
_CACHES = ("__pycache__", "node_modules")
_BINARY_SUFFIXES = (".jpg", ".jpeg", ".png", ".webp", ".wav", ".flac", ".mp3", ".npy", ".pt")
"""A dataset may have millions of such files, so they are not opened to search for secrets."""
_SEARCHED_FILE_BYTES = 1_000_000
_SEARCHED_FOLDER_BYTES = 16_000_000
"""A top-level directory with more text is a dataset, whose further files are read in part."""
_HEAD_BYTES = 4096
_NAMED = 4


class Reason(Enum):
    """Why a path is not copied."""

    PRIVATE = "private keys and state directories"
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
    with_tokens: list[str] = field(default_factory=list)
    """The files that are copied although they hold a token, because the user has named them."""

    def add_file(self, name: str, credential: Credential | None) -> None:
        status = (self.root / name).stat()
        self.listing.files[name] = (status.st_size, status.st_mtime_ns)
        if credential is not None:
            self.with_tokens.append(name)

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
        return f"{files}, {show_bytes(sum(sizes.values()))}: {largest}" if count else files

    def list_notices(self, *, is_dry_run: bool = False) -> list[str]:
        """Return what the user should know before the files are copied to another machine."""
        notices = []
        groups = dict(self.left_out)
        if keys := groups.pop(Reason.PRIVATE, None):
            notices.append(f"never copied: {', '.join(keys)} ({Reason.PRIVATE.value})")
        secrets = groups.pop(Reason.SECRET, [])
        if secrets:
            notices.append(
                f"not copied: {', '.join(secrets)} ({Reason.SECRET.value}). To copy such a file, "
                f"add a line like !{secrets[-1]} to {IGNORE_FILE}"
            )
        if groups:
            shown = (f"{show_some(names, _NAMED)} ({why.value})" for why, names in groups.items())
            advice = f"To copy such a path, add a line !PATH to {IGNORE_FILE}"
            if not is_dry_run:
                advice += "; --dry-run lists them all"
            notices.append(f"not copied: {'; '.join(shown)}. {advice}")
        if settings := [name for name in self.listing.withheld if _is_dotenv(self.root / name)]:
            notices.append(
                f"the settings in {show_some(settings, _NAMED)} do not reach workers on other "
                "machines; pass those that the script needs with --env NAME=VALUE"
            )
        if self.with_tokens:
            notices.append(
                f"warning: an access token seems to be in {show_some(self.with_tokens, _NAMED)}, "
                "and is copied to the workers; remove it unless you trust them with it"
            )
        return notices

    def list_decisions(self) -> list[str]:
        """Return a line for each path that is copied or withheld, for `--dry-run`."""
        lines = []
        with_tokens = set(self.with_tokens)
        for name, (size, _) in self.listing.files.items():
            warning = ", seems to hold a token" if name in with_tokens else ""
            lines.append(f"copy      {name} ({show_bytes(size)}{warning})")
        for reason, names in self.left_out.items():
            lines += [f"withhold  {name} ({reason.value})" for name in names]
        return lines


def find_stamp(path: Path) -> tuple[int, int] | None:
    """Return a file's size and its modification time in nanoseconds, or None if it is gone."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns


def _refuse_key(path: Path) -> ConfigError:
    remedy = (
        "remove the key from the file, or remove the file from the script's arguments and from "
        f"{IGNORE_FILE}"
    )
    return ConfigError(f"--on never copies {str(path)!r}, which holds a private key", remedy)


def select_files(root: Path, arguments: Arguments, home: Path) -> Selection:
    """Choose the files for the workers of a script. `home` is that of the host's peer.

    Raises:
        ConfigError: The directory, or a path in the arguments, is one that never travels.
    """
    try:
        walk = _Walk(root, arguments, home)
        if walk.is_private(root):
            remedy = (
                "put the script and its data into a directory of their own, and launch it there"
            )
            raise ConfigError(
                f"--on does not copy {str(root)!r}, which is or contains a home or state directory",
                remedy,
            )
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
        self._named = {*arguments.inputs, *added, *_find_main_module(root, arguments)} - {Path()}
        # The package of `-m NAME` is named too, but it is no dataset.
        self._inputs = {
            path for path in arguments.inputs if not _holds(root / path, ("__main__.py",))
        } - {Path()}
        self._searched_bytes = Counter[str]()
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
            credential = None if reason else self._search(path, real)
            if credential is Credential.PRIVATE_KEY:
                if path in self._named:
                    raise _refuse_key(path)
                reason = Reason.PRIVATE
            if reason is None and path not in self._named:
                reason = inherited or self._judge(path, real, is_link=is_link)
                if reason is None and credential and not self._is_below_input(path):
                    reason = Reason.SECRET
            if reason is not None and path not in self._above_named:
                self._leave_out(path, reason)
            elif real.is_dir():
                listing.folders.append(str(path))
                self.visit(path, (*trail, real), reason)
            elif reason is None:
                self.selection.add_file(str(path), credential)

    def _search(self, path: Path, real: Path) -> Credential | None:
        """Return the kind of secret that a small text file or a notebook holds."""
        if real.suffix.lower() in _BINARY_SUFFIXES or real.is_dir():
            return None
        size = real.stat().st_size
        # Plots make a notebook large, and its outputs are where tokens leak most often.
        if size > _SEARCHED_FILE_BYTES and real.suffix != ".ipynb":
            return None
        if real.suffix not in (*CODE_SUFFIXES, ".ipynb"):
            self._searched_bytes[path.parts[0]] += size
            if self._searched_bytes[path.parts[0]] > _SEARCHED_FOLDER_BYTES:
                size = _HEAD_BYTES
        with real.open("rb") as file:
            return find_credential(file.read(size), is_python=real.suffix in (".py", ".pyi"))

    def _is_below_input(self, path: Path) -> bool:
        return not self._inputs.isdisjoint(path.parents)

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
            remedy = f"remove it from the script's arguments and from {IGNORE_FILE}"
            raise ConfigError(f"--on never copies {str(path)!r} ({reason.value})", remedy)
        return reason

    def is_private(self, real: Path) -> bool:
        if real.is_dir():
            return self._user_home.is_relative_to(real) or self._is_key_folder(real)
        return _is_like(real.name, _KEYS)

    def _is_key_folder(self, real: Path) -> bool:
        return real == self._home or _is_like(real.name, _KEYS) or _holds(real, ("peer.key",))

    def _judge(self, path: Path, real: Path, *, is_link: bool) -> Reason | None:
        """Return why a path that nobody has named is left out."""
        is_folder = real.is_dir()
        # In a dataset, `output/` and `tapir_and_monkey.jpg` are data, and `.zarray` describes it.
        may_guess = not self._is_below_input(path)
        if path in self._outputs or (
            may_guess and _is_output(path.name, real, is_folder=is_folder)
        ):
            return Reason.OUTPUT
        if any(_matches(pattern, path, is_folder=is_folder) for pattern in self._ignored):
            return Reason.IGNORED
        if path.name == ".git" or (is_folder and _holds(real, _ENVIRONMENT_MARKERS)):
            return Reason.TOOLING
        names = (path.name, real.name)
        if any(_is_like(name, (*_DOTENV, *_LOGINS)) for name in names):
            return Reason.SECRET
        is_package = is_folder and _holds(real, ("__init__.py",))
        if may_guess and not is_package and any(_is_like(name, _SECRETS) for name in names):
            return Reason.SECRET
        if may_guess and path.name.startswith("."):
            return Reason.TOOLING
        if not is_link:
            return None
        if not real.is_relative_to(self._root):
            # A downloaded dataset could link to the user's tokens, and they are no part of it.
            if _is_like(real.name, ("token", "stored_tokens")) or set(real.parts) & set(_LOGINS):
                return Reason.SECRET
            # A named directory may consist of links, as a snapshot in the hub's cache does.
            return Reason.LINK if self._named.isdisjoint(path.parents) else None
        target = real.relative_to(self._root)
        steps = (target, *target.parents[:-1])
        reasons = (self._judge(step, self._root / step, is_link=False) for step in steps)
        return next(filter(None, reasons), None)


def _find_main_module(root: Path, arguments: Arguments) -> list[Path]:
    """Return the file that `-m NAME` runs, if the first argument is such a name."""
    parts = arguments.words[0].split(".") if arguments.words else [""]
    if not all(part.isidentifier() for part in parts):
        return []
    candidates = (Path(*parts).with_suffix(".py"), Path(*parts, "__main__.py"))
    return [path for path in candidates if (root / path).is_file()]


def _is_dotenv(path: Path) -> bool:
    return _is_like(path.name, _DOTENV) and path.suffix != ".example" and path.is_file()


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


def _is_like(name: str, patterns: tuple[str, ...]) -> bool:
    return _compile(patterns).match(name.lower()) is not None


@cache
def _compile(patterns: tuple[str, ...]) -> re.Pattern[str]:
    return re.compile("|".join(map(translate, patterns)))


def _holds(folder: Path, names: Iterable[str]) -> bool:
    return any(os.path.lexists(folder / name) for name in names)
