"""What counting a round's votes promises, beyond the one hash."""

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

from psyche_p2p.codec import SignUpdate
from psyche_p2p.codec import stripes as portions
from psyche_p2p.errors import ModelError
from psyche_p2p.ids import PeerId, Tier
from psyche_p2p.optim.aggregation import Contribution, SignAggregator, cut
from tests.codec.builders import InSegments
from tests.model.configs import tiny_config
from tests.optim.rounds import MODEL, make_contributions, make_layout, make_parameters

UNIT = 0.01
TOKEN_TENSORS = ("lm_head.weight", "model.embed_tokens.weight")


def find_row(tensor: str, token: int = 60) -> slice:
    """Where a token's row of embedding or head lies, at every tier."""
    begin, width = make_layout(0).parts[tensor].start, MODEL.hidden_size
    return slice(begin + token * width, begin + (token + 1) * width)


EMBEDDED = find_row("model.embed_tokens.weight")


def drop(contribution: Contribution, part: slice) -> Contribution:
    """Without votes on a part of the vector."""
    votes = contribution.votes
    kept = (votes.positions < part.start) | (votes.positions >= part.stop)
    return replace(contribution, votes=SignUpdate(votes.positions[kept], votes.down[kept]))


def vote_up(contribution: Contribution, part: slice) -> Contribution:
    """With votes for up on a part of the vector on which it has none."""
    votes = contribution.votes
    place = int(np.searchsorted(votes.positions, part.start))
    added = np.arange(part.start, part.stop)
    positions = np.insert(votes.positions, place, added)
    down = np.insert(votes.down, place, np.zeros(len(added), np.bool_))
    return replace(contribution, votes=SignUpdate(positions, down))


def apply(contributions: list[Contribution], tier: int = 0, unit: float = UNIT) -> Tensor:
    """How the parameters moved."""
    parameters = make_parameters(tier)
    before = parameters.clone()
    counter = SignAggregator(MODEL, Tier(tier))
    counter.apply(parameters, counter.count(contributions), unit)
    return parameters - before


def count(contributions: list[Contribution], fault_bound: int = 0) -> tuple[bool, ...]:
    return SignAggregator(MODEL, Tier(2)).count(contributions, fault_bound=fault_bound).counted


def reverse(contribution: Contribution) -> Contribution:
    """The same votes the other way."""
    votes = contribution.votes
    return replace(contribution, votes=replace(votes, down=~votes.down))


@pytest.mark.parametrize("share", [0.2, 0.02])
@pytest.mark.parametrize("held_tier", [0, 1, 2])
def test_parameters_move_by_the_mean_and_less_where_few_hold(held_tier: int, share: float) -> None:
    """Against Python's integers, with one product in float32 and one addition.

    Where votes are rare, many tokens' rows have those of one peer alone, and do not move.
    """
    contributions = make_contributions([0, 1, 2, 2], seed=5, share=share)
    parameters = make_parameters(held_tier)
    sums, holders = ([0] * make_layout(0).size for _ in range(2))
    speakers: dict[tuple[str, int], set[int]] = defaultdict(set)
    names = _name_elements(0)
    place = {name: index for index, name in enumerate(names)}
    for peer, contribution in enumerate(contributions):
        own = _name_elements(contribution.tier)
        for name in own:
            holders[place[name]] += 1
        votes = contribution.votes
        for position, down in zip(votes.positions.tolist(), votes.down.tolist(), strict=True):
            sums[place[own[position]]] += -1 if down else 1
            tensor, index = own[position]
            speakers[tensor, index[0]].add(peer)
    expected = []
    for name, before in zip(_name_elements(held_tier), parameters.numpy(), strict=True):
        total, number = sums[place[name]], holders[place[name]]
        if name[0] in TOKEN_TENSORS and len(speakers[name[0], name[1][0]]) < 2:
            total = 0
        unit = UNIT / 2 if len(name[1]) == 1 else UNIT
        step = np.float32(unit / math.sqrt(number * len(contributions)))
        expected.append(before + np.float32(total) * step)
    counter = SignAggregator(MODEL, Tier(held_tier))
    counter.apply(parameters, counter.count(contributions), UNIT)
    np.testing.assert_array_equal(parameters.numpy(), np.array(expected, np.float32))


def test_opposite_votes_cancel_exactly() -> None:
    (one,) = make_contributions([0], seed=4)
    assert not apply([one, reverse(one)]).any()


def test_votes_on_what_a_peer_does_not_hold_change_nothing_there() -> None:
    (whole,) = make_contributions([0], seed=1)
    assert apply([whole], tier=2).any()
    assert not apply([]).any()


def test_honest_peers_count_at_any_mix_of_tiers() -> None:
    for tiers in ([0, 0, 0], [0, 1, 1], [0, 1, 2, 2], [0] * 7, [1, 2, 2, 2]):
        assert all(count(make_contributions(tiers, seed=3))), tiers


@pytest.mark.parametrize("peers", [3, 7])
def test_who_votes_against_the_others_does_not_count(peers: int) -> None:
    liar, *others = make_contributions([0] * peers, seed=2, share=0.5)
    assert count([reverse(liar), *others]) == (False, *[True] * (peers - 1))


def test_two_byzantine_peers_of_seven_are_excluded() -> None:
    first, second, *honest = make_contributions([0] * 7, seed=2, share=0.5)
    assert count([reverse(first), reverse(second), *honest], 2) == (False, False, *[True] * 5)


def test_f_objections_exclude_no_update_of_a_round_with_few_contributors() -> None:
    first, second, honest = make_contributions([0] * 3, seed=2, share=0.5)
    contributions = [reverse(first), reverse(second), honest]
    assert not count(contributions, fault_bound=1)[-1]
    assert count(contributions, fault_bound=2)[-1]


def untrusted(contributions: list[Contribution]) -> list[Contribution]:
    return [replace(contribution, is_trusted=False) for contribution in contributions]


def test_untrusted_updates_neither_object_to_nor_report_others() -> None:
    updates = make_contributions([0] * 103, seed=2, share=0.5)
    names = tuple(PeerId(str(index)) for index in range(3))
    honest = [replace(update, peer=name) for update, name in zip(updates, names, strict=False)]
    sybils = [replace(reverse(update), distrusted=names) for update in updates[3:]]
    assert count([*honest, *untrusted(sybils)]) == (*[True] * 3, *[False] * 100)


@pytest.mark.parametrize(("trusted", "kept"), [(0, 0), (1, 0), (2, 0), (3, 1), (4, 1), (5, 2)])
def test_untrusted_updates_stay_below_a_third(trusted: int, kept: int) -> None:
    updates = make_contributions([0] * (trusted + 4), seed=2)
    mixed = [*updates[:trusted], *untrusted(updates[trusted:])]
    assert count(mixed) == (*[True] * (trusted + kept), *[False] * (4 - kept))
    assert torch.equal(apply(mixed), apply(mixed[: trusted + kept]))


def test_an_untrusted_update_leaves_the_noise_of_the_step_as_it_is() -> None:
    up = Contribution(Tier(0), SignUpdate(np.array([7]), np.array([False])))
    moved = apply([up] * 4 + untrusted([up]))
    assert moved[7] == pytest.approx(5 * UNIT / math.sqrt(4 * 5), rel=1e-4)


def test_an_excluded_trusted_update_makes_no_room_for_an_untrusted_one() -> None:
    byzantine, first, second, guest = make_contributions([0] * 4, seed=2, share=0.5)
    counted = count([reverse(byzantine), first, second, *untrusted([guest])])
    assert counted == (False, True, True, False)


def test_untrusted_updates_stay_below_a_third_of_every_tiers_holders() -> None:
    *trusted, large, small = make_contributions([0, 1, 1, 1, 0, 1], seed=2)
    assert count([*trusted, *untrusted([large, small])])[-2:] == (False, True)


@pytest.mark.parametrize("trusted_writers", [0, 1])
def test_untrusted_updates_do_not_unlock_a_token_row(trusted_writers: int) -> None:
    updates = [drop(update, EMBEDDED) for update in make_contributions([0] * 7, seed=3)]
    silent = 5 - trusted_writers
    writers = [vote_up(update, EMBEDDED) for update in updates[silent:]]
    mixed = [*updates[:silent], *writers[:-2], *untrusted(writers[-2:])]
    assert all(count(mixed))
    assert not apply(mixed)[EMBEDDED].any()


def test_who_keeps_away_from_where_others_vote_does_not_count() -> None:
    """There nobody would contradict it, round after round."""
    first, second, third = make_contributions([0, 0, 0], seed=2, share=0.5)
    assert all(count([first, second, third])), "they meet as often as chance has it"
    taken = np.union1d(second.votes.positions, third.votes.positions)
    free = np.setdiff1d(np.arange(make_layout(0).size), taken)
    liar = replace(first, votes=SignUpdate(free, np.ones(len(free), np.bool_)))
    assert count([liar, second, third]) == (False, True, True)


def test_who_votes_more_than_the_others_does_not_count() -> None:
    """Half as many again are allowed, and votes on one parameter in 64."""
    first, second, third = make_contributions([0, 0, 0], seed=2)
    size = make_layout(0).size
    others = sorted(len(one.votes) for one in (second, third))[-1]
    most = int(Fraction(3, 2) * others + Fraction(size, 64))
    free = np.setdiff1d(np.arange(size), first.votes.positions)
    for number, counts in ((most, True), (most + 1, False)):
        extra = free[: number - len(first.votes)]
        positions = np.concatenate([first.votes.positions, extra])
        down = np.concatenate([first.votes.down, np.zeros(len(extra), np.bool_)])
        order = np.argsort(positions)
        larger = replace(first, votes=SignUpdate(positions[order], down[order]))
        assert count([larger, second, third]) == (counts, True, True)


@pytest.mark.parametrize("tiers", [[0, 0, 0], [0, 1, 2], [2, 0, 0, 1, 1, 2, 2]], ids=str)
def test_who_pulls_one_matrix_in_one_direction_does_not_count(tiers: list[int]) -> None:
    """Though it hardly has more votes than before, and agrees with the others as often."""
    liar, *others = make_contributions(tiers, seed=2)
    matrix = make_layout(liar.tier).parts["model.layers.1.self_attn.o_proj.weight"]
    assert count([vote_up(drop(liar, matrix), matrix), *others]) == (False, *[True] * len(others))


@pytest.mark.parametrize("held_tier", [0, 1, 2])
def test_votes_that_do_not_count_move_nothing(held_tier: int) -> None:
    liar, *others = make_contributions([0, 0, 1, 0], seed=2, share=0.5)
    assert torch.equal(apply([reverse(liar), *others], held_tier), apply(others, held_tier))


def test_votes_are_read_once_if_all_count() -> None:
    """Reading them is a quarter of what a round costs."""
    honest = make_contributions([0, 1, 0], seed=2)
    sources = [InSegments(one.votes, 5) for one in honest]
    read = [Contribution(one.tier, source) for one, source in zip(honest, sources, strict=True)]
    counter = SignAggregator(MODEL, Tier(0))
    counter.apply(make_parameters(0), counter.count(read), UNIT)
    assert [one.given for one in sources] == [len(one.votes) for one in honest]


def test_sharpness_is_the_same_to_peers_of_all_tiers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where no contributor holds the whole model, whose strips are the measure."""
    monkeypatch.setattr(portions, "_STRIP", 1000)
    seen: list[list[tuple[int, int]]] = []
    for tier in range(3):
        onlooker = Mock()
        SignAggregator(MODEL, Tier(tier)).count(make_contributions([2, 2, 2], seed=2), onlooker)
        seen.append(
            [(one.args[1], one.args[2].numel()) for one in onlooker.observe_matrix.mock_calls]
        )
    assert seen[0] == seen[1] == seen[2] != []


def test_two_peers_cannot_judge_each_other() -> None:
    one, other = make_contributions([0, 0], seed=2)
    assert count([one, reverse(other)]) == (True, True)


def test_few_common_votes_judge_nobody() -> None:
    contributions = make_contributions([0] * 3, seed=2, share=0.1)
    assert count([reverse(contributions[0]), *contributions[1:]]) == (True, True, True)


@pytest.mark.parametrize("peers", [3, 7])
@pytest.mark.parametrize("tensor", TOKEN_TENSORS)
def test_one_peer_cannot_write_a_token_that_the_data_never_uses(tensor: str, peers: int) -> None:
    """Otherwise such a token makes the model say what one liar wants, after enough rounds."""
    row, counter = find_row(tensor), SignAggregator(MODEL, Tier(0))
    parameters = make_parameters(0)
    before = parameters.clone()
    for index in range(20):
        honest = [drop(one, row) for one in make_contributions([0] * peers, seed=index)]
        contributions = [vote_up(honest[0], row), *honest[1:]]
        tally = counter.count(contributions)
        assert all(tally.counted)
        counter.apply(parameters, tally, UNIT)
    assert torch.equal(parameters[row], before[row])
    assert int((parameters != before).sum()) > len(before) / 2


def test_a_token_of_which_two_peers_speak_moves_wherever_they_vote() -> None:
    first, second, third = (drop(one, EMBEDDED) for one in make_contributions([0, 1, 2], seed=3))
    half = slice(EMBEDDED.start, EMBEDDED.start + 16)
    other = slice(half.stop, EMBEDDED.stop)
    moved = apply([vote_up(first, half), vote_up(second, other), third])
    assert torch.allclose(moved[EMBEDDED], torch.tensor(UNIT / 3), atol=1e-6)


def test_one_peer_cannot_write_a_token_of_tied_embeddings() -> None:
    """Their last row is directly before the blocks, where one peer's vote does count."""
    counter = SignAggregator(tiny_config(tie_word_embeddings=True), Tier(0))
    end = counter.layout.parts["model.embed_tokens.weight"].stop
    votes = SignUpdate(np.array([end - 1, end]), np.zeros(2, np.bool_))
    silent = SignUpdate(np.array([], np.int64), np.array([], np.bool_))
    parameters = torch.zeros(counter.layout.size)
    tally = counter.count([Contribution(Tier(0), one) for one in (votes, silent, silent)])
    counter.apply(parameters, tally, UNIT)
    assert parameters.nonzero().tolist() == [[end]]


@pytest.mark.parametrize("peers", [1, 2])
def test_in_a_run_of_one_or_two_trainers_each_teaches_every_token(peers: int) -> None:
    first, *others = (drop(one, EMBEDDED) for one in make_contributions([0] * peers, seed=3))
    moved = apply([vote_up(first, EMBEDDED), *others])
    assert torch.allclose(moved[EMBEDDED], torch.tensor(UNIT / peers), atol=1e-6)


def test_votes_that_do_not_fit_their_tier_are_refused() -> None:
    (whole,) = make_contributions([0], seed=1)
    with pytest.raises(ModelError, match=r"more than the \d+ parameters of tier 1"):
        count([replace(whole, tier=Tier(1))])


@pytest.mark.parametrize("peers", [127, 128, 256])
@pytest.mark.parametrize("sign", [-1, 1])
def test_the_largest_sum_fits(peers: int, sign: int) -> None:
    """Up to as many peers as a run may have, all of one mind."""
    one = SignUpdate(np.array([7]), np.array([sign < 0]))
    moved = apply([Contribution(Tier(0), one)] * peers)
    assert moved[7] == pytest.approx(sign * UNIT, rel=1e-4)
    assert torch.count_nonzero(moved) == 1


def _name_elements(tier: int) -> list[tuple[str, tuple[int, ...]]]:
    shapes = make_layout(tier).shapes
    return [(name, index) for name, shape in shapes.items() for index in np.ndindex(shape)]


def test_a_card_with_a_billion_parameters_needs_little_room_to_look_at_them() -> None:
    """Five bytes for each of a part: the memory rule leaves 300 MB for the process."""
    parts = list(cut(10**9, torch.device("cuda")))
    assert sum(part.stop - part.start for part in parts) == 10**9
    assert max(part.stop - part.start for part in parts) * 5 < 350e6
