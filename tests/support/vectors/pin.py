"""Ties PROTOCOL_VERSION to the golden vectors, so that neither changes without the other."""

import json
from pathlib import Path
from typing import Any

from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.crypto.hashing import hash_bytes
from tests.support.paths import SUPPORT

RELEASED_VERSION = 16
"""The protocol version of the latest release, whose vectors cannot be amended."""
PIN_FILE = Path(__file__).parent / "pin.json"
COMMAND = "PYTHONPATH=tools python -m tests.support.vectors.regenerate"
CHANGED = (
    "the protocol changed, so peers with and without this change would disagree. If that is "
    f"intended, raise PROTOCOL_VERSION in psyche_p2p/common/version.py and run: {COMMAND} "
    "(a version that was never released may be amended instead, with --amend)"
)
_UNPINNED = ("run_ids",)
"""The ids of the shipped configurations: editing one changes no peer's behaviour."""


def compute_pin(tests: Path = SUPPORT) -> dict[str, Any]:
    """Return this software's protocol version and a digest of every file of golden vectors."""
    digests = {}
    for path in sorted(tests.glob("*/vectors.json")):
        pinned = {k: v for k, v in json.loads(path.read_text()).items() if k not in _UNPINNED}
        text = json.dumps(pinned, sort_keys=True)
        digests[path.relative_to(tests).as_posix()] = hash_bytes(text.encode()).hex()
    return {"protocol_version": PROTOCOL_VERSION, "digests": digests}


def find_violation(
    stored: dict[str, Any], current: dict[str, Any], *, may_amend: bool = False
) -> str | None:
    """Return why the current pin may not replace the stored one, or None if it may."""
    frozen = RELEASED_VERSION if may_amend else stored["protocol_version"]
    if current == stored or current["protocol_version"] > frozen:
        return None
    changed = sorted({name for name, _ in stored["digests"].items() ^ current["digests"].items()})
    return f"{', '.join(changed)}: not as in version {stored['protocol_version']}: {CHANGED}"
