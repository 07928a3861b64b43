"""Local SGD with rounds that do not depend on how busy the test's machine is."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from psyche_p2p.launch.script.local_sgd.planner import RoundPlanner, _divide
from psyche_p2p.launch.script.local_sgd.roster import Roster


@contextmanager
def fixed_rounds(shares: Sequence[int]) -> Iterator[None]:
    """Fix a host's shares, and have it wait for each check. The first round begins in step 3."""
    choose = Roster.choose

    def wait_and_choose(roster: Roster, *arguments: Any) -> Any:
        while not all(reply.done() for *_, reply in roster._checks.values()):
            time.sleep(0.01)
        return choose(roster, *arguments)

    def plan(_planner: RoundPlanner, steps_s: Sequence[float], until_sync: int) -> list[int]:
        wanted = list(shares[: len(steps_s)])
        if until_sync >= sum(wanted) + len(wanted):
            return wanted
        return _divide(until_sync, [1 / share for share in wanted])

    with (
        patch.object(Roster, "choose", wait_and_choose),
        patch.object(RoundPlanner, "plan", plan),
    ):
        yield
