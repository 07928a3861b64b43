"""A real peer whose rounds wait for every responsive trainer until their deadline.

python -m tests.support.node.patient_peer start ...

On a busy machine any trainer may miss the usual grace period, which is twice a round's duration.
The grace period is a rule of the log, so all peers of a run must be patient, or none.
"""

from __future__ import annotations

import sys
from unittest.mock import patch

from psyche_p2p.cli.main import main
from psyche_p2p.coordinator import rounds

PATIENT_PEER = (sys.executable, "-m", "tests.support.node.patient_peer")
ENDLESS_GRACE = 1_000_000

if __name__ == "__main__":
    with patch.object(rounds, "_GRACE", ENDLESS_GRACE):
        main()
