"""A round's bits and growth follow its exchange, and f members cannot bias them."""

from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import Tier
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.assignment import open_rounds
from psyche_p2p.coordinator.sizes import agree_size
from psyche_p2p.member.round_size import RoundSizer, choose_lasting_bits
from psyche_p2p.wire import Phase
from psyche_p2p.wire.messages import RoundSize
from psyche_p2p.wire.records import MIN_MOMENTUM_PERMILLE
from tests.support.coordinator.closing import close, head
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
    latency_ms: int = 0
    """The part of the fixed time that witnesses measure as transfer."""
    sizer: RoundSizer = field(default_factory=RoundSizer)
    """The policy of all honest witnesses."""

    def play(self, rounds: int) -> list[tuple[float, int]]:
        """Close rounds, and return the bits and the growth of each round that opens."""
        world = self.world
        sizes = []
        for _ in range(rounds):
            opened = head(world)
            members = [member.peer for member in world.state.members]
            bits_ms = round(opened.bits * self.bit_ms)
            transfer_ms = self.latency_ms + bits_ms
            self.sizer.on_closed(world.state, 0)
            self.sizer.on_applied(self.fixed_ms - self.latency_ms)
            wanted = self.sizer.choose(world.state, transfer_ms)
            world.wanted_sizes = dict.fromkeys(members, wanted)
            world.wait((opened.planned_ms + self.fixed_ms + bits_ms) / 1000)
            assert world.step()
            self.sizer.record(opened.bits, transfer_ms, closing_ms=0)
            newest = world.state.open_rounds[-1]
            sizes.append((newest.bits, newest.samples // (6 * len(members))))
        return sizes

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


@pytest.mark.slow
def test_muloco_keeps_two_bits_and_trains_for_two_exchanges() -> None:
    """An exchange takes six rounds of the configured size, and an audit fills a part of it."""
    run = start("muloco", bit_ms=3 * TRAIN_MS, optimizer={"bits": 2})
    assert run.play(6) == [(2, 1)] + [(2, 12)] * 5
    assert list_surplus_steps(run) == [16, 16]
    assert head(run.world).local_steps == 32


def list_surplus_steps(run: Run) -> list[int]:
    return [opened.surplus_steps for opened in run.world.state.open_rounds]


@pytest.mark.parametrize(
    ("settings", "surplus_steps"),
    [
        ({"bit_ms": 10_000}, [4, 4]),
        ({"bit_ms": 75}, [4, 4]),
        ({"bit_ms": 10}, [0]),
        ({"fixed_ms": 500}, [0]),
        ({"bit_ms": 10_000, "peers": 1}, [0]),
        ({"bit_ms": 10_000, "optimizer": {"bits": 2, "overlap": False}}, [0]),
        ({"bit_ms": 10_000, "optimizer": {"bits": 2, "local_steps": 1}}, [0]),
        ({"name": "adamw"}, [0, 0]),
        ({"name": "adamw", "optimizer": {"overlap": False}}, [0]),
    ],
    ids=str,
)
def test_second_round_opens_only_with_early_steps(
    settings: dict[str, Any], surplus_steps: list[int]
) -> None:
    fixed: dict[str, Any] = {
        "name": "muloco",
        "optimizer": {"bits": 2},
        "rounds": {"max_batch_growth": 1},
    }
    run = start(**fixed | settings)
    run.play(4)
    assert list_surplus_steps(run) == surplus_steps


def test_lookahead_describes_the_step_that_the_previous_round_takes() -> None:
    run = start("muloco", bit_ms=1000, peers=3, rounds={"max_batch_growth": 1})
    run.play(10)
    run.world.untrained = {member.peer: 3 for member in run.world.state.members}  # the surplus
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
    sizing = replace(state.sizing, has_early_steps=True)
    slow = replace(state, members=(full, student), sizing=sizing, open_rounds=())
    taught = replace(slow, rules=replace(slow.rules, has_teachers=True))
    assert [len(open_rounds(each).open_rounds) for each in (slow, taught)] == [2, 1]


def test_log_bounds_the_size_that_all_witnesses_want() -> None:
    run = start("muloco", rounds={"max_batch_growth": 3})
    world = run.world
    peers = [member.peer for member in world.state.members]
    world.wanted_sizes = dict.fromkeys(peers, RoundSize(FOREVER_MS, 2, FOREVER_MS, True))
    assert world.step()
    assert world.state.sizing == RoundSize(3, 2, world.state.rules.max_round_ms, True)
    assert [(each.samples, each.local_steps) for each in world.state.open_rounds] == [(36, 24)] * 2
    assert list_surplus_steps(run) == [0, 12]


_STATE = start("muloco").world.state
_honest_wishes = st.none() | st.builds(
    RoundSize,
    st.integers(1, 31),
    st.sampled_from([1.2, 2, 4]),
    st.integers(1, 60_000),
    st.booleans(),
)
_any_number = st.integers(0, FOREVER_MS)
_false_wishes = st.builds(
    RoundSize, _any_number, st.floats() | st.sampled_from([1.2, 2, 4]), _any_number, st.booleans()
)


@given(st.lists(_honest_wishes, max_size=5), st.lists(_false_wishes, max_size=2))
def test_f_liars_that_choose_the_wishes_get_sizes_within_the_honest_ones_and_the_present(
    honest: list[RoundSize | None], false: list[RoundSize]
) -> None:
    agreed = agree_size(_STATE, [*honest, *false], faulty=2)
    bounds = [_STATE.sizing, *filter(None, honest)]
    for name in ("growth", "bits", "exchange_ms", "has_early_steps"):
        values = [getattr(size, name) for size in bounds]
        assert min(values) <= getattr(agreed, name) <= max(values)
    assert agreed.bits in _STATE.rules.bit_widths


def test_sizes_are_those_of_the_slowest_witness_that_a_quorum_needs() -> None:
    wishes = [RoundSize(1, 4, 10), RoundSize(2, 4, 20), RoundSize(8, 2, 80, True)]
    slowest = RoundSize(30, 1.2, 300, has_early_steps=True)
    assert agree_size(_STATE, [*wishes, slowest], faulty=1) == wishes[-1]


def test_f_witnesses_that_close_a_round_at_its_deadline_cannot_change_the_size() -> None:
    world = start("muloco", peers=7, rounds={"equal_batches": True}).world
    world.wanted_sizes = dict.fromkeys(head(world).committee, RoundSize(5, 2, 500, True))
    command = close(world)
    world.wait(world.state.rules.max_round_ms / 1000)
    world.decide(replace(command, witnessings=command.witnessings[:2]))
    assert world.state.sizing == RoundSize(1, 4)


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
    assert run.play(4)[-1] == (2, 1)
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
    assert list_surplus_steps(run) == [0]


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
def test_lone_trainer_keeps_the_configured_size() -> None:
    assert start("muloco", bit_ms=1000, peers=1).list_changes(8) == [(4, 1)]


def test_wish_is_covered_by_the_witness_signature() -> None:
    world = start().world
    command = close(world)
    first, *others = command.witnessings
    false = replace(command, witnessings=(replace(first, wanted_size=RoundSize(2, 4)), *others))
    with pytest.raises(Rejected, match="did not sign this Attestation"):
        world.decide(false)


@pytest.mark.slow
@pytest.mark.parametrize("bit_ms", [0, 3000])
def test_configured_sign_updates_stay_on_any_link(bit_ms: int) -> None:
    assert start(bit_ms=bit_ms, optimizer={"bits": 1}).list_changes(8) == [(1, 1)]


@pytest.mark.slow
def test_first_round_of_an_epoch_takes_no_early_steps() -> None:
    run = start("muloco", bit_ms=700, rounds={"epoch_s": 100.0, "max_batch_growth": 1})
    run.play(6)
    run.world.wait(100)
    run.world.run_until(Phase.COOLDOWN)
    run.world.run_until(Phase.TRAIN)
    assert list_surplus_steps(run) == [0, 4]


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
    assert choose_lasting_bits(_STATE.rules, batches) == bits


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
@pytest.mark.parametrize(("bit_ms", "expected"), [(3000, 2), (8000, 1)])
def test_one_bit_lasts_only_while_two_would_miss_the_deadline(bit_ms: int, expected: int) -> None:
    run = start(bit_ms=20_000, rounds={"max_round_train_s": 15.0})
    assert run.play(3)[-1] == (1, 1)
    run.bit_ms = bit_ms
    assert {bits for bits, _ in run.play(12)[-4:]} == {expected}
