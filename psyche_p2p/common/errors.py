"""The one tree of errors, and the exit codes they end in.

    PsycheError                what went wrong (`cause`) and what to do about it (`remedy`)
    |-- LocalError             this machine: our bug, our operator, our disk
    |   |-- ConfigError        an invalid run configuration
    |   |   `-- VersionError   a run of another protocol version
    |   |-- IdentityError      a key file that cannot be used
    |   |-- StorageError       the disk is read-only, or holds damaged data
    |   |   `-- DiskFull       no room on the disk; a running peer waits until there is
    |   |-- ModelError         a checkpoint, schema or tensor that does not fit
    |   |   `-- TrainingSpoiled
    |   |       |-- LossDiverged   a loss that is not finite, or far too high
    |   |       |-- RootContradicted  the log has a root that may be forged
    |   |       `-- AuditFailed    a cheater that too few peers can convict
    |   |-- DataError          training data that is missing or not what the manifest says
    |   |-- DivergenceError    this machine keeps computing other parameters than the run
    |   `-- ResourceError      too little memory, no such device, a taken port
    |       `-- DeviceFault    a GPU that cannot compute, or computes wrong results
    |-- RemoteError            a peer sent something unacceptable; carries a code
    |   `-- WireError          bytes that are not a message of this protocol
    |-- Rejected               a command the replicated state refuses: identical on every replica
    `-- Unavailable            nothing is wrong here; try again later

Library exceptions are translated at the one boundary where they arise. `assert` guards our own
invariants and nothing that came from outside.
"""

import importlib
from enum import Enum, IntEnum
from typing import Any


class ExitCode(IntEnum):
    """Exit codes of every command, as documented in docs/reference/exit-codes.md."""

    OK = 0
    BUG = 1
    USAGE = 2
    CONFIG = 3
    IDENTITY = 4
    STORAGE = 5
    NETWORK = 6
    REJECTED = 7
    MODEL = 8
    DATA = 9
    RESOURCES = 10
    INVALID = 11
    DIVERGED = 12
    INCOMPLETE = 13
    TAINTED = 14
    INTERRUPTED = 130


class PsycheError(Exception):
    """An error for a person to read: one line with the cause and, where known, the remedy."""

    exit_code: ExitCode = ExitCode.BUG

    def __init__(self, cause: str, remedy: str = "") -> None:
        super().__init__(cause)
        self.cause = cause
        self.remedy = remedy

    def __str__(self) -> str:
        return f"{self.cause}; {self.remedy}" if self.remedy else self.cause


class LocalError(PsycheError):
    """A fault on this machine: a bug, an operator's mistake, or the disk."""


class ConfigError(LocalError):
    """A run configuration that cannot be read or contradicts itself."""

    exit_code = ExitCode.CONFIG


class VersionError(ConfigError):
    """A run file, invite code, log or run of another protocol version than this software's."""


class IdentityError(LocalError):
    """A key file that is missing, damaged, foreign, or readable by others."""

    exit_code = ExitCode.IDENTITY


class StorageError(LocalError):
    """A disk operation failed, or a file does not hold what was written to it."""

    exit_code = ExitCode.STORAGE


class DiskFull(StorageError):
    """The disk, or the user's share of it, has no room."""


class ModelError(LocalError):
    """A checkpoint, schema, tier or tensor that does not fit."""

    exit_code = ExitCode.MODEL


class DataError(LocalError):
    """Training data that is missing, damaged, or not what the manifest says."""

    exit_code = ExitCode.DATA


class DivergenceError(LocalError):
    """This peer's parameters differed from the log's several times in a row."""

    exit_code = ExitCode.DIVERGED


class TrainingSpoiled(ModelError):
    """Training has gone wrong: the peer leaves the run, and keeps weights from before the fault."""


class LossDiverged(TrainingSpoiled):
    """The loss is not finite, or stays far above its minimum."""

    exit_code = ExitCode.DIVERGED


class AuditFailed(TrainingSpoiled):
    """A trainer failed its audit, and too few peers can confirm that to eject it."""

    exit_code = ExitCode.INVALID


class RootContradicted(TrainingSpoiled):
    """Too few peers signed a root that contradicts ours, and our recount does not confirm it."""

    exit_code = ExitCode.INVALID


class ResourceError(LocalError):
    """Too little memory, no such device, a taken port."""

    exit_code = ExitCode.RESOURCES


# The error that each exit code of a child process stands for.
_KINDS: dict[ExitCode, type[LocalError]] = {
    kind.exit_code: kind
    for kind in (
        ConfigError,
        IdentityError,
        StorageError,
        ModelError,
        LossDiverged,
        DataError,
        ResourceError,
    )
}


def local_error(exit_code: ExitCode, cause: str, remedy: str = "") -> LocalError:
    """Rebuild the error that a child process reported."""
    return _KINDS.get(exit_code, LocalError)(cause, remedy)


def advise_extra(extra: str) -> str:
    """Say how to install an extra of this package."""
    # By path: the project is not on PyPI, where its name could be a stranger's package.
    return f"in a clone of this project, run: pip install '.[{extra}]'"


def require_library(module: str, extra: str, purpose: str) -> Any:
    """Import an optional dependency; raises a ResourceError that says how to install it."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        library = module.partition(".")[0]
        remedy = advise_extra(extra)
        raise ResourceError(f"{purpose} needs {library}, which is not installed", remedy) from error


class DeviceFault(ResourceError):
    """A GPU cannot compute, or computes wrong results. One that is only full has no fault."""


class RemoteError(PsycheError):
    """A peer sent something unacceptable."""

    exit_code = ExitCode.NETWORK


class WireCode(Enum):
    """A reason to refuse untrusted bytes, as the protocol names it (docs/reference/protocol.md)."""

    TOO_LARGE = "too_large"
    MALFORMED = "malformed"
    NOT_CANONICAL = "not_canonical"
    OUT_OF_RANGE = "out_of_range"
    UNKNOWN_VERSION = "unknown_version"
    UNKNOWN_KIND = "unknown_kind"
    WRONG_RUN = "wrong_run"
    BAD_SIGNATURE = "bad_signature"


class WireError(RemoteError):
    """Bytes that are not an acceptable message of this protocol."""

    def __init__(self, code: WireCode, cause: str, remedy: str = "") -> None:
        super().__init__(f"{code.value}: {cause}", remedy)
        self.code = code


class Rejected(PsycheError):
    """A command the replicated state refuses, for the same reason on every replica."""

    exit_code = ExitCode.REJECTED


class Unavailable(PsycheError):
    """The remote side cannot be reached for now; the caller may retry."""

    exit_code = ExitCode.NETWORK
