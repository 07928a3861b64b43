"""examples/one_round.py runs as a reader would start it, and shows what it says."""

import re
import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT

EXAMPLE = ROOT / "examples" / "one_round.py"


def test_roots_agree_the_loss_falls_and_only_the_cheater_fails(tmp_path: Path) -> None:
    printed = subprocess.check_output([sys.executable, EXAMPLE], cwd=tmp_path, text=True)
    commitments, tally, table, losses, audits, rebased = printed.split("\n\n")

    sizes = re.findall(r"([\d,]+) bytes", commitments)
    full, half, quarter, _ = (int(size.replace(",", "")) for size in sizes)
    assert full > half > quarter
    assert tally == "4 updates are accepted, each attested by at least 3 witnesses"

    _, alice, bob, carol, mallory = (row.split()[1:] for row in table.splitlines())
    assert len(set(alice)) == 3
    assert bob == mallory == alice[:2]
    assert carol == alice[:1]

    before, after = map(float, re.findall(r"\d+\.\d+", losses))
    assert after < before - 0.1

    outcomes = dict(re.findall(r"audits (\w+): (\w+)", audits))
    assert outcomes == {"bob": "pass", "carol": "pass", "mallory": "fail"}
    assert rebased.endswith("a relative error of 0.00\n")


def test_modules_that_it_names_exist() -> None:
    named = re.findall(r"\((\w+/[\w/.]*)\)", EXAMPLE.read_text())
    assert len(named) > 6
    assert [name for name in named if not (ROOT / "psyche_p2p" / name).exists()] == []
