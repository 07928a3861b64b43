"""The installation compiles what peers import, and little else."""

import os
import subprocess
import sys
from pathlib import Path

from psyche_p2p.common.child import module_command
from tests.networks.test_readme import write_model_and_data
from tests.support.paths import ROOT
from tests.support.readme import MODEL


def test_fine_tuning_finds_its_modules_compiled(tmp_path: Path) -> None:
    cache = tmp_path / "bytecode"
    variables = os.environ | {"PYTHONPYCACHEPREFIX": str(cache), "PYTHONDONTWRITEBYTECODE": ""}

    def list_compiled_after(*command: str) -> set[Path]:
        subprocess.run(command, cwd=tmp_path, env=variables, check=True)
        return {path for path in cache.rglob("*.pyc") if "site-packages" in path.parts}

    compiled = list_compiled_after(sys.executable, str(ROOT / "tools" / "_precompile.py"))
    write_model_and_data(tmp_path)
    create = f"run create --from {MODEL} --data my-data --epochs 1 --out my-run"
    missed = list_compiled_after(*module_command("psyche_p2p.cli"), *create.split()) - compiled
    assert len(compiled) < 4500  # of about 14,000
    assert len(missed) < 50, sorted(missed)
