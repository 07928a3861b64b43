"""CI's campaign of departures keeps the invariants, and fails if the fault bound is weakened.

The monitor computes the bound by itself. If a mutant survives after a change of the protocol or of
`departure_schedule`, run this file with PSYCHE_TEST_SAMPLES=long. That tries 200 seeds, and `-s`
prints those that break each rule. Extend `SEEDS` to include some; if there are none, repair the
generator. `tools/sim --random --departures --seed N` plays one seed.
"""

import os
import sys
from collections.abc import Callable, Container

import pytest
from lab.sim.schedule import departure_schedule
from lab.sim.world import World

from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import State, max_faulty
from psyche_p2p.coordinator.state import faults

pytestmark = pytest.mark.slow
IS_LONG = os.environ.get("PSYCHE_TEST_SAMPLES") == "long"
SEEDS = range(200) if IS_LONG else (1, 2, 4, 5, 22, 27, 29)
"""At least three of these break each rule with each mutant, so one change rarely disarms all."""
RULES = ("a confirmed root is true", "no honest peer is convicted")
LIMIT_MS = 600_000


def accept_any_signers(_state: State, _signers: Container[PeerId]) -> bool:
    return True


def count_only_present_voters(state: State) -> int:
    return max_faulty(len(state.voters))


def mutate(monkeypatch: pytest.MonkeyPatch, name: str, mutant: Callable[..., object]) -> None:
    """Replace a function of `faults`, also in the modules that have imported it by its name."""
    original = getattr(faults, name)
    for module_name, module in list(sys.modules.items()):
        if module_name.startswith("psyche_p2p.") and vars(module).get(name) is original:
            monkeypatch.setattr(module, name, mutant)


def test_runs_keep_the_invariants_and_finish_when_the_founder_and_honest_voters_leave() -> None:
    for seed in SEEDS:
        result = World(departure_schedule(seed)).run(LIMIT_MS)
        again = f"tools/sim --random --departures --seed {seed}"
        assert (result.violations, result.is_finished) == ((), True), again


@pytest.mark.parametrize(
    ("name", "mutant"),
    [("can_vouch", accept_any_signers), ("count_attackers", count_only_present_voters)],
)
def test_the_same_seeds_fail_with_a_weaker_fault_bound(
    monkeypatch: pytest.MonkeyPatch, name: str, mutant: Callable[..., object]
) -> None:
    mutate(monkeypatch, name, mutant)
    breaking: dict[str, list[int]] = {rule: [] for rule in RULES}
    for seed in SEEDS:
        violations = World(departure_schedule(seed)).run(LIMIT_MS).violations
        for rule in breaking.keys() & {violation.rule for violation in violations}:
            breaking[rule].append(seed)
    print(f"the seeds that break each rule: {breaking}")  # noqa: T201
    assert all(breaking.values()), breaking
