"""The planner: a round's bits and growth follow its exchange, and f members cannot bias them."""

from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import Tier
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.assignment import open_rounds
from psyche_p2p.coordinator.mempool import Statements
from psyche_p2p.coordinator.planner import PROBE_INTERVAL_ROUNDS
from psyche_p2p.coordinator.proposal import make_close_round
from psyche_p2p.coordinator.rounds import grace_ms
from psyche_p2p.coordinator.timing import JUDGED_ROUNDS, judge_slowdown
from psyche_p2p.member.round_size import RoundSizer
from psyche_p2p.wire import Phase
from psyche_p2p.wire.messages import RoundSize
from psyche_p2p.wire.records import MIN_MOMENTUM_PERMILLE, RoundTiming
from tests.support.coordinator.closing import close, commitments_of, head, holding
from tests.support.coordinator.world import World, make_config

TRAIN_MS = 768
"""The training time of a round of the configured size."""
FOREVER_MS = (1 << 32) - 1


@dataclass
class Run:
    """Equal trainers, whose exchange takes a fixed time and a time for each bit."""

    world: World
    bit_ms: int
    fixed_ms: int
    false_ms: int | None = None
    """The times and the size that the first f members report, if they are Byzantine."""
    latency_ms: int = 0
    """The part of the fixed time that witnesses measure as transfer."""
    sizer: RoundSizer = field(default_factory=RoundSizer)
    """The policy of all honest witnesses."""

    def play(self, rounds: int) -> list[tuple[float, int]]:
        """Close rounds, and return the bits and the growth of each round that opens."""
        world, sizes = self.world, []
        for _ in range(rounds):
            opened, members = head(world), [member.peer for member in world.state.members]
            transfer_ms = round(opened.bits * self.bit_ms)
            exchange_ms = self.fixed_ms + transfer_ms
            spanned = 1 if opened.needs_predecessor else 2
            early_steps = opened.lookahead.early_steps if opened.lookahead else 0
            early_ms = opened.planned_ms * early_steps // opened.local_steps
            if opened.needs_predecessor:
                turnaround_ms = opened.planned_ms + max(0, exchange_ms - early_ms)
            else:
                turnaround_ms = opened.planned_ms + max(exchange_ms, opened.planned_ms)
            world.turnarounds_ms = dict.fromkeys(members, turnaround_ms)
            world.transfers_ms = dict.fromkeys(members, self.latency_ms + transfer_ms)
            world.wanted_sizes = dict.fromkeys(members, self._ask(self.latency_ms + transfer_ms))
            if self.false_ms is not None:
                liars = members[: opened.fault_bound]
                world.turnarounds_ms.update(dict.fromkeys(liars, self.false_ms))
                world.transfers_ms.update(dict.fromkeys(liars, self.false_ms))
                false_size = RoundSize(self.false_ms, self.false_ms)
                world.wanted_sizes.update(dict.fromkeys(liars, false_size))
            world.wait(turnaround_ms / spanned / 1000)
            assert world.step()
            newest = world.state.open_rounds[-1]
            sizes.append((newest.bits, newest.samples // (6 * len(members))))
        return sizes

    def _ask(self, transfer_ms: int) -> RoundSize | None:
        self.sizer.on_closed(0)
        self.sizer.on_applied(self.fixed_ms - self.latency_ms)
        wanted = self.sizer.choose(self.world.state, transfer_ms, closing_ms=0)
        self.sizer.record(transfer_ms, closing_ms=0)
        return wanted

    def list_changes(self, rounds: int) -> list[tuple[float, int]]:
        return [size for size, _ in groupby(self.play(rounds))]


def start(
    name: str = "adamw", bit_ms: int = 0, fixed_ms: int = 0, peers: int = 2, **sections: Any
) -> Run:
    sizes = {"global_batch_size": 6 * peers}
    sections["rounds"] = {"equal_batches": False, **sizes, **sections.get("rounds", {})}
    sections["optimizer"] = {"name": name, **sections.get("optimizer", {})}
    defaults: dict[str, Any] = {"run": {"total_rounds": 2000}}
    world = World.start(make_config(**defaults | sections), peers)
    world.run_until(Phase.TRAIN)
    return Run(world, bit_ms, fixed_ms)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bit_ms", "growth", "expected"),
    [
        (150, 8, (4, 1)),
        (300, 8, (2, 1)),
        (700, 8, (2, 2)),
        (1300, 8, (2, 3)),
        (3000, 2, (2, 2)),
        (3000, 1, (2, 1)),
    ],
)
def test_adamw_lowers_its_bits_and_grows_as_far_as_it_must_and_may(
    bit_ms: int, growth: int, expected: tuple[float, int]
) -> None:
    sizes = start(bit_ms=bit_ms, rounds={"max_batch_growth": growth}).play(16)
    assert set(sizes[-6:]) == {expected}


def test_rounds_keep_their_size_while_shares_follow_a_much_slower_trainer() -> None:
    world = start("muloco").world
    peers = [member.peer for member in world.state.members]
    world.speeds = {peers[0]: 250}
    for _ in range(4):
        (samples,) = (slot.batch.size for slot in head(world).slots if slot.trainer == peers[0])
        round_ms = 4 * TRAIN_MS * samples // 6 + TRAIN_MS // 4
        world.turnarounds_ms = dict.fromkeys(peers, round_ms)
        world.wait(round_ms / 1000)
        assert world.step()
        assert world.state.sizing.growth == 1


@pytest.mark.slow
def test_muloco_keeps_two_bits_and_trains_for_two_exchanges() -> None:
    """An exchange takes six rounds of the configured size, and an audit fills a part of it."""
    run = start("muloco", bit_ms=3 * TRAIN_MS, optimizer={"bits": 2})
    assert run.play(6) == [(2, 1)] + [(2, 12)] * 5
    assert list_early_steps(run) == [18, 18]
    assert head(run.world).local_steps == 32


def list_early_steps(run: Run) -> list[int]:
    opened = run.world.state.open_rounds
    return [each.lookahead.early_steps if each.lookahead else 0 for each in opened]


@pytest.mark.parametrize(
    ("settings", "early_steps"),
    [
        ({"bit_ms": 10_000}, [6, 6]),
        ({"bit_ms": 75}, [2, 2]),
        ({"bit_ms": 10}, [0]),
        ({"fixed_ms": 500}, [0]),
        ({"bit_ms": 10_000, "peers": 1}, [0]),
        ({"bit_ms": 10_000, "optimizer": {"bits": 2, "overlap": False}}, [0]),
        ({"bit_ms": 10_000, "optimizer": {"bits": 2, "local_steps": 1}}, [0]),
        ({"name": "adamw"}, [1, 1]),
        ({"name": "adamw", "optimizer": {"overlap": False}}, [0]),
    ],
    ids=str,
)
def test_second_round_opens_only_with_early_steps_of_which_muloco_takes_at_most_three_quarters(
    settings: dict[str, Any], early_steps: list[int]
) -> None:
    fixed: dict[str, Any] = {
        "name": "muloco",
        "optimizer": {"bits": 2},
        "rounds": {"max_batch_growth": 1},
    }
    run = start(**fixed | settings)
    run.play(4)
    assert list_early_steps(run) == early_steps


def test_lookahead_describes_the_step_that_the_previous_round_takes() -> None:
    run = start("muloco", bit_ms=1000, peers=3, rounds={"max_batch_growth": 1})
    run.play(10)
    lookahead = run.world.state.open_rounds[1].lookahead
    assert lookahead is not None
    run.play(2)
    previous, closed = run.world.state.closed_rounds[-2:]
    assert closed.lookahead == lookahead
    assert lookahead.momentum_permille == previous.momentum_permille > MIN_MOMENTUM_PERMILLE
    assert (lookahead.trainers, lookahead.samples) == (3, 18)


def test_muloco_round_with_teacher_targets_takes_no_early_steps() -> None:
    state = start("muloco").world.state
    full, other = state.members
    student = replace(other, join=replace(other.join, tier=Tier(1)))
    sizing = replace(state.sizing, early_ms=TRAIN_MS)
    slow = replace(state, members=(full, student), sizing=sizing, open_rounds=())
    taught = replace(slow, rules=replace(slow.rules, has_teachers=True))
    assert [len(open_rounds(each).open_rounds) for each in (slow, taught)] == [2, 1]


def test_log_bounds_the_size_that_all_witnesses_want() -> None:
    run = start("muloco", rounds={"max_batch_growth": 3})
    world = run.world
    peers = [member.peer for member in world.state.members]
    world.wanted_sizes = dict.fromkeys(peers, RoundSize(FOREVER_MS, FOREVER_MS))
    assert world.step()
    assert [(each.samples, each.local_steps) for each in world.state.open_rounds] == [(36, 24)] * 2
    assert list_early_steps(run) == [0, 18]


@pytest.mark.parametrize("false", [0, FOREVER_MS])
@pytest.mark.parametrize("unsure", [0, 2])
def test_f_colluders_that_choose_the_quorum_get_an_honest_size_or_the_present_one(
    false: int, unsure: int
) -> None:
    """Their proposer leaves out two honest witnesses, and others may have measured nothing."""
    world = start("muloco", peers=7).world
    committee = head(world).committee
    honest = [None] * unsure + [RoundSize(3, 300), RoundSize(4, 400), RoundSize(5, 500)][unsure:]
    sizes = [RoundSize(false, false)] * 2 + honest
    world.wanted_sizes = dict(zip(committee, sizes, strict=False))
    command = close(world)
    world.decide(replace(command, witnessings=command.witnessings[:5]))
    allowed = {(size.growth, size.early_ms) if size else (1, 0) for size in honest}
    assert (world.state.sizing.growth, world.state.sizing.early_ms) in allowed


def test_f_witnesses_that_close_a_round_at_its_deadline_cannot_change_the_size() -> None:
    world = start("muloco", peers=7, rounds={"equal_batches": True}).world
    world.wanted_sizes = dict.fromkeys(head(world).committee, RoundSize(5, 500))
    command = close(world)
    world.wait(world.state.rules.max_round_ms / 1000)
    world.decide(replace(command, witnessings=command.witnessings[:2]))
    assert (world.state.sizing.growth, world.state.sizing.early_ms) == (1, 0)


@pytest.mark.parametrize(
    ("configured", "growth", "steps"),
    [(8, 1, 8), (8, 3, 24), (8, 64, 32), (12, 3, 32), (50, 4, 50)],
)
def test_local_steps_stop_at_32_and_their_batch_grows_instead(
    configured: int, growth: int, steps: int
) -> None:
    rules = rules_of(make_config(optimizer={"name": "muloco", "local_steps": configured}))
    assert rules.count_local_steps(growth * rules.batch_size) == steps


@pytest.mark.parametrize(("fitting_growth", "steps"), [(8, 32), (2, 16)])
def test_round_that_the_deadline_cuts_loses_its_grown_batch_before_its_steps(
    fitting_growth: int, steps: int
) -> None:
    state = start("muloco").world.state
    rules = replace(state.rules, max_round_ms=fitting_growth * TRAIN_MS * 3 // 2)
    grown = replace(state, rules=rules, open_rounds=(), sizing=replace(state.sizing, growth=16))
    assert open_rounds(grown).open_rounds[0].local_steps == steps


def test_fewer_bits_are_kept_even_if_trainers_are_busy_for_under_a_permille() -> None:
    long = {"max_round_train_s": 20_000.0, "epoch_s": 100_000.0}
    assert start("muloco", bit_ms=1000 * TRAIN_MS, rounds=long).play(6)[-1] == (2, 31)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sections", "expected"),
    [
        ({"optimizer": {"overlap": False}}, (2, 31)),
        ({"rounds": {"max_batch_growth": 3}}, (2, 3)),
        ({"optimizer": {"bits": 8}}, (8, 20)),
        ({"run": {"total_rounds": 5 * 64}}, (2, 5)),
        ({"rounds": {"max_round_train_s": 15.0}}, (2, 5)),
        ({"distillation": {"enabled": True}}, (2, 1)),
        ({"rounds": {"equal_batches": True}}, (4, 1)),
    ],
)
def test_size_stays_within_the_configuration_the_budget_and_the_deadline(
    sections: dict[str, Any], expected: tuple[float, int]
) -> None:
    assert start("muloco", bit_ms=3000, **sections).play(10)[-1] == expected


@pytest.mark.slow
def test_rounds_grow_and_keep_their_bits_if_the_link_is_not_the_cause_of_the_waits() -> None:
    run = start(bit_ms=50, fixed_ms=2800, rounds={"max_batch_growth": 8})
    assert run.list_changes(16) == [(4, 1), (4, 3)]


@pytest.mark.slow
def test_machines_that_slow_down_for_some_rounds_cost_no_bits() -> None:
    """Each slowdown ends by itself, just as if fewer bits had helped."""
    run, sizes = start(bit_ms=50), []
    for slowdown in (0.3, 0.0) * 2:
        run.fixed_ms = round(TRAIN_MS * (1 + 2 * slowdown))
        sizes += run.play(4)
    assert set(sizes) == {(4, 1)}


@pytest.mark.slow
def test_bits_return_if_the_transfer_is_latency_even_though_rounds_got_shorter() -> None:
    run = start(fixed_ms=1500)
    run.latency_ms = 1000
    assert run.play(3)[-1] == (2, 1)
    run.fixed_ms = 1200
    assert run.list_changes(12) == [(2, 1), (4, 1)]


@pytest.mark.slow
def test_bits_that_did_not_help_are_tried_again_once_the_link_slows_down() -> None:
    run = start(fixed_ms=1200)
    run.latency_ms = 900
    assert run.list_changes(16) == [(4, 1), (2, 1), (4, 1)]
    run.bit_ms = 1000
    assert run.play(12)[-1] == (2, 1)


@pytest.mark.slow
def test_growth_and_early_steps_end_when_the_link_recovers() -> None:
    run = start("muloco", bit_ms=1000)
    assert run.play(8)[-1] == (2, 8), "a quarter of the limit of 31"
    run.bit_ms = 0
    assert run.play(10)[-1] == (4, 1)
    assert list_early_steps(run) == [0]


@pytest.mark.slow
@pytest.mark.parametrize(("later_bit_ms", "probed", "last"), [(350, 4, 2), (150, 12, 4)])
def test_with_overlap_more_bits_are_tried_rarely(later_bit_ms: int, probed: int, last: int) -> None:
    run = start(bit_ms=350)
    assert run.play(3)[-1] == (2, 1)
    run.bit_ms = later_bit_ms
    bits = [bits for bits, _ in run.play(PROBE_INTERVAL_ROUNDS + 11)]
    assert (bits.count(4), bits[-1]) == (probed, last)


@pytest.mark.slow
def test_bits_return_at_once_if_the_transfers_show_room() -> None:
    run = start(bit_ms=700)
    assert run.play(7)[-1] == (2, 1)
    run.bit_ms = 10
    assert run.list_changes(8) == [(2, 1), (4, 1)]


@pytest.mark.slow
def test_one_slow_round_changes_nothing_though_it_delays_the_next() -> None:
    run = start()
    for _ in range(3):
        run.fixed_ms = 10_000
        assert run.list_changes(2) == [(4, 1)]
        run.fixed_ms = 0
        assert run.list_changes(1) == [(4, 1)]


@pytest.mark.slow
def test_rounds_of_a_lone_trainer_raise_no_alarm_when_another_joins() -> None:
    lone = start("muloco", fixed_ms=1000, peers=1)
    lone.play(JUDGED_ROUNDS)
    assert judge_slowdown(start("muloco").world.state, lone.world.state.sizing.timings) is None


def test_slowdown_ends_when_no_machine_is_left_to_compare_with() -> None:
    state = replace(start().world.state, slowdown=RoundTiming(2000, 500, 0, 1000))
    assert judge_slowdown(state, ()) == state.slowdown
    unmeasured = tuple(replace(member, tokens_per_s=0) for member in state.members)
    assert judge_slowdown(replace(state, members=unmeasured), ()) is None


@pytest.mark.slow
def test_lone_trainer_keeps_the_configured_size() -> None:
    assert start("muloco", bit_ms=1000, peers=1).list_changes(8) == [(4, 1)]


@pytest.mark.slow
@pytest.mark.parametrize(("bit_ms", "expected"), [(0, (4, 1)), (300, (2, 1))])
@pytest.mark.parametrize("false_ms", [0, 1, FOREVER_MS])
def test_f_byzantine_witnesses_cannot_change_the_round_size(
    bit_ms: int, expected: tuple[float, int], false_ms: int
) -> None:
    run = start(bit_ms=bit_ms, peers=4)
    run.false_ms = false_ms
    assert run.play(8)[-1] == expected


@pytest.mark.slow
def test_f_byzantine_witnesses_cannot_blame_the_link_or_raise_an_alarm() -> None:
    run = start(fixed_ms=2000, peers=4)
    run.false_ms = FOREVER_MS
    assert set(run.play(JUDGED_ROUNDS)) == {(4, 1)}
    assert run.world.state.slowdown is None


@pytest.mark.parametrize(
    "changed",
    [{"turnaround_ms": 900}, {"transfer_ms": 900}, {"wanted_size": RoundSize(2)}],
    ids=str,
)
def test_measurements_are_covered_by_the_witness_signature(changed: dict[str, Any]) -> None:
    world = start().world
    command = close(world)
    first, *others = command.witnessings
    false = replace(command, witnessings=(replace(first, **changed), *others))
    with pytest.raises(Rejected, match="did not sign this Attestation"):
        world.decide(false)


@pytest.mark.slow
def test_round_in_which_no_trainer_finishes_halves_the_growth_at_once() -> None:
    run = start(fixed_ms=3000, rounds={"max_batch_growth": 8})
    assert run.play(16)[-1] == (4, 3)
    run.world.busy = {member.peer for member in run.world.state.members}
    run.world.wait(60)
    assert run.world.step()
    sizing = run.world.state.sizing
    assert (sizing.bits, sizing.growth) == (4, 2)


def miss_deadline(world: World) -> None:
    """Close a round whose updates were made, but have reached no other member."""
    commitments = commitments_of(world)
    own = [holding(world, signed.sender, [signed]) for signed in commitments]
    world.wait(world.state.rules.max_round_ms / 1000)
    statements = Statements(commitments=tuple(commitments), attestations=tuple(own))
    world.decide(make_close_round(world.state, head(world), statements))
    assert not world.state.closed_rounds[-1].accepted


def test_round_whose_updates_do_not_arrive_in_time_takes_the_fewest_bits_at_once() -> None:
    world = start().world
    miss_deadline(world)
    assert world.state.sizing.bits == 1


@pytest.mark.slow
@pytest.mark.parametrize(("bit_ms", "expected"), [(3000, [1, 2]), (8000, [1])])
def test_one_bit_lasts_only_while_two_would_miss_the_deadline(
    bit_ms: int, expected: list[int]
) -> None:
    run = start(bit_ms=bit_ms, rounds={"max_round_train_s": 15.0})
    miss_deadline(run.world)
    assert [bits for bits, _ in run.list_changes(12)] == expected


@pytest.mark.slow
@pytest.mark.parametrize("bit_ms", [0, 3000])
def test_configured_sign_updates_stay_on_any_link(bit_ms: int) -> None:
    assert start(bit_ms=bit_ms, optimizer={"bits": 1}).list_changes(8) == [(1, 1)]


def test_grace_period_grows_before_the_first_larger_round() -> None:
    """Training becomes about as long as the exchange, so twice either would leave no slack."""
    run = start(
        "muloco", fixed_ms=4 * TRAIN_MS, optimizer={"bits": 2}, rounds={"max_batch_growth": 5}
    )
    assert run.play(3)[-1] == (2, 5)
    assert grace_ms(run.world.state) > 1.5 * (4 + 5) * TRAIN_MS


@pytest.mark.slow
def test_first_round_of_an_epoch_takes_no_early_steps() -> None:
    run = start("muloco", bit_ms=700, rounds={"epoch_s": 100.0, "max_batch_growth": 1})
    run.play(6)
    run.world.wait(100)
    run.world.run_until(Phase.COOLDOWN)
    run.world.run_until(Phase.TRAIN)
    assert list_early_steps(run) == [0, 6]


@pytest.mark.slow
def test_new_epoch_keeps_the_round_size() -> None:
    run = start(bit_ms=700, rounds={"epoch_s": 100.0})
    run.play(6)
    run.world.wait(100)
    run.world.run_until(Phase.COOLDOWN)
    run.world.run_until(Phase.TRAIN)
    assert {opened.bits for opened in run.world.state.open_rounds} == {2}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("peers", "bit_ms", "optimizer", "expected"),
    [
        (14, 700, {}, [4, 2, 1.2]),
        (14, 700, {"max_bits": 2}, [2, 1.2]),
        (13, 700, {}, [4, 2]),
        (14, 0, {"max_bits": 2}, [2]),
        (14, 700, {"bits": 2}, [2]),
        (14, 700, {"name": "adamw"}, [4, 2]),
    ],
)
def test_updates_get_coarse_only_if_many_trainers_with_local_steps_wait_for_their_links(
    peers: int, bit_ms: int, optimizer: dict[str, Any], expected: list[float]
) -> None:
    sizes = start("muloco", bit_ms=bit_ms, peers=peers, optimizer=optimizer).play(9)
    assert [bits for bits, _ in groupby(bits for bits, _ in sizes)] == expected


@pytest.mark.parametrize(
    ("batches", "bits"), [([146] * 10 + [147] * 4, 1.2), ([100] * 8 + [5] * 24, 2), ([], 2)]
)
def test_trainers_count_for_coarse_updates_by_their_weight(batches: list[int], bits: float) -> None:
    assert rules_of(make_config(optimizer={"name": "muloco"})).choose_lasting_bits(batches) == bits


@pytest.mark.slow
@pytest.mark.parametrize(("bit_ms", "slowed"), [(0, 0), (700, 4)])
def test_coarse_updates_end_on_a_faster_link_or_with_fewer_effective_trainers(
    bit_ms: int, slowed: int
) -> None:
    fixed = {"max_batch_growth": 1}
    run = start("muloco", bit_ms=700, peers=14, optimizer={"max_bits": 2}, rounds=fixed)
    assert run.play(6)[-1] == (1.2, 1)
    run.bit_ms = bit_ms
    run.world.speeds = {member.peer: 200 for member in run.world.state.members[:slowed]}
    assert run.list_changes(8) == [(1.2, 1), (2, 1)]


@pytest.mark.slow
def test_f_byzantine_witnesses_cannot_make_updates_coarse() -> None:
    run = start("muloco", peers=16, optimizer={"max_bits": 2})
    run.false_ms = FOREVER_MS
    assert run.list_changes(4) == [(2, 1)]


@pytest.mark.slow
@pytest.mark.parametrize(("peers", "bits"), [(8, 2), (14, 1.2)])
def test_missed_deadline_makes_only_many_trainers_updates_coarse(peers: int, bits: float) -> None:
    world = start("muloco", peers=peers).world
    miss_deadline(world)
    assert world.state.sizing.bits == bits
