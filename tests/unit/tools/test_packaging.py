"""The package's shipped files and the floors of its dependencies."""

import configparser
import os
import re
import subprocess
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.extras import applies_on, read_requirements
from tests.support.paths import ROOT


def test_every_data_file_of_the_package_is_shipped() -> None:
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    shipped = {
        path
        for package, patterns in setup["options.package_data"].items()
        for pattern in patterns.split()
        for path in ROOT.joinpath(*package.split(".")).glob(pattern)
    }
    found = {
        Path(folder, name)
        for folder, _, names in os.walk(ROOT / "psyche_p2p", followlinks=True)
        for name in names
        if not name.endswith(".py") and not folder.endswith("__pycache__")
    }
    assert found - {ROOT / "psyche_p2p/config/shipped/docker-compose.yml"} == shipped


def is_in_build_context(path: str) -> bool:
    """Apply .dockerignore: the last line that matches a path, or a directory above it, decides."""
    names = path.split("/")
    is_included = True
    for line in (ROOT / ".dockerignore").read_text().splitlines():
        if not line or line.startswith("#"):
            continue
        pattern = line.removeprefix("!")
        starts = range(len(names)) if pattern.startswith("**/") else [0]
        parts = pattern.removeprefix("**/").split("/")
        for start in starts:
            candidates = names[start : start + len(parts)]
            if len(candidates) == len(parts) and all(
                map(fnmatchcase, candidates, parts, strict=True)
            ):
                is_included = line.startswith("!")
    return is_included


@pytest.mark.parametrize(
    "path",
    [
        *("my-data/chats.jsonl", "my-run/run.toml", "notes.txt", ".env", ".git/config"),
        *("organizer/owner.key", "psyche_p2p/peer.key", "configs/my-run/tokens/0.bin"),
    ],
)
def test_image_keeps_no_data_or_key_of_the_clone(path: str) -> None:
    assert not is_in_build_context(path)


def test_image_gets_every_file_that_the_build_reads() -> None:
    needed = ["setup.cfg", "pyproject.toml", "README.md", "LICENSE"]
    needed += ["constraints.txt", "requirements.txt", "psyche_p2p/config/shipped"]
    for folder, _, names in os.walk(ROOT / "psyche_p2p", followlinks=True):
        if not folder.endswith("__pycache__"):
            # Docker copies a link as it is, so the presets must be at the link's target.
            needed += [str(Path(folder, name).resolve().relative_to(ROOT)) for name in names]
    assert "configs/nano.toml" in needed
    needed.remove("configs/docker-compose.yml")  # the wheel has only the presets
    assert [path for path in needed if not is_in_build_context(path)] == []


def test_git_ignores_keys(tmp_path: Path) -> None:
    (tmp_path / ".gitignore").write_text((ROOT / ".gitignore").read_text())
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    command = ["git", "check-ignore", "--quiet", "organizer/owner.key"]
    assert subprocess.run(command, cwd=tmp_path, check=False).returncode == 0


@pytest.mark.parametrize(
    "name", ["setup.cfg", "Dockerfile", "README.md", "docs/install.md", "tools/_environment.py"]
)
def test_files_name_the_python_that_is_tested(name: str) -> None:
    pattern = r"(?i)python(?:_requires = >=| :: |:| )(3\.\d+)"
    stated = re.findall(pattern, (ROOT / name).read_text())
    assert set(stated) == {(ROOT / ".python-version").read_text().strip()}


VULNERABLE = [
    ("transformers", "5.2.0", "CVE-2026-4372: a key of config.json loads a kernel from the hub"),
    ("transformers", "5.4.0", "CVE-2026-5241: a nested configuration loads remote code"),
    ("transformers", "5.9.0", "CVE-2026-9856: a chat template's name escapes the saved directory"),
    ("torch", "2.5.1", "CVE-2025-32434: torch.load runs code despite weights_only"),
    ("torch", "2.9.1", "CVE-2026-24747: the weights_only unpickler corrupts memory"),
    ("torch", "2.10.0", "PYSEC-2026-139"),
    ("jinja2", "3.1.5", "CVE-2025-27516: the attr filter escapes the sandbox"),
    ("protobuf", "6.33.4", "CVE-2026-0994: nested messages bypass the recursion limit"),
]


@pytest.mark.parametrize(("name", "version", "advisory"), VULNERABLE)
def test_floors_exclude_vulnerable_versions(name: str, version: str, advisory: str) -> None:
    assert version not in read_requirements()[name].specifier, advisory


def read_lock() -> list[Requirement]:
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    return [Requirement(line) for line in lines if not line.startswith("#")]


def test_every_dependency_but_torch_is_locked_with_hashes() -> None:
    entries = (ROOT / "requirements.txt").read_text().replace("\\\n", "").splitlines()
    parts = (line.partition(" --hash=sha256:") for line in entries)
    pins = (Requirement(head) for head, _, hashes in parts if hashes)
    hashed = {(pin.name, pin.specifier) for pin in pins}
    locked = {(canonicalize_name(pin.name), pin.specifier) for pin in read_lock()}
    assert hashed <= locked, "run tools/generate lock"
    assert set(read_requirements()) - {name for name, _ in hashed} == {"torch"}


def test_lock_leaves_the_choice_of_cuda_to_torch() -> None:
    assert not [pin for pin in read_lock() if pin.name.startswith(("cuda", "nvidia", "triton"))]


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_floors_admit_the_locked_versions(platform: str) -> None:
    required = read_requirements("dev", "observer", platform=platform)
    pins = [pin for pin in read_lock() if pin.name in required and applies_on(pin, platform)]
    assert set(required) == {pin.name for pin in pins}, "run tools/generate lock"
    for pin in pins:
        (exact,) = pin.specifier
        assert exact.version in required[pin.name].specifier, pin


def test_no_hivemind_is_allowed_beyond_the_tested_one() -> None:
    (locked,) = (entry for entry in read_lock() if entry.name == "hivemind")
    assert read_requirements()["hivemind"].specifier == locked.specifier
