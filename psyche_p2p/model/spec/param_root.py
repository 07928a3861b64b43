"""The parameter root: a Merkle commitment to a peer's weights, at any tier.

A higher tier is a smaller model. A leaf is the part of a tensor that tier t has and tier t + 1
lacks. The smallest model, `max_tier`, holds the core: every tensor without tiers and the narrowest
prefix of the others. Each group of leaves has a Merkle root, and the groups are chained from the
core outwards:

    root(max_tier) = H(core)        root(t) = H(root(t + 1), leaves that tier t adds)

So `root(t)` is exactly what a model sliced to tier t can compute. Values are hashed as float32,
so a root does not depend on the dtype that holds them.

From a run's first step on, the roots in its log also cover the optimizer's state (`bind_roots`).
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import ParamRoot, Tier
from psyche_p2p.common.threads import map_in_threads
from psyche_p2p.config import ModelConfig
from psyche_p2p.crypto.hashing import hash_bytes, hash_parts, hash_pieces
from psyche_p2p.model.spec.float16 import widen
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL, matformer_prefix_dim, tier_width

if TYPE_CHECKING:
    from torch import Tensor

Values: TypeAlias = "Tensor | NDArray[Any]"
"""A torch tensor (in the trainer process) or a numpy array (in the torch-free node)."""
_UPCAST_VALUES = 1 << 20
"""The number of values that are upcast at a time."""


@dataclass(frozen=True, slots=True)
class LeafSpan:
    """The FFN neurons `start` to `stop` of a tensor; (0, 0) for all of an untiered tensor."""

    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class _Leaf:
    """The part of a tensor that belongs to one group."""

    group: int
    span: LeafSpan
    index: tuple[slice, ...]
    """The span as an index into the tensor."""


class ParamTree:
    """Incremental Merkle tree of a model's weights; only updated tensors are hashed again."""

    def __init__(self, config: ModelConfig, held_tier: Tier = UNIVERSAL, threads: int = 1) -> None:
        self._config = config
        self._held_tier = held_tier
        self._threads = threads
        self._leaves = _find_leaves(config, held_tier)
        self._spans = {
            group: _find_spans(config, Tier(group))
            for group in range(held_tier, config.max_tier + 1)
        }
        self._groups: dict[int, dict[str, bytes]] = {group: {} for group in self._spans}
        """For each tier, the digests of the leaves that it adds, by tensor name."""

    def update(self, tensors: Mapping[str, Values]) -> None:
        """Hash these tensors: all of the model's, or only the changed ones."""
        list(map_in_threads(lambda name: self._hash(name, tensors[name]), tensors, self._threads))

    def update_stored(self, name: str, tensor: Tensor) -> None:
        """Hash a checkpoint's tensor of any dtype as float32, without a whole float32 copy."""
        for leaf in self._get_leaves(name):
            part = tensor[leaf.index]
            digest = hash_pieces(piece.float().numpy().data.cast("B") for piece in _split(part))
            self._groups[leaf.group][name] = _digest_leaf(name, leaf.span, part.shape, digest)

    def _hash(self, name: str, tensor: Values) -> None:
        leaves = self._get_leaves(name)
        values = _as_array(name, tensor)
        for leaf in leaves:
            part = values[leaf.index]
            if part.dtype == np.float32:
                digest = hash_bytes(np.ascontiguousarray(part).data.cast("B"), self._threads)
            else:
                digest = hash_pieces(widen(piece).data.cast("B") for piece in _split(part))
            self._groups[leaf.group][name] = _digest_leaf(name, leaf.span, part.shape, digest)

    def _get_leaves(self, name: str) -> Sequence[_Leaf]:
        if name not in self._leaves:
            raise ModelError(f"tensor {name!r} is not part of this model", "check its config")
        return self._leaves[name]

    def root(self, tier: Tier | None = None) -> ParamRoot:
        """Return the parameter root at `tier`, by default the held tier."""
        wanted = self._held_tier if tier is None else tier
        root = _start(self.group_root(Tier(self._config.max_tier)))
        for group in range(self._config.max_tier - 1, wanted - 1, -1):
            root = _extend(root, self.group_root(Tier(group)))
        return root

    def list_roots(self) -> tuple[ParamRoot, ...]:
        """Return the roots from the smallest tier, which all peers hold, to the held tier."""
        return tuple(self.root(Tier(tier)) for tier in reversed(self._groups))

    def group_root(self, tier: Tier) -> bytes:
        """Return the Merkle root of the leaves that `tier` adds to the next smaller tier."""
        if tier not in self._groups:
            raise ModelError(f"this model holds nothing of what tier {tier} adds", "")
        return merkle_root(self.leaves(tier))

    def leaves(self, tier: Tier) -> list[bytes]:
        """Return a tier's leaf digests, ordered by tensor name."""
        digests = self._groups[tier]
        names = self._spans[tier]
        if len(digests) != len(names):
            missing = next(name for name in names if name not in digests)
            raise ModelError(f"tensor {missing!r} was never hashed", "update the tree with all")
        return [digests[name] for name in names]


def param_root(
    config: ModelConfig, tensors: Mapping[str, Values], held_tier: Tier = UNIVERSAL
) -> ParamRoot:
    """Compute the parameter root of a model's weights."""
    tree = ParamTree(config, held_tier)
    tree.update(tensors)
    return tree.root()


def bind_roots(
    roots: Sequence[ParamRoot], optimizer_roots: Sequence[bytes]
) -> tuple[ParamRoot, ...]:
    """Return the roots that the log records, which cover weights and optimizer state.

    The initial optimizer state has no `optimizer_roots`, and then the weights' roots stand alone.
    """
    if not optimizer_roots:
        return tuple(roots)
    pairs = zip(roots, optimizer_roots, strict=True)
    return tuple(ParamRoot(hash_parts("trained root", *pair)) for pair in pairs)


@lru_cache(maxsize=16)
def _find_spans(config: ModelConfig, tier: Tier) -> Mapping[str, LeafSpan]:
    """Return the leaves of a tier's group, by the sorted names of their tensors."""
    spans = {name: leaf_span(config, name, tier) for name in parameter_shapes(config)}
    return {name: span for name, span in spans.items() if span is not None}


@lru_cache(maxsize=16)
def _find_leaves(config: ModelConfig, held_tier: Tier) -> Mapping[str, Sequence[_Leaf]]:
    """Return the leaves of each tensor of a model at `held_tier`."""
    leaves: dict[str, list[_Leaf]] = {name: [] for name in parameter_shapes(config, held_tier)}
    for group in range(held_tier, config.max_tier + 1):
        spans = _find_spans(config, Tier(group))
        for name in leaves.keys() & spans.keys():
            leaves[name].append(_Leaf(group, spans[name], _locate(name, spans[name])))
    return leaves


def leaf_span(config: ModelConfig, name: str, tier: Tier) -> LeafSpan | None:
    """Return the span of a tensor that `tier` adds to the next smaller tier, or None."""
    is_core = tier == config.max_tier
    if (dimension := matformer_prefix_dim(name)) is None:
        return LeafSpan(0, 0) if is_core else None
    if config.pretrained.tensors and not config.max_tier:  # its layers may differ in width
        return LeafSpan(0, parameter_shapes(config)[name][dimension])
    stop = tier_width(config, tier)
    return LeafSpan(0 if is_core else tier_width(config, Tier(tier + 1)), stop)


def merkle_root(leaves: Sequence[bytes]) -> bytes:
    """Compute the root of a binary Merkle tree over at least one leaf.

    Inner nodes have their own domain tag, so that no leaf can pass for a node. A node without a
    sibling moves up unchanged, and the root also commits to the number of leaves.
    """
    level = list(leaves)
    while len(level) > 1:
        pairs = zip(level[::2], level[1::2], strict=False)
        nodes = [hash_parts("merkle node", left, right) for left, right in pairs]
        if len(level) % 2:
            nodes.append(level[-1])
        level = nodes
    return hash_parts("merkle root", len(leaves).to_bytes(8, "little"), level[0])


def _split(values: Any) -> Iterator[Any]:
    """Yield a tensor or an array in flat pieces, which are upcast one at a time."""
    flat = values.reshape(-1)
    for start in range(0, len(flat), _UPCAST_VALUES):
        yield flat[start : start + _UPCAST_VALUES]


def _as_array(name: str, values: Values) -> NDArray[Any]:
    """Return master weights in host memory; tensors are duck-typed to avoid importing torch."""
    if isinstance(values, np.ndarray) and values.dtype in (np.float32, np.float16):
        return values  # naming numpy's dtype takes as long as hashing a small tensor
    dtype = str(values.dtype).removeprefix("torch.")
    if dtype != "float32":
        raise ModelError(f"tensor {name!r} is {dtype}", "pass the fp32 master weights")
    assert not isinstance(values, np.ndarray), "returned or refused above"
    array: NDArray[np.float32] = values.detach().cpu().numpy()
    return array


def _locate(name: str, span: LeafSpan) -> tuple[slice, ...]:
    """Return the index of a span of FFN neurons in a tensor, or of all of an untiered tensor."""
    dimension = matformer_prefix_dim(name)
    if dimension is None:
        return ()
    before = (slice(None),) * dimension
    return (*before, slice(span.start, span.stop))


def _digest_leaf(name: str, span: LeafSpan, shape: Sequence[int], values_digest: bytes) -> bytes:
    # Name and shape are hashed too, so that the same values cannot pass for another leaf.
    place = f"{name} {span.start}:{span.stop} {list(shape)} float32"
    return hash_parts("param leaf", place.encode(), values_digest)


def _start(core_root: bytes) -> ParamRoot:
    return ParamRoot(hash_parts("param root", core_root))


def _extend(prefix_root: ParamRoot, group_root: bytes) -> ParamRoot:
    return ParamRoot(hash_parts("param root", prefix_root, group_root))
