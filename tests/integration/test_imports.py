"""The import contracts break when someone imports upwards."""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT

LINT = Path(sys.executable).parent / "lint-imports"
FORBIDDEN = (
    ("wire", "psyche_p2p.coordinator", "Imports point down"),
    ("consensus", "time", "Agreement is pure"),
    ("coordinator", "torch", "Agreement is pure"),
    ("member", "asyncio", "Agreement is pure"),
    ("training", "asyncio", "Training knows no network"),
    ("net", "torch", "Agreement and network run without torch"),
    ("net", "google", "Only the wire touches protobuf"),
    ("cli", "lab", "The package does not import the lab"),
)


def test_forbidden_imports_and_a_module_in_no_layer_are_found(tmp_path: Path) -> None:
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    for source in (ROOT / "psyche_p2p", ROOT / "tools" / "lab"):
        shutil.copytree(source, tmp_path / source.name, ignore=shutil.ignore_patterns("*.pyc"))
    (tmp_path / "psyche_p2p" / "novelty.py").touch()
    for package, imported, _ in FORBIDDEN:
        with (tmp_path / "psyche_p2p" / package / "planted.py").open("a") as module:
            module.write(f"import {imported}\n")
    result = subprocess.run(
        [LINT, "--no-cache"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert result.returncode != 0
    broken = " ".join(result.stdout.split()).partition("Broken contracts")[2]
    assert "psyche_p2p.novelty" in broken
    for package, imported, contract in FORBIDDEN:
        assert f"psyche_p2p.{package}.planted -> {imported} " in broken.partition(contract)[2]
