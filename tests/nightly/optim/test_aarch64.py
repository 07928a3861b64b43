"""An ARM machine, emulated by qemu, reaches the roots and sends the bytes that x86 does."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.conda_forge import install_environment, install_program
from tests.support.optim.vectors import FILE, LONG_WAYS
from tests.support.paths import ROOT

_PYTHON = "3.15"
_WHEELS = ("numpy", "zstandard", "blake3", "pydantic", "protobuf", "cryptography", "PyNaCl")


@pytest.fixture(scope="module")
def prefix() -> Path:
    """Install an interpreter for aarch64, with the locked versions of what a replica imports."""
    packages = (f"python={_PYTHON}", "sysroot_linux-aarch64>=2.28")
    folder = install_environment("aarch64", "--platform=linux-aarch64", *packages)
    platforms = (f"--platform=manylinux{libc}_aarch64" for libc in ("2014", "_2_28"))
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--upgrade", "--only-binary=:all:"]
    place = [f"--target={folder / 'wheels'}", f"--python-version={_PYTHON}", *platforms]
    subprocess.run([*pip, *place, "-c", ROOT / "constraints.txt", *_WHEELS], check=True)
    return folder


@pytest.mark.parametrize("name", LONG_WAYS)
def test_one_root_on_aarch64(prefix: Path, name: str) -> None:
    qemu = install_program("qemu-execve-aarch64", "qemu-execve-aarch64")
    emulator = [qemu, "-L", prefix / "aarch64-conda-linux-gnu" / "sysroot"]
    program = ["-B", "-m", "tests.support.optim.rounds", LONG_WAYS[name].to_argument()]
    environment = {"PYTHONPATH": f"{ROOT}:{prefix / 'wheels'}"}
    command = [*emulator, prefix / "bin" / f"python{_PYTHON}", *program]
    printed = subprocess.check_output(list(map(str, command)), cwd=ROOT, env=environment)
    assert json.loads(printed) == json.loads(FILE.read_text())["long"][name]
