"""No child process imports from the working directory."""

import re
import subprocess
from pathlib import Path

import pytest

from psyche_p2p.common.child import module_command
from tests.support.paths import ROOT

_PROGRAM = """
import blake3, importlib.util, sys
print(__name__, open(sys.argv[1]).read(), importlib.util.find_spec("coordinator"))
"""


@pytest.mark.parametrize("safe_path", ["", "1"])
def test_child_keeps_relative_paths_and_pythonpath_but_runs_no_file_of_its_directory(
    tmp_path: Path, safe_path: str
) -> None:
    (tmp_path / "program.py").write_text(_PROGRAM)
    download = tmp_path / "download"
    download.mkdir()
    (download / "notes").write_text("text")
    for name in ("blake3", "linecache", "program", "runpy"):
        (download / f"{name}.py").write_text("raise SystemExit('hostile code ran')")
    environment = {"PYTHONPATH": str(tmp_path), "PYTHONSAFEPATH": safe_path}
    command = [*module_command("program"), "notes"]
    output = subprocess.check_output(command, cwd=download, env=environment, text=True)
    assert output == "__main__ text None\n"


def test_package_starts_no_interpreter_that_searches_the_working_directory() -> None:
    """A shell is no interpreter."""
    sources = (ROOT / "psyche_p2p").rglob("*.py")
    found = [path for path in sources if re.search(r'(?<!sh", )"-[cm]"', path.read_text())]
    assert found == []
