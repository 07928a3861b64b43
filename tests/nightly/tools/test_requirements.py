"""The requirements in setup.cfg fit beside other trainers'."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable

import pytest

from tests.support.extras import read_requirements

_UV_PIP = (sys.executable, "-m", "uv", "--quiet", "pip")


def resolve(requirements: Iterable[str], *options: str) -> list[str]:
    """Return the pins that satisfy the requirements on Linux. Only metadata is downloaded."""
    command = [*_UV_PIP, "compile", "-", "--no-header", "--no-annotate", *options]
    command.append("--python-platform=x86_64-manylinux_2_39")
    return subprocess.check_output(command, input="\n".join(requirements), text=True).splitlines()


@pytest.mark.parametrize("package", ["unsloth", "vllm"])
def test_requirements_resolve_beside_the_newest(package: str) -> None:
    # Pinned, or the resolver would go back to any old release that fits.
    (newest,) = resolve([package], "--no-deps")
    assert newest in resolve([newest, *map(str, read_requirements().values())])
