"""`tools/compare` on a run of four rounds, which takes a fraction of a second for each rule."""

import json
import math
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result
from lab.compare.__main__ import compare

from tests.support.paths import ROOT

EXAMPLES = sorted((ROOT / "examples" / "rules").glob("*.py"))
GUESSING_LOSS = math.log(256)
_BRIEF = (
    "--tiers=0,1,1",
    "--seeds=1",
    "--heldout-samples=8",
    "--set=model.num_layers=1",
    "--set=model.hidden_size=32",
    "--set=model.intermediate_size=128",
    "--set=data.sequence_length=16",
    "--set=optimizer.local_steps=2",
    "--set=run.total_tokens=1536",
    "--set=schedule.warmup_tokens=0",
)


def invoke_briefly(folder: Path, *arguments: str) -> Result:
    words = (*_BRIEF, "--out", str(folder), *arguments)
    return CliRunner().invoke(compare, words, catch_exceptions=False)


def compare_briefly(folder: Path, *arguments: str) -> dict[str, dict[str, Any]]:
    """Return each rule's run, as `--json` prints it."""
    result = invoke_briefly(folder, "--json", *arguments)
    assert result.exit_code == 0, result.output
    runs = map(json.loads, result.stdout.splitlines())
    return {run["rule"]: run for run in runs}
