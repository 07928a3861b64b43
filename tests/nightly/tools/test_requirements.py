"""The requirements in setup.cfg have wheels, and their oldest versions work."""

import shutil
import subprocess
import sys
import venv
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests.support.extras import read_requirements
from tests.support.paths import ROOT

_UV_PIP = (sys.executable, "-m", "uv", "--quiet", "pip")
_PURE_SDISTS = ("prefetch-generator", "python-baseconv", "varint")
"""Dependencies of hivemind that have no wheel, and nothing to compile."""


def resolve(requirements: Iterable[str], *options: str) -> list[str]:
    """Return the pins that satisfy the requirements on Linux. Only metadata is downloaded."""
    command = [*_UV_PIP, "compile", "-", "--no-header", "--no-annotate", *options]
    command.append("--python-platform=x86_64-manylinux_2_39")
    return subprocess.check_output(command, input="\n".join(requirements), text=True).splitlines()


def test_requirements_install_without_a_compiler() -> None:
    requirements = map(str, read_requirements().values())
    sources = (f"--no-binary={name}" for name in _PURE_SDISTS)
    assert resolve(requirements, "--only-binary=:all:", *sources)


def read_floors() -> dict[str, str]:
    """Return the oldest allowed version of each dependency that this machine needs."""
    floors = {}
    for name, requirement in read_requirements().items():
        if requirement.marker is None or requirement.marker.evaluate():
            (floor,) = (bound for bound in requirement.specifier if bound.operator in (">=", "=="))
            floors[name] = floor.version
    return floors


@pytest.fixture(scope="module")
def oldest_python(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The interpreter of an environment with each dependency at its floor.

    It borrows the test tools from ours, and torch, since PyPI's brings gigabytes of CUDA.
    """
    folder = tmp_path_factory.mktemp("floors")
    venv.create(folder)
    python = folder / "bin" / "python"
    (excluded := folder / "excluded.txt").write_text("torch\n")
    pins = [f"{name}=={version}" for name, version in read_floors().items()]
    install = [*_UV_PIP, "install", f"--python={python}", f"--excludes={excluded}"]
    subprocess.run([*install, *pins], check=True)
    (packages,) = folder.glob("lib/python*/site-packages")
    (packages / "borrowed.pth").write_text(f"{Path(pytest.__file__).parents[1]}\n")
    yield python
    shutil.rmtree(folder)


def test_models_lora_and_merging_work_at_the_floors(oldest_python: Path) -> None:
    folders = ("tests/unit/vectors", "tests/unit/model", "tests/integration/model")
    # Plugins of the borrowed packages do not fit their older versions. No test uses one.
    command = [str(oldest_python), "-m", "pytest", "-q", "--disable-plugin-autoload", *folders]
    # Some of these families are newer than the floor, and the fuzzing takes a quarter of an hour.
    command += ["--ignore=tests/integration/model/test_families.py"]
    command += ["--deselect=tests/integration/model/test_sandbox.py::test_hostile_config"]
    subprocess.run(command, cwd=ROOT, check=True)
