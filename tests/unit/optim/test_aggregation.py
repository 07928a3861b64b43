"""Aggregation: step sizes, outlier filters, and the cap on untrusted updates."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import replace
from fractions import Fraction
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import Tensor

from psyche_p2p.codec import SignUpdate, stripes
from psyche_p2p.errors import ModelError
from psyche_p2p.ids import PeerId, Tier
from psyche_p2p.optim import aggregation
from psyche_p2p.optim.aggregation import (
    Contribution,
    SignAggregator,
    compute_gain,
    reduce_weights,
)
from psyche_p2p.optim.optimizer import cut
from tests.support.codec.builders import InSegments
from tests.support.model.configs import tiny_config
from tests.support.optim.rounds import MODEL, make_contributions, make_layout, make_parameters

UNIT = 0.01
TOKEN_TENSORS = ("lm_head.weight", "model.embed_tokens.weight")


def find_row(tensor: str, token: int = 60) -> slice:
    """Where a token's row of embedding or head lies, at every tier."""
    begin, width = make_layout(0).parts[tensor].start, MODEL.hidden_size
    return slice(begin + token * width, begin + (token + 1) * width)


EMBEDDED = find_row("model.embed_tokens.weight")
UP = Contribution(Tier(0), SignUpdate(np.array([7]), np.array([False])))


def drop(contribution: Contribution, part: slice) -> Contribution:
    """Remove the signs on a part of the vector."""
    signs = contribution.signs
    kept = (signs.positions < part.start) | (signs.positions >= part.stop)
    return replace(contribution, signs=SignUpdate(signs.positions[kept], signs.down[kept]))


def add_up_signs(contribution: Contribution, part: slice) -> Contribution:
    """Add +1 signs on a part of the vector that has none."""
    signs = contribution.signs
    place = int(np.searchsorted(signs.positions, part.start))
    added = np.arange(part.start, part.stop)
    positions = np.insert(signs.positions, place, added)
    down = np.insert(signs.down, place, np.zeros(len(added), np.bool_))
    return replace(contribution, signs=SignUpdate(positions, down))


def apply(contributions: list[Contribution], tier: int = 0, missing: int = 0) -> Tensor:
    """Return the change in the weights."""
    aggregator = SignAggregator(MODEL, Tier(tier))
    parameters = torch.zeros(aggregator.layout.size)
    aggregator.apply(parameters, aggregator.aggregate(contributions, missing_samples=missing), UNIT)
    return parameters


def weigh(contributions: list[Contribution], *weights: int) -> list[Contribution]:
    pairs = zip(contributions, weights, strict=True)
    return [replace(contribution, weight=weight) for contribution, weight in pairs]


def of_member(name: str, contributions: list[Contribution]) -> list[Contribution]:
    return [replace(contribution, peer=PeerId(name)) for contribution in contributions]


def included_by(contributions: list[Contribution], fault_bound: int = 0) -> tuple[bool, ...]:
    return SignAggregator(MODEL, Tier(2)).aggregate(contributions, fault_bound=fault_bound).included


def reverse(contribution: Contribution) -> Contribution:
    """Negate the update."""
    signs = contribution.signs
    return replace(contribution, signs=replace(signs, down=~signs.down))


def silence(contribution: Contribution) -> Contribution:
    """Make the update so sparse that it objects to honest ones."""
    return replace(contribution, signs=UP.signs)


def flood(contribution: Contribution) -> Contribution:
    """Make the update too dense."""
    positions = np.arange(make_layout(contribution.tier).size)
    return replace(contribution, signs=SignUpdate(positions, positions % 3 == 0))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("share", "weights", "missing"),
    [(0.2, (1, 1, 1, 1), 0), (0.02, (1, 1, 1, 1), 0), (0.02, (7, 300, 1, 20), 9)],
)
@pytest.mark.parametrize("held_tier", [0, 1, 2])
def test_parameters_move_by_the_mean_and_less_where_few_hold(
    held_tier: int, share: float, weights: tuple[int, ...], missing: int
) -> None:
    """Against Python's integers, with one product in float32 and one addition.

    Where signs are rare, many tokens' rows have those of one peer alone, and do not move.
    """
    contributions = weigh(make_contributions([0, 1, 2, 2], seed=5, share=share), *weights)
    parameters = make_parameters(held_tier)
    sums, holders = ([0] * make_layout(0).size for _ in range(2))
    contributors: dict[tuple[str, int], set[int]] = defaultdict(set)
    names = _name_elements(0)
    place = {name: index for index, name in enumerate(names)}
    for peer, contribution in enumerate(contributions):
        own = _name_elements(contribution.tier)
        for name in own:
            holders[place[name]] += weights[peer]
        signs = contribution.signs
        for position, down in zip(signs.positions.tolist(), signs.down.tolist(), strict=True):
            sums[place[own[position]]] += -weights[peer] if down else weights[peer]
            tensor, index = own[position]
            contributors[tensor, index[0]].add(peer)
    expected, assigned = [], sum(weights) + missing
    for name, before in zip(_name_elements(held_tier), parameters.numpy(), strict=True):
        total, number = sums[place[name]], holders[place[name]]
        writers = [weights[peer] for peer in contributors[name[0], name[1][0]]]
        if name[0] in TOKEN_TENSORS and len(writers) < 2 and 5 * sum(writers) <= 2 * assigned:
            total = 0
        unit = UNIT / 2 if len(name[1]) == 1 else UNIT
        step = np.float32(compute_gain(weights) * unit / math.sqrt(number * assigned))
        expected.append(before + np.float32(total) * step)
    aggregator = SignAggregator(MODEL, Tier(held_tier))
    aggregator.apply(parameters, aggregator.aggregate(contributions, missing_samples=missing), UNIT)
    np.testing.assert_array_equal(parameters.numpy(), np.array(expected, np.float32))


def test_opposite_signs_cancel_exactly() -> None:
    (update,) = make_contributions([0], seed=4)
    assert not apply([update, reverse(update)]).any()


def test_smaller_tier_applies_its_part_and_empty_round_moves_nothing() -> None:
    (whole,) = make_contributions([0], seed=1)
    assert apply([whole], tier=2).any()
    assert not apply([]).any()


def test_honest_updates_are_included_for_any_mix_of_tiers() -> None:
    for tiers in ([0, 0, 0], [0, 1, 1], [0, 1, 2, 2], [0] * 7, [1, 2, 2, 2]):
        assert all(included_by(make_contributions(tiers, seed=3))), tiers


@pytest.mark.parametrize("peers", [3, 7])
def test_outlier_is_excluded(peers: int) -> None:
    attacker, *others = make_contributions([0] * peers, seed=2)
    assert included_by([flood(attacker), *others]) == (False, *[True] * (peers - 1))


def test_two_byzantine_peers_of_seven_are_excluded() -> None:
    first, second, *honest = make_contributions([0] * 7, seed=2)
    assert included_by([flood(first), flood(second), *honest], 2) == (False, False, *[True] * 5)


def test_f_objections_exclude_no_update_of_a_round_with_few_contributors() -> None:
    first, second, honest = make_contributions([0] * 3, seed=2)
    contributions = [silence(first), silence(second), honest]
    assert not included_by(contributions, fault_bound=1)[-1]
    assert included_by(contributions, fault_bound=2)[-1]


def untrusted(contributions: list[Contribution]) -> list[Contribution]:
    return [replace(contribution, is_trusted=False) for contribution in contributions]


def test_untrusted_updates_neither_object_to_nor_report_others() -> None:
    updates = make_contributions([0] * 103, seed=2)
    peer_ids = tuple(PeerId(str(index)) for index in range(3))
    honest = [replace(update, peer=name) for update, name in zip(updates, peer_ids, strict=False)]
    sybils = [replace(silence(update), distrusted=peer_ids) for update in updates[3:]]
    assert included_by([*honest, *untrusted(sybils)]) == (*[True] * 4, *[False] * 99)


@pytest.mark.parametrize(("trusted", "kept"), [(0, 0), (1, 0), (2, 0), (3, 1), (4, 1), (5, 2)])
def test_untrusted_updates_stay_below_a_third(trusted: int, kept: int) -> None:
    updates = make_contributions([0] * (trusted + 4), seed=2)
    mixed = [*updates[:trusted], *untrusted(updates[trusted:])]
    assert included_by(mixed) == (*[True] * (trusted + kept), *[False] * (4 - kept))
    assert torch.equal(apply(mixed), apply(mixed[: trusted + kept]))


def test_an_untrusted_update_leaves_the_noise_of_the_step_as_it_is() -> None:
    moved = apply([UP] * 4 + untrusted([UP]))
    assert moved[7] == pytest.approx(compute_gain([1] * 4) * 5 * UNIT / math.sqrt(4 * 5), rel=1e-4)


def test_an_excluded_trusted_update_makes_no_room_for_an_untrusted_one() -> None:
    byzantine, first, second, guest = make_contributions([0] * 4, seed=2)
    included = included_by([flood(byzantine), first, second, *untrusted([guest])])
    assert included == (False, True, True, False)


def test_untrusted_updates_stay_below_a_third_of_every_tiers_holders() -> None:
    *trusted, large, small = make_contributions([0, 1, 1, 1, 0, 1], seed=2)
    assert included_by([*trusted, *untrusted([large, small])])[-2:] == (False, True)


@pytest.mark.parametrize("trusted_writers", [0, 1])
def test_untrusted_updates_do_not_unlock_a_token_row(trusted_writers: int) -> None:
    updates = [drop(update, EMBEDDED) for update in make_contributions([0] * 7, seed=3)]
    silent = 5 - trusted_writers
    writers = [add_up_signs(update, EMBEDDED) for update in updates[silent:]]
    mixed = [*updates[:silent], *writers[:-2], *untrusted(writers[-2:])]
    assert all(included_by(mixed))
    assert not apply(mixed)[EMBEDDED].any()


def test_too_dense_update_is_excluded() -> None:
    """The limit is 1.5 times the others' count, plus one parameter in 64."""
    first, second, third = make_contributions([0, 0, 0], seed=2)
    size = make_layout(0).size
    others = sorted(len(update.signs) for update in (second, third))[-1]
    most = int(Fraction(3, 2) * others + Fraction(size, 64))
    free = np.setdiff1d(np.arange(size), first.signs.positions)
    for number, counts in ((most, True), (most + 1, False)):
        extra = free[: number - len(first.signs)]
        positions = np.concatenate([first.signs.positions, extra])
        down = np.concatenate([first.signs.down, np.zeros(len(extra), np.bool_)])
        order = np.argsort(positions)
        larger = replace(first, signs=SignUpdate(positions[order], down[order]))
        assert included_by([larger, second, third]) == (counts, True, True)


@pytest.mark.parametrize("tiers", [[0, 0, 0], [0, 1, 2], [2, 0, 0, 1, 1, 2, 2]], ids=str)
def test_update_with_high_spectral_norm_is_excluded(tiers: list[int]) -> None:
    """Though it hardly has more signs than before."""
    attacker, *others = make_contributions(tiers, seed=2)
    matrix = make_layout(attacker.tier).parts["model.layers.1.self_attn.o_proj.weight"]
    assert included_by([add_up_signs(drop(attacker, matrix), matrix), *others]) == (
        False,
        *[True] * len(others),
    )


@pytest.mark.parametrize("held_tier", [0, 1, 2])
def test_excluded_update_moves_nothing(held_tier: int) -> None:
    attacker, *others = make_contributions([0, 0, 1, 0], seed=2)
    assert torch.equal(apply([flood(attacker), *others], held_tier), apply(others, held_tier))


def test_updates_are_decoded_once_if_none_is_excluded() -> None:
    """Reading them is a quarter of what a round costs."""
    honest = make_contributions([0, 1, 0], seed=2)
    sources = [InSegments(update.signs, 5) for update in honest]
    read = [
        Contribution(update.tier, source) for update, source in zip(honest, sources, strict=True)
    ]
    aggregator = SignAggregator(MODEL, Tier(0))
    aggregator.apply(make_parameters(0), aggregator.aggregate(read), UNIT)
    assert [source.given for source in sources] == [len(update.signs) for update in honest]


def test_spectral_norm_strips_are_the_same_at_all_tiers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where no contributor holds the whole model, whose strips are the measure."""
    monkeypatch.setattr(stripes, "_STRIP", 1000)
    seen: list[list[tuple[int, int]]] = []
    for tier in range(3):
        observer = Mock()
        SignAggregator(MODEL, Tier(tier)).aggregate(make_contributions([2, 2, 2], seed=2), observer)
        seen.append(
            [(call.args[1], call.args[2].size) for call in observer.observe_matrix.mock_calls]
        )
    assert seen[0] == seen[1] == seen[2] != []


@pytest.mark.parametrize("attack", ["dense", "low-rank"])
def test_filters_reach_their_verdict_on_one_stripe(
    attack: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As a peer would that aggregates only a part of the model."""
    name = "model.layers.1.mlp.up_proj.weight"
    part, shape = make_layout(0).parts[name], make_layout(0).shapes[name]
    monkeypatch.setattr(aggregation, "parameter_shapes", lambda *_: {name: shape})
    honest = [
        replace(update, signs=update.signs.on(part))
        for update in make_contributions([0, 0, 0], seed=2)
    ]
    rng, size = np.random.default_rng(0), math.prod(shape)
    positions = np.arange(size if attack == "dense" else size // 5)
    signs = SignUpdate(positions, (rng.random(len(positions)) < 0.5) & (attack == "dense"))
    assert all(included_by(honest))
    assert included_by([replace(honest[0], signs=signs), *honest[1:]]) == (False, True, True)


def test_filters_are_off_with_two_contributors() -> None:
    first, other = make_contributions([0, 0], seed=2)
    assert included_by([first, flood(other)]) == (True, True)


@pytest.mark.slow
@pytest.mark.parametrize("peers", [3, 7])
@pytest.mark.parametrize("tensor", TOKEN_TENSORS)
def test_one_peer_cannot_write_a_token_that_the_data_never_uses(tensor: str, peers: int) -> None:
    """Otherwise one attacker could turn such a token into a backdoor."""
    row, aggregator = find_row(tensor), SignAggregator(MODEL, Tier(0))
    parameters = make_parameters(0)
    before = parameters.clone()
    for index in range(20):
        honest = [drop(update, row) for update in make_contributions([0] * peers, seed=index)]
        contributions = [add_up_signs(honest[0], row), *honest[1:]]
        aggregate = aggregator.aggregate(contributions)
        assert all(aggregate.included)
        aggregator.apply(parameters, aggregate, UNIT)
    assert torch.equal(parameters[row], before[row])
    assert int((parameters != before).sum()) > len(before) / 2


def test_token_row_moves_if_two_peers_update_it() -> None:
    first, second, third = (
        drop(update, EMBEDDED) for update in make_contributions([0, 1, 2], seed=3)
    )
    half = slice(EMBEDDED.start, EMBEDDED.start + 16)
    other = slice(half.stop, EMBEDDED.stop)
    moved = apply([add_up_signs(first, half), add_up_signs(second, other), third])
    assert torch.allclose(
        moved[EMBEDDED], torch.tensor(compute_gain([1] * 3) * UNIT / 3), atol=1e-6
    )


def test_one_peer_cannot_write_a_token_of_tied_embeddings() -> None:
    """The last row directly precedes the decoder layers, where a single peer's sign does apply."""
    aggregator = SignAggregator(tiny_config(tie_word_embeddings=True), Tier(0))
    end = aggregator.layout.parts["model.embed_tokens.weight"].stop
    signs = SignUpdate(np.array([end - 1, end]), np.zeros(2, np.bool_))
    silent = SignUpdate(np.array([], np.int64), np.array([], np.bool_))
    parameters = torch.zeros(aggregator.layout.size)
    aggregate = aggregator.aggregate(
        [Contribution(Tier(0), update) for update in (signs, silent, silent)]
    )
    aggregator.apply(parameters, aggregate, UNIT)
    assert parameters.nonzero().tolist() == [[end]]


@pytest.mark.parametrize("peers", [1, 2])
def test_token_rows_are_unrestricted_with_fewer_than_three_trainers(peers: int) -> None:
    first, *others = (drop(update, EMBEDDED) for update in make_contributions([0] * peers, seed=3))
    moved = apply([add_up_signs(first, EMBEDDED), *others])
    assert torch.allclose(
        moved[EMBEDDED], torch.tensor(compute_gain([1] * peers) * UNIT / peers), atol=1e-6
    )


def test_update_larger_than_its_tier_is_refused() -> None:
    (whole,) = make_contributions([0], seed=1)
    with pytest.raises(ModelError, match=r"more than the \d+ parameters of tier 1"):
        included_by([replace(whole, tier=Tier(1))])


@pytest.mark.slow
@pytest.mark.parametrize("peers", [127, 128, 256])
@pytest.mark.parametrize("sign", [-1, 1])
def test_the_largest_sum_fits(peers: int, sign: int) -> None:
    """Up to the maximum number of peers, all with the same sign."""
    update = SignUpdate(np.array([7]), np.array([sign < 0]))
    moved = apply([Contribution(Tier(0), update)] * peers)
    assert moved[7] == pytest.approx(sign * compute_gain([1] * peers) * UNIT, rel=1e-4)
    assert torch.count_nonzero(moved) == 1


@pytest.mark.parametrize(
    "weights", [(126, 1), (127, 1), (32_766, 1), (32_767, 1), (1 << 60, 3, (1 << 59) + 1)], ids=str
)
def test_weighted_sums_never_overflow(weights: tuple[int, ...]) -> None:
    moved = apply(weigh([UP] * len(weights), *weights))
    assert moved[7] == pytest.approx(compute_gain(weights) * UNIT, rel=1e-4)


@pytest.mark.parametrize(
    ("weights", "sixty_fourths"),
    [((5,), 64), ((1, 1, 1), 92), ((7,) * 8, 128), ((1,) * 64, 256), ((4, 1), 72), ((999, 1), 64)],
)
def test_gain_is_the_cube_root_of_the_effective_number_of_peers(
    weights: tuple[int, ...], sixty_fourths: int
) -> None:
    """In floats, 64 ** (1 / 3) is below 4."""
    assert compute_gain(weights) == sixty_fourths / 64


def test_weights_are_reduced_and_none_becomes_zero() -> None:
    assert reduce_weights([48, 16, 32]) == [3, 1, 2]
    assert reduce_weights([60_000, 20_001, 1]) == [15_000, 5_001, 1]


def test_equal_batches_of_any_size_are_summed_in_bytes() -> None:
    updates = make_contributions([0, 1, 0], seed=2)
    heavy = weigh(updates, 4096, 4096, 4096)
    sums = SignAggregator(MODEL, Tier(0)).aggregate(heavy).sums
    assert {sums_n.itemsize for _, sums_n in sums} == {1}
    assert torch.equal(apply(heavy), apply(updates))


def test_light_peers_take_a_small_step_when_the_heavy_one_is_missing() -> None:
    light = [UP, UP]
    assert apply(light, missing=30)[7] == pytest.approx(apply(light)[7] / 4)


def test_weight_does_not_protect_an_update_from_the_filters() -> None:
    attacker, *others = make_contributions([0] * 3, seed=2)
    assert included_by(weigh([flood(attacker), *others], 100, 1, 1)) == (False, True, True)


def test_machines_of_one_member_object_and_report_once() -> None:
    first, second, *machines = make_contributions([0] * 7, seed=2)
    honest = [*of_member("a", [first]), *of_member("b", [second])]
    reports = (PeerId("a"), PeerId("b"))
    hostile = [replace(silence(update), distrusted=reports) for update in machines]
    assert all(included_by([*honest, *of_member("c", hostile)]))


def test_filters_need_three_members_however_many_machines_they_have() -> None:
    attacker, *machines = make_contributions([0] * 4, seed=2)
    assert all(included_by([flood(attacker), *of_member("a", machines)]))


@pytest.mark.parametrize(("weight", "is_included"), [(1, False), (9, True)])
def test_member_objects_with_most_of_its_samples(weight: int, is_included: bool) -> None:
    attacker, first, second, third = make_contributions([0] * 4, seed=2)
    divided = of_member("a", weigh([second, flood(third)], 4, weight))
    assert included_by([flood(attacker), first, *divided])[0] == is_included


def test_machines_of_one_member_make_no_room_for_untrusted_updates() -> None:
    guest, first, *machines = make_contributions([0] * 6, seed=2)
    assert not included_by([*untrusted([guest]), first, *of_member("a", machines)])[0]


@pytest.mark.parametrize(("weight", "is_included"), [(5, True), (6, False)])
def test_untrusted_updates_stay_below_a_third_of_the_weight(weight: int, is_included: bool) -> None:
    guest, *trusted = weigh(make_contributions([0] * 4, seed=2), weight, 4, 4, 4)
    assert included_by([*untrusted([guest]), *trusted])[0] == is_included


@pytest.mark.parametrize(
    ("weight", "missing", "moves"), [(2, 0, False), (3, 0, True), (3, 3, False)]
)
def test_one_member_moves_a_token_row_with_over_two_fifths_of_the_weight(
    weight: int, missing: int, moves: bool
) -> None:
    updates = [drop(update, EMBEDDED) for update in make_contributions([0] * 4, seed=3)]
    machines = of_member("a", [add_up_signs(update, EMBEDDED) for update in updates[:2]])
    moved = apply(weigh([*machines, *updates[2:]], weight, weight, 3, 3), missing=missing)
    assert bool(moved[EMBEDDED].any()) == moves


@pytest.mark.parametrize(("light", "is_included"), [(2, True), (8, False)])
def test_update_of_more_local_steps_may_be_denser(light: int, is_included: bool) -> None:
    dense, _ = make_contributions([0, 0], seed=2, share=0.4)
    sparse = make_contributions([0, 0], seed=2, share=0.1)
    updates = weigh([dense, *sparse], 64, light, light)
    aggregate = SignAggregator(MODEL, Tier(0)).aggregate(updates, local_steps=8)
    assert aggregate.included == (is_included, True, True)


def _name_elements(tier: int) -> list[tuple[str, tuple[int, ...]]]:
    shapes = make_layout(tier).shapes
    return [(name, index) for name, shape in shapes.items() for index in np.ndindex(shape)]


def test_gpu_chunks_of_a_billion_parameters_need_little_memory() -> None:
    """Five bytes for each of a part: the memory rule leaves 300 MB for the process."""
    parts = list(cut(10**9, torch.device("cuda")))
    assert sum(part.stop - part.start for part in parts) == 10**9
    assert max(part.stop - part.start for part in parts) * 5 < 350e6


def test_one_updates_share_keeps_the_rounds_scale_rows_and_exclusions() -> None:
    """So a rollback subtracts nothing that was never added."""
    *others, last = (drop(update, EMBEDDED) for update in make_contributions([0] * 4, seed=0))
    (dense,) = make_contributions([0], seed=1, share=0.95)
    contributions = weigh([*others, add_up_signs(last, EMBEDDED), dense], 5, 3, 2, 4, 1)
    aggregator, shares = SignAggregator(MODEL, Tier(0)), []
    for update in contributions:
        shares.append(torch.zeros(aggregator.layout.size))
        aggregator.apply(shares[-1], aggregator.aggregate(contributions, only=update), UNIT)
    torch.testing.assert_close(sum(shares), apply(contributions))
    assert not shares[4].any(), "it was excluded"
    assert not shares[3][EMBEDDED].any(), "one member does not move a token's row"
    assert set(shares[0].nonzero().flatten().tolist()) <= set(others[0].signs.positions.tolist())
