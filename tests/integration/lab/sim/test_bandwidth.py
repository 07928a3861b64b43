"""The size of rounds on slow links, with the costs of training on an RTX 4090."""

from dataclasses import dataclass, replace
from functools import cache

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.network import LinkModel
from lab.sim.schedule import Fault, FaultKind, Schedule
from lab.sim.world import SEQUENCE_LENGTH, World

from psyche_p2p.node.status.slowdown import explain_slowdown
from psyche_p2p.wire.records import MemberStatus

MBITS = (20, 100, 1000)
APPLY_NS = 10
"""For each trained parameter."""


def make_run(peers: int, parameters: int, samples: int, step_s: float, rounds: int) -> Schedule:
    """Describe equal GPUs, of which one alone trains a batch of `samples` in `step_s`."""
    return Schedule(
        seed=0,
        peers=peers,
        rounds=rounds,
        speeds=(round(samples * SEQUENCE_LENGTH / step_s),) * peers,
        samples=samples,
        parameters=parameters,
        apply_ms=parameters * APPLY_NS // 1_000_000,
        max_round_s=300.0,
        audit_fraction=0.0,
    )


LORA = make_run(3, 42_000_000, 16, 5.3, 96)
"""An 8B model with LoRA of rank 16, on samples of 1,024 tokens."""
GROWING = replace(LORA, rounds=256, max_batch_growth=4)
PRETRAINING = replace(make_run(3, 135_000_000, 8 * 128, 8 * 2.2, 512), optimizer="muloco")
"""A 135M model, in 8 local steps of 128 such samples."""


@dataclass(frozen=True)
class Outcome:
    speedup: float
    """Tokens a second over the whole run, against one GPU that never waits."""
    sizes: list[tuple[float, int, int]]
    """The bits, samples and local steps of each round."""


def connect(schedule: Schedule, mbit: int) -> Schedule:
    links = LinkModel(latency_ms=20, jitter_ms=5, bandwidth_bytes_per_ms=125 * mbit)
    return replace(schedule, links=links, uplinks=(125 * mbit,) * schedule.peers)


def finish(world: World) -> Outcome:
    result = world.run(100_000_000)
    assert (result.violations, result.is_finished) == ((), True)
    states = world.peers[0].disk.states
    honest = (m for state in states for m in state.members if world.is_honest(m.peer))
    assert {member.status for member in honest} == {MemberStatus.ACTIVE}
    rounds = {opened.round: opened for state in states for opened in state.open_rounds}
    seconds = (states[-1].head_since_ms - states[-1].epoch_since_ms) / 1000
    return Outcome(
        speedup=states[-1].trained_tokens / seconds / world.schedule.speeds[0],
        sizes=[(opened.bits, opened.samples, opened.local_steps) for opened in rounds.values()],
    )


@cache
def play(schedule: Schedule, mbit: int) -> Outcome:
    return finish(World(connect(schedule, mbit)))


@pytest.mark.ci_cases("fixed batch")
@pytest.mark.parametrize(
    ("schedule", "mbit"),
    [
        (LORA, 125),
        (replace(LORA, seed=2), 125),
        (replace(LORA, speeds=(388, 386, 384)), 125),
        (GROWING, 100),
    ],
    ids=["fixed batch", "another seed", "one GPU always has the odd sample", "growing batch"],
)
def test_three_gpus_fine_tune_8b_two_and_a_half_times_as_fast_without_signs(
    schedule: Schedule, mbit: int
) -> None:
    """At 100 Mbit/s a fixed batch reaches 2.4: its 2-bit updates take as long as its passes."""
    outcome = play(schedule, mbit)
    assert outcome.speedup >= 2.5
    assert min(bits for bits, _, _ in outcome.sizes) == 2


@pytest.mark.nightly
@pytest.mark.parametrize(
    "schedule", [LORA, GROWING, PRETRAINING], ids=["fixed batch", "growing batch", "muloco"]
)
def test_faster_link_never_makes_a_run_slower(schedule: Schedule) -> None:
    speedups = [play(schedule, mbit).speedup for mbit in MBITS]
    assert speedups == sorted(speedups)


def test_batch_that_the_user_has_set_stays_on_every_link() -> None:
    assert {samples for mbit in MBITS for _, samples, _ in play(LORA, mbit).sizes} == {16}


def test_fast_link_keeps_all_bits() -> None:
    assert {bits for bits, _, _ in play(LORA, 1000).sizes} == {4}


@pytest.mark.nightly
@pytest.mark.parametrize(("apply_ms", "steps"), [(0, 8), (PRETRAINING.apply_ms, 16)])
def test_rounds_shrink_when_the_link_recovers(apply_ms: int, steps: int) -> None:
    """With a realistic time to apply updates, 8 local steps are less than six exchanges."""
    slow = replace(connect(replace(PRETRAINING, rounds=256, apply_ms=apply_ms), 100), uplinks=())
    world = World(slow)

    def restore_bandwidth() -> None:
        world.network.links = connect(slow, 10_000).links

    world.loop.call_at(600_000, restore_bandwidth)
    sizes = finish(world).sizes
    assert sizes[10] == (2.0, 3 * 1024, 24), "about two exchanges"
    assert sizes[-1][2] == steps


class _ShortWorld(World):
    """A world that stops after 24 rounds, long before its budget is spent."""

    def _is_done(self) -> bool:
        return self.peers[0].state.closed_count >= 24


def test_round_size_settles_at_once_and_follows_when_half_of_the_peers_leave() -> None:
    """Fewer peers train a batch more slowly, and also exchange their updates sooner."""
    leaving = tuple(Fault(FaultKind.WITHDRAW, 700_000, 10**9, (peer,)) for peer in range(3, 6))
    run = replace(make_run(6, 20_000_000, 96, 12.0, 64 * 64), max_batch_growth=24)
    world = _ShortWorld(connect(replace(run, optimizer="muloco", bits=2, faults=leaving), 10))
    assert world.run(100_000_000).violations == ()
    states = world.peers[0].disk.states
    rounds = {opened.round: opened for state in states for opened in state.open_rounds}
    with_all = [opened for opened in rounds.values() if len(opened.slots) == 6]
    with_half = [opened for opened in rounds.values() if len(opened.slots) == 3]
    for same_peers, settling_rounds in ((with_all, 4), (with_half, 6)):
        last = same_peers[-1]
        assert all(
            0.85 < each.samples / last.samples < 1.2 for each in same_peers[settling_rounds:]
        )
    assert with_half[-1].samples < 0.5 * with_all[-1].samples
    assert all(opened.lookahead for opened in with_all[3:] + with_half)


@pytest.mark.ci_cases("adamw-10.6")
@pytest.mark.parametrize(("optimizer", "step_s"), [("adamw", 10.6), ("muloco", 200.0)])
def test_stragglers_and_false_reports_do_not_change_the_size(optimizer: str, step_s: float) -> None:
    """The straggler also exposes an exchange that overlap would hide."""
    byzantine = ((3, (Attack.ABSURD_SIZES, Attack.STRAGGLER)),)
    run = replace(make_run(4, 42_000_000, 16, step_s, 20), optimizer=optimizer)
    calm, attacked = (play(s, 1000) for s in (run, replace(run, byzantine=byzantine)))
    assert attacked.speedup < 0.75 * calm.speedup
    assert {bits for bits, _, _ in attacked.sizes} == {4}


SETTLED_ROUNDS = 32


class SteadyWorld(World):
    """A world that stops after 16 steady rounds, long before its budget is spent."""

    def _is_done(self) -> bool:
        return self.peers[0].state.closed_count >= SETTLED_ROUNDS + 16 or super()._is_done()


@pytest.mark.parametrize(
    ("optimizer", "speeds", "mbit", "is_slower"),
    [
        ("muloco", (5, 1), 1000, False),
        ("muloco", (16, 4, 1), 1000, False),
        ("adamw", (16, 4, 1), 1000, False),
        ("adamw", (5, 1), 20, True),
    ],
    ids=str,
)
def test_run_keeps_up_with_its_fastest_machine_or_says_so(
    optimizer: str, speeds: tuple[int, ...], mbit: int, is_slower: bool
) -> None:
    """The adapter is that of a 1B model, and an optimizer step takes as long as half a sample."""
    samples_s = [0.025 * max(speeds) / speed for speed in speeds]
    schedule = replace(
        make_run(len(speeds), 5_500_000, 16, 0.4, 1024),
        links=LinkModel(latency_ms=10, jitter_ms=2, bandwidth_bytes_per_ms=125 * mbit),
        uplinks=(125 * mbit,) * len(speeds),
        speeds=tuple(round(SEQUENCE_LENGTH / sample_s) for sample_s in samples_s),
        steps_ms=tuple(round(500 * sample_s) for sample_s in samples_s),
        optimizer=optimizer,
        max_batch_growth=0 if optimizer == "muloco" else 1,
        apply_ms=165,
    )
    world = SteadyWorld(schedule)
    # A machine without samples may be dropped, if its link cannot carry the others' updates.
    world.monitor.is_calm = not is_slower
    assert not world.run(limit_ms=100_000_000).violations
    states = world.peers[0].disk.states
    first = next(state for state in states if state.closed_count >= SETTLED_ROUNDS)
    last = states[-1]
    batch_ms = 1000 * 16 * SEQUENCE_LENGTH / schedule.speeds[0]
    batch_ms += last.rules.local_steps * schedule.steps_ms[0]
    single_ms = (last.trained_samples - first.trained_samples) / 16 * batch_ms
    assert (last.head_since_ms - first.head_since_ms > single_ms) == is_slower
    assert (explain_slowdown(last) is not None) == is_slower
    assert last.sizing.bits == (2 if is_slower else 4)
