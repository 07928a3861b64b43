"""f colluders that abuse offers, waits and wishes slow a run boundedly, and drop no honest peer."""

from dataclasses import replace
from functools import cache

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.network import LinkModel
from lab.sim.schedule import Fault, FaultKind, Schedule
from lab.sim.world import SEQUENCE_LENGTH, World

from psyche_p2p.wire.records import MemberStatus

PEERS = 7
ATTACKERS = (5, 6)
HONEST_SHARE = 1 - len(ATTACKERS) / PEERS
SETTLING_ROUNDS = 4
ROUNDS = 16
OPTIMIZERS = pytest.mark.parametrize("optimizer", ["adamw", "muloco"])


class ShortWorld(World):
    """A world that stops long before its budget is spent, which leaves its rounds room to grow."""

    def _is_done(self) -> bool:
        return self.peers[0].state.closed_count >= ROUNDS


def make_schedule(optimizer: str, seed: int = 0) -> Schedule:
    """Describe rounds that train for 32 s. With MuLoCo, their exchange calls for a surplus."""
    return Schedule(
        seed=seed,
        peers=PEERS,
        rounds=512,
        links=LinkModel(latency_ms=20, jitter_ms=5, bandwidth_bytes_per_ms=2500),
        speeds=(SEQUENCE_LENGTH,) * PEERS,
        uplinks=(2500,) * PEERS,
        samples=32 * PEERS,
        optimizer=optimizer,
        parameters=10_000_000,
        max_round_s=600.0,
        audit_fraction=0.0,
    )


@cache
def measure_throughput(schedule: Schedule) -> float:
    """Return the samples per millisecond, once the run has found its sizes."""
    world = ShortWorld(schedule)
    assert world.run(100_000_000).violations == ()
    states = world.peers[0].disk.states
    last = states[-1]
    assert last.closed_count == ROUNDS
    honest = [
        member for state in states for member in state.members if world.is_honest(member.peer)
    ]
    assert {(member.status, member.missed_rounds) for member in honest} == {
        (MemberStatus.ACTIVE, 0)
    }
    is_bragging = bool(schedule.claimed_speeds)  # which shortens rounds, so that they grow
    assert is_bragging or max(state.sizing.growth for state in states) <= 2
    first = next(state for state in states if state.closed_count == SETTLING_ROUNDS)
    samples = last.trained_samples - first.trained_samples
    return samples / (last.head_since_ms - first.head_since_ms)


def measure_kept_share(calm: Schedule, attack: Attack, *faults: Fault) -> float:
    """Return the share of its throughput that a run keeps under an attack."""
    attacked = replace(
        calm, byzantine=tuple((peer, (attack,)) for peer in ATTACKERS), faults=faults
    )
    return measure_throughput(attacked) / measure_throughput(calm)


@OPTIMIZERS
def test_delivering_one_sample_for_ever_costs_only_the_attackers_own_work(optimizer: str) -> None:
    assert measure_kept_share(make_schedule(optimizer), Attack.ONE_SAMPLE) >= 0.95 * HONEST_SHARE


@OPTIMIZERS
def test_claiming_a_false_speed_and_delivering_one_sample_costs_little_more(optimizer: str) -> None:
    """The speed cap, which needs audits, limits how far the honest shares shrink."""
    calm = replace(make_schedule(optimizer), audit_fraction=0.05)
    claims = tuple(SEQUENCE_LENGTH * (1000 if peer in ATTACKERS else 1) for peer in range(PEERS))
    byzantine = tuple((peer, (Attack.ONE_SAMPLE,)) for peer in ATTACKERS)
    attacked = replace(calm, byzantine=byzantine, claimed_speeds=claims)
    assert measure_throughput(attacked) / measure_throughput(calm) >= HONEST_SHARE / 2


@OPTIMIZERS
@pytest.mark.parametrize("attack", [Attack.SILENT_ONCE_WARM, Attack.SPORADIC])
def test_missing_updates_at_most_double_the_rounds(optimizer: str, attack: Attack) -> None:
    assert measure_kept_share(make_schedule(optimizer), attack) >= HONEST_SHARE / 2


@OPTIMIZERS
@pytest.mark.parametrize("kind", [FaultKind.CRASH, FaultKind.WITHDRAW], ids=str)
def test_going_absent_and_returning_at_most_doubles_the_rounds(
    optimizer: str, kind: FaultKind
) -> None:
    absences = (Fault(kind, at_ms, 100_000, ATTACKERS) for at_ms in range(100_000, 10**6, 150_000))
    share = measure_kept_share(make_schedule(optimizer), Attack.SPORADIC, *absences)
    assert share >= HONEST_SHARE / 2


@OPTIMIZERS
@pytest.mark.parametrize(
    ("attack", "seed"),
    [(Attack.ABSURD_SIZES, 0), (Attack.ABSURD_SIZES, 1), (Attack.IMPATIENT_WITNESS, 0)],
    ids=["the largest sizes", "the smallest sizes", "giving up at once"],
)
def test_false_attestations_cost_next_to_nothing(optimizer: str, attack: Attack, seed: int) -> None:
    assert measure_kept_share(make_schedule(optimizer, seed), attack) >= 0.95
