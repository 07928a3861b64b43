"""Create .venv on first use and run a tool inside it, using only the standard library.

The environment is updated when the lock files or the package's requirements change. It is recreated
when the Python version, the clone's path or the torch index changes. If two tools start at once,
the second waits for the first.

The installer is pip, although uv is faster: uv ignores pip's configuration, and would bypass the
user's mirrors and wheel directories.

    PSYCHE_TORCH_INDEX=URL    install torch from this index; later runs remember the choice
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn

ROOT = Path(__file__).resolve().parent.parent
OLDEST_PYTHON = (3, 15)
EXIT_RESOURCES = 10
_SERVED_BY = {"run": {"run", "dev"}, "dev": {"dev"}}
_CPU_INDEX = "https://download.pytorch.org/whl/cpu"
_ROCM_INDEX = "https://download.pytorch.org/whl/rocm7.2"
_AMD_DEVICE = Path("/dev/kfd")
_INPUTS = ("constraints.txt", "requirements.txt", "setup.cfg")
_OBSERVER_NEEDS = "#include <gmp.h>\n#include <Python.h>\n"
_MODULE = str(ROOT / "psyche_p2p" / "common" / "child.py")
"""In place of `-m`, which would import from the working directory."""


TOOLS = {
    "bench": ("dev", _MODULE, "lab.bench"),
    "compare": ("run", _MODULE, "lab.compare"),
    "experiments": ("dev", _MODULE, "lab.experiments"),
    "generate": ("dev", str(ROOT / "tools" / "_generate.py")),
    "inspect-blob": ("run", _MODULE, "psyche_p2p.cli", "inspect", "blob"),
    "localnet": ("run", _MODULE, "lab.localnet"),
    "sim": ("run", _MODULE, "lab.sim"),
    "test": ("dev", str(ROOT / "tools" / "_checks.py")),
}
"""By launcher: the profile that its program needs, and what the interpreter is given."""


class SetupError(Exception):
    """Why the environment could not be set up, in one line."""


class Environment:
    """A virtual environment and the profiles (`run`, `dev`) installed in it."""

    def __init__(self, root: Path, install: Callable[[Environment, str], None]) -> None:
        self.root = root
        self.folder = root / ".venv"
        self.python = self.folder / "bin" / "python"
        self._stamp_path = self.folder / ".installed"
        self._install = install
        self.torch_index: str = (
            os.environ.get("PSYCHE_TORCH_INDEX") or self._read_stamp().get("torch_index") or ""
        )
        """Where torch comes from; until another place is named, from where it came before."""

    def ensure(self, profile: str) -> Path:
        """The interpreter of an environment that holds the profile, made now if need be."""
        if not self._holds(profile):
            with self._lock():
                if not self._holds(profile):  # another tool may have made it
                    self._make(profile)
        return self.python

    def _holds(self, profile: str) -> bool:
        stamp = self._read_stamp()
        is_current = stamp.get("inputs") == self._inputs()
        return is_current and not _SERVED_BY[profile].isdisjoint(stamp.get("profiles", []))

    def _make(self, profile: str) -> None:
        stamp = self._read_stamp()
        if stamp.get("base") != self._base():
            shutil.rmtree(self.folder, ignore_errors=True)
            self.folder.mkdir()
            stamp = {"base": self._base(), "torch_index": self.torch_index}
        if stamp.get("inputs") != self._inputs():
            stamp |= {"inputs": self._inputs(), "profiles": []}
            self._write_stamp(stamp)  # so that the next try takes torch from there, too
        self._install(self, profile)
        self._write_stamp(stamp | {"profiles": sorted({*stamp["profiles"], profile})})

    def _write_stamp(self, stamp: dict[str, Any]) -> None:
        unfinished = self._stamp_path.with_suffix(".new")
        unfinished.write_text(json.dumps(stamp))
        unfinished.replace(self._stamp_path)

    def _read_stamp(self) -> dict[str, Any]:
        try:
            stamp = json.loads(self._stamp_path.read_text())
        except (OSError, ValueError):
            return {}
        return stamp if isinstance(stamp, dict) else {}

    def _inputs(self) -> str:
        digest = hashlib.sha256()
        for name in _INPUTS:
            digest.update((self.root / name).read_bytes())
        digest.update(self._base().encode())
        return digest.hexdigest()

    def _base(self) -> str:
        return f"{platform.python_version()} {self.root} {self.torch_index}"

    @contextmanager
    def _lock(self) -> Iterator[None]:
        with (self.root / ".venv.lock").open("w") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                _say("waiting for another tool that is setting up .venv")
                fcntl.flock(file, fcntl.LOCK_EX)
            yield


def install_profile(environment: Environment, profile: str) -> None:
    """Create the environment if it is not there; install the package with a profile's extras."""
    if not environment.python.with_name("pip").exists():
        _say("creating .venv; the first installation takes a few minutes")
        # not sys.executable: in an activated .venv that is the one just removed
        base = getattr(sys, "_base_executable", sys.executable)
        remedy = "on Debian and Ubuntu, run: sudo apt-get install python3-venv"
        _run([base, "-m", "venv", str(environment.folder)], remedy)
    hashed = ["--require-hashes", "--no-deps", "-r", str(environment.root / "requirements.txt")]
    _pip(environment, "the runtime dependencies", hashed)
    _install_torch(environment)  # or the package would take a new one from the default index
    if profile == "dev":
        # The tests import a small fraction of the installed modules, which Python compiles then.
        _install_for_development(environment)
    else:
        _pip(environment, "psyche-p2p", ["--editable", str(environment.root)])
        _compile_bytecode(environment)


def _compile_bytecode(environment: Environment) -> None:
    """Compile the modules that peers import, ahead of their first import.

    Otherwise peers that start together would each compile torch, and with PYTHONDONTWRITEBYTECODE
    `psyche-peer` would do so at every start.
    """
    _say("compiling the modules that peers import")
    command = [str(environment.python), "-I", str(environment.root / "tools" / "_precompile.py")]
    # A failure costs only time, and a peer reports a broken import in its proper context.
    subprocess.run(command, capture_output=True, check=False)


def _install_torch(environment: Environment) -> None:
    """Install torch: from the named index, else without CUDA's gigabytes if there is no GPU."""
    if environment.torch_index:
        _pip(environment, "torch", ["torch", "--index-url", environment.torch_index])
        return
    # Only a hint: the graphics of a Ryzen have this device too, and ROCm supports few of them.
    if _AMD_DEVICE.exists() and not _has_gpu():
        _say(f"to train on this machine's AMD GPU, rerun with PSYCHE_TORCH_INDEX={_ROCM_INDEX}")
    if not _has_gpu() and not _has_own_package_source(environment):
        try:
            _pip(environment, "torch (CPU)", ["torch", "--index-url", _CPU_INDEX, "--retries=1"])
            return
        except SetupError:
            _say("could not install from PyTorch's CPU index; falling back to the default index")
    _pip(environment, "torch", ["torch"])


def _has_gpu() -> bool:
    """Return True with an NVIDIA driver (also under WSL2), or on macOS, which has one build."""
    is_wsl_gpu = Path("/usr/lib/wsl/lib/libcuda.so").exists()
    return sys.platform == "darwin" or is_wsl_gpu or Path("/proc/driver/nvidia").exists()


def _has_own_package_source(environment: Environment) -> bool:
    """Return True if pip is configured for a mirror or a wheel directory, which we respect."""
    command = [str(environment.python), "-m", "pip", "config", "list"]
    settings = subprocess.run(command, text=True, capture_output=True, check=False).stdout
    return ".index-url=" in settings or ".find-links=" in settings


def _install_for_development(environment: Environment) -> None:
    """Install the package with its `dev` extra and, if its C code compiles here, the observer."""
    editable = ["--editable", f"{environment.root}[dev]"]
    _pip(environment, "psyche-p2p and the development tools", editable)
    obstacle = _missing_for_observer()
    if not obstacle:
        # It is the rest of the lock. pip cannot resolve it, for the reasons in overrides.txt.
        rest = ["--no-deps", "-r", str(environment.root / "constraints.txt")]
        try:
            _pip(environment, "the observer", rest)
            return
        except SetupError as error:
            obstacle = str(error)
    _say(f"warning: continuing without the observer extra, whose tests will be skipped: {obstacle}")


def _missing_for_observer() -> str:
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        return f"no C compiler; install one with: {_package_command('compiler')}"
    include = f"-I{_python_include()}"
    check = subprocess.run(
        [compiler, include, "-E", "-x", "c", "-"],
        input=_OBSERVER_NEEDS,
        text=True,
        capture_output=True,
        check=False,
    )
    if check.returncode != 0:
        command = _package_command("headers")
        return f"the GMP or Python development headers are missing; install them with: {command}"
    return ""


def _python_include() -> str:
    return sysconfig.get_path("include")


def _package_command(what: str) -> str:
    if platform.system() == "Darwin":
        return "xcode-select --install" if what == "compiler" else "brew install gmp"
    if shutil.which("dnf"):
        packages = "gcc" if what == "compiler" else "gmp-devel python3-devel"
        return f"sudo dnf install {packages}"
    packages = "build-essential" if what == "compiler" else "libgmp-dev python3-dev"
    return f"sudo apt-get install {packages}"


def _pip(environment: Environment, what: str, arguments: Sequence[str]) -> None:
    _say(f"installing {what}")
    began = time.monotonic()
    lock = str(environment.root / "constraints.txt")
    command = [str(environment.python), "-m", "pip", "install", "--quiet", "--constraint", lock]
    # Unlike --no-compile, the variable also reaches the environments in which pip builds wheels.
    variables = os.environ | {"PIP_COMPILE": "false"}
    remedy = "check the network and the free disk space, then try again"
    _run([*command, *arguments], remedy, variables)
    _say(f"installed {what} in {time.monotonic() - began:.0f} s")


def _run(command: list[str], remedy: str, variables: dict[str, str] | None = None) -> None:
    result = subprocess.run(command, env=variables, text=True, capture_output=True, check=False)
    if result.returncode != 0:
        lines = [line for line in (result.stderr + result.stdout).splitlines() if line.strip()]
        errors = [line for line in lines if "error" in line.lower()] or lines
        reason = errors[-1].strip() if errors else f"exit code {result.returncode}"
        raise SetupError(f"{Path(command[0]).name} {' '.join(command[1:4])}: {reason}; {remedy}")


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def launch(launcher: str) -> NoReturn:
    """Become the program of this launcher (its path), run by the environment's interpreter."""
    profile, *words = TOOLS[Path(launcher).name]
    if sys.version_info < OLDEST_PYTHON:
        _say(f"error: Python 3.15 or later is required, but this is {platform.python_version()}")
        sys.exit(EXIT_RESOURCES)
    # Without cached bytecode, every process that a tool starts would compile torch again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    try:
        python = str(Environment(ROOT, install_profile).ensure(profile))
    except (SetupError, OSError) as error:
        _say(f"error: cannot set up .venv: {error}")
        sys.exit(EXIT_RESOURCES)
    except KeyboardInterrupt:
        _say("the installation was interrupted; run the same command again to resume it")
        sys.exit(130)
    # The lab is not installed: its programs and their child processes import it from here.
    paths = [str(ROOT / "tools"), *filter(None, [os.environ.get("PYTHONPATH")])]
    os.environ["PYTHONPATH"] = os.pathsep.join(paths)
    os.execv(python, [python, *words, *sys.argv[1:]])
