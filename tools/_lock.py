"""Write the lock with uv: the versions of all packages, and the hashes of those that a peer runs.

Both files are in pip's format, so the launchers install them without uv.
"""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

import click

ROOT = Path(__file__).resolve().parent.parent
VERSIONS = ROOT / "constraints.txt"
HASHES = ROOT / "requirements.txt"
VERSIONS_HEADER = """\
# The versions this project is tested with, written by tools/generate lock.
# For another build of the same torch:
#     PSYCHE_TORCH_INDEX=https://download.pytorch.org/whl/cu130 tools/localnet
"""
HASHES_HEADER = """\
# What a peer runs, with PyPI's hashes; written by tools/generate lock.
# Install it with --require-hashes --no-deps. It leaves out torch, whose files depend on the index.
"""
_CUDA = r"(cuda-[\w-]+|nvidia-[\w-]+|triton)=="
"""PyPI's torch needs these. A build for CPUs or for another CUDA needs none, or other versions."""


@click.command(epilog="Example: tools/generate lock --upgrade && tools/test --integration")
@click.option("--upgrade", is_flag=True, help="Take the newest versions that fit.")
def main(upgrade: bool) -> None:
    """Lock versions that fit setup.cfg, for every platform. Present ones are kept."""
    options = ["--extra=dev", "--extra=observer", "--overrides=overrides.txt"]
    if upgrade:
        options.append("--upgrade")
    versions = _resolve(VERSIONS, "", options, left_out=_CUDA)
    hashes = _resolve(HASHES, versions, ["--generate-hashes"], left_out=f"torch==|{_CUDA}")
    VERSIONS.write_text(VERSIONS_HEADER + versions)
    HASHES.write_text(HASHES_HEADER + hashes)


def _resolve(present: Path, constraints: str, options: list[str], *, left_out: str) -> str:
    """Return new entries for a lock file, without those that match the pattern `left_out`."""
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, present.name)
        output.write_text(present.read_text())  # uv keeps the versions and hashes that it finds
        command = [sys.executable, "-m", "uv", "pip", "compile", "setup.cfg", *options]
        command += ["--universal", "--constraints=-"]
        command += ["--quiet", "--no-header", "--no-annotate", f"--output-file={output}"]
        if subprocess.run(command, cwd=ROOT, input=constraints, text=True, check=False).returncode:
            raise click.ClickException(f"uv could not write {present.name}; no file was changed")
        # An entry goes on in indented lines, which hold its hashes.
        entries = re.split(r"(?m)^(?=\S)", output.read_text())
    return "".join(entry for entry in entries if not re.match(left_out, entry))
