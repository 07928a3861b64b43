"""The parameter root: a slice's own root, its proof, and incremental updates."""

from unittest import mock

import pytest
import torch

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import Tier
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec import param_root as param_root_module
from psyche_p2p.model.spec.param_root import (
    ParamTree,
    leaf_span,
    merkle_root,
    param_root,
)
from psyche_p2p.model.spec.tiers import matformer_prefix_dim, slice_state, tier_width
from tests.support.model.configs import tiny_config
from tests.unit.model.test_tiers import DOWN, GATE

CONFIG = tiny_config()


def full_tree() -> ParamTree:
    tree = ParamTree(CONFIG)
    tree.update(initial_state(CONFIG, 1))
    return tree


@pytest.mark.parametrize("tier", [1, 2])
def test_slice_computes_exactly_its_part_of_the_full_root(tier: int) -> None:
    full = full_tree()
    sliced = slice_state(initial_state(CONFIG, 1), tier_width(CONFIG, Tier(tier)))
    part = param_root(CONFIG, sliced, Tier(tier))
    assert part == full.root(Tier(tier)) != full.root()


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(initial_state(CONFIG, 1)))
def test_any_changed_weight_changes_the_root(name: str) -> None:
    state = initial_state(CONFIG, 1)
    tree = ParamTree(CONFIG)
    tree.update(state)
    before = tree.root()
    flat = state[name].view(-1)
    flat[-1] = torch.nextafter(flat[-1], torch.tensor(9.0))
    tree.update({name: state[name]})
    assert tree.root() != before
    assert tree.root() == param_root(CONFIG, state)


def test_minus_zero_is_not_zero() -> None:
    state = initial_state(CONFIG, 1)
    roots = set()
    for zero in (0.0, -0.0):
        state[GATE][0, 0] = zero
        roots.add(param_root(CONFIG, state))
    assert len(roots) == 2


def test_suffix_change_leaves_the_prefix_root_alone() -> None:
    state = initial_state(CONFIG, 1)
    before = full_tree()
    state[DOWN][:, 40] += 1
    after = ParamTree(CONFIG)
    after.update(state)
    assert after.root() != before.root()
    assert after.root(Tier(1)) == before.root(Tier(1))
    state[DOWN][:, 20] += 1
    after.update({DOWN: state[DOWN]})
    assert after.root(Tier(1)) != before.root(Tier(1))
    assert after.root(Tier(2)) == before.root(Tier(2))


def test_only_changed_tensors_are_hashed_again() -> None:
    tree = full_tree()
    with mock.patch.object(
        param_root_module, "_digest_leaf", wraps=param_root_module._digest_leaf
    ) as digest:
        tree.update({"model.norm.weight": torch.ones(32)})
        tree.root()
        assert digest.call_count == 1


def test_stored_tensors_hash_in_pieces_as_their_float32_values() -> None:
    stored = {name: tensor.bfloat16() for name, tensor in initial_state(CONFIG, 1).items()}
    whole, in_pieces = ParamTree(CONFIG), ParamTree(CONFIG)
    whole.update({name: tensor.float() for name, tensor in stored.items()})
    with mock.patch.object(param_root_module, "_UPCAST_VALUES", 300):
        for name, tensor in stored.items():
            in_pieces.update_stored(name, tensor)
    assert in_pieces.list_roots() == whole.list_roots()


def test_leaves_cover_every_weight_once() -> None:
    for name, tensor in initial_state(CONFIG, 1).items():
        spans = [leaf_span(CONFIG, name, Tier(tier)) for tier in (2, 1, 0)]
        dimension = matformer_prefix_dim(name)
        if dimension is None:
            assert [span is not None for span in spans] == [True, False, False]
            continue
        covered = [i for span in spans if span for i in range(span.start, span.stop)]
        assert covered == list(range(tensor.shape[dimension]))


def test_merkle_roots_cover_order_and_number() -> None:
    leaves = [hash_bytes(bytes([index])) for index in range(5)]
    changed = [leaves[::-1], leaves[:4], [*leaves, leaves[4]], [merkle_root(leaves)]]
    assert len({merkle_root(variant) for variant in [leaves, *changed]}) == 5


def test_without_tiers_there_is_one_group() -> None:
    config = tiny_config(max_tier=0)
    state = initial_state(config, 1)
    tree = ParamTree(config)
    tree.update(state)
    assert len(tree.list_roots()) == 1
    # the widths are the same, but which parts can be proved is not
    assert tree.root() != param_root(CONFIG, state)


def test_incomplete_tree_names_the_missing_tensor() -> None:
    state = initial_state(CONFIG, 1)
    del state[DOWN]
    tree = ParamTree(CONFIG)
    tree.update(state)
    with pytest.raises(ModelError, match=f"{DOWN}' was never hashed"):
        tree.root()
    with pytest.raises(ModelError, match="'extra' is not part"):
        tree.update({"extra": torch.ones(1)})
    with pytest.raises(ModelError, match="bfloat16"):
        tree.update({DOWN: torch.ones(32, 64, dtype=torch.bfloat16)})
