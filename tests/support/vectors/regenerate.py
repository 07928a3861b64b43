"""Regenerate all golden vectors, and pin them to the protocol version.

    PYTHONPATH=tools python -m tests.support.vectors.regenerate [--amend]

Run it after raising PROTOCOL_VERSION, or with --amend to redefine an unreleased version.
Without a higher version or --amend, changed vectors are written but not pinned, and the exit code
is 1: their diff shows what changed, and tests/unit/vectors/test_pin.py fails.

A log in tests/support/logs is recorded again only if it is missing or no longer replays.
"""

import argparse
import json
import sys
from pathlib import Path
from typing import Any

from psyche_p2p.common.errors import PsycheError, WireError
from tests.support.blobs import generate_vectors as blobs
from tests.support.coordinator import vectors as coordinator
from tests.support.logs import record, replay
from tests.support.model import vectors as model
from tests.support.optim import vectors as optim
from tests.support.vectors import generate as wire
from tests.support.vectors.pin import PIN_FILE, compute_pin, find_violation


def main() -> str | None:
    """Write the files; return the reason if the pin must stay as it is."""
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--amend", action="store_true", help="pin without a new version")
    may_amend = parser.parse_args().amend
    _write(wire.FILE, wire.vectors())
    _write(blobs.FILE, blobs.vectors())
    _write(coordinator.PATH, coordinator.compute_vectors())
    for name, run in record.RUNS.items():
        if not _is_log_valid(name):
            replay.locate_log(name).write_bytes(record.Stage(run).record())
    _write(replay.FILE, {name: replay.compute_vectors(name) for name in record.RUNS})
    _write(model.FILE, model.compute_vectors(_read(model.FILE)))
    if not _is_training_unchanged():
        _write(optim.FILE, optim.compute_vectors())
    violation = find_violation(_read(PIN_FILE), compute_pin(), may_amend=may_amend)
    if violation is None:
        _write(PIN_FILE, compute_pin())
    return violation


def _is_log_valid(name: str) -> bool:
    """Replay a stored log: a change of peer policy or of the simulator must not replace it."""
    try:
        replay.replay(name)
    except PsycheError:  # missing, or of other rules
        return False
    return True


def _is_training_unchanged() -> bool:
    """Check the stored training vectors: this machine's rounding alone must not replace them."""
    try:
        stored = _read(optim.FILE)
        return not list(optim.find_differences(stored, optim.compute_vectors(stored)))
    except OSError, LookupError, ValueError, WireError:  # missing, or of another shape or codec
        return False


def _read(path: Path) -> Any:
    return json.loads(path.read_text())


def _write(path: Path, values: Any) -> None:
    path.write_text(json.dumps(values, indent=1) + "\n")


if __name__ == "__main__":
    sys.exit(main())
