"""The network needs nothing of `launch`."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.networks.test_readme import run_localnet
from tests.support.paths import ROOT

_LOCATE = "import psyche_p2p; print(*psyche_p2p.__path__)"


def test_localnet_passes_in_a_tree_without_launch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tree = tmp_path / "tree"
    for name in ("psyche_p2p", "tools", "configs"):
        shutil.copytree(ROOT / name, tree / name)
    for name in ("psyche_p2p/launch", "psyche_p2p/cli/launch", "tools/lab/bench/launch"):
        shutil.rmtree(tree / name)
        # An editable installation could otherwise supply the original.
        (tree / f"{name}.py").write_text("raise SystemExit('launch was imported')")
    monkeypatch.setenv("PYTHONPATH", f"{tree}:{tree / 'tools'}")
    found = subprocess.check_output([sys.executable, "-c", _LOCATE], cwd=tmp_path, text=True)
    assert Path(found.strip()) == tree / "psyche_p2p"
    run_localnet(tmp_path)
