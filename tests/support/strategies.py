"""Hypothesis strategies for identities, ids and every message of the wire."""

from collections.abc import Collection
from enum import IntEnum
from types import UnionType
from typing import Any, NewType, Union, get_args, get_origin, get_type_hints

from google.protobuf.descriptor import FieldDescriptor
from hypothesis import strategies as st

from psyche_p2p import wire
from psyche_p2p.common import ids
from psyche_p2p.common.ids import MAX_GAPS, BatchInterval, PeerId
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.wire.codec import SPECS
from psyche_p2p.wire.messages import KINDS

hashes = st.binary(min_size=32, max_size=32)
signatures = st.binary(min_size=64, max_size=64)
small = st.integers(0, 2**32 - 1)
large = st.integers(0, 2**63 - 1)
texts = st.text(st.characters(min_codepoint=32, max_codepoint=126), max_size=40)
identities = st.integers(0, 15).map(lambda number: Identity.from_seed(bytes([number]) * 32))
peers: st.SearchStrategy[PeerId] = identities.map(lambda identity: identity.peer_id)


def _make_batch(start: int, lengths: list[tuple[int, int]]) -> BatchInterval:
    """Return a batch of parts of these sizes, each followed by a gap."""
    parts = []
    for size, gap in lengths:
        parts.append(range(start, start + size))
        start += size + gap
    return BatchInterval.join(parts)


_sizes = st.integers(1, 2**20)
batches = st.builds(
    _make_batch,
    st.integers(0, 2**62),
    st.lists(st.tuples(_sizes, _sizes), min_size=1, max_size=MAX_GAPS + 1),
)


def tuples_of(strategy: st.SearchStrategy[Any], max_size: int = 4) -> st.SearchStrategy[Any]:
    return st.lists(strategy, max_size=max_size).map(tuple)


def from_hints(message_type: type[Any], described: Any) -> st.SearchStrategy[Any]:
    """A message whose every field is what its type and its .proto allow, whatever it means."""
    hints = get_type_hints(message_type)
    return st.builds(
        message_type,
        **{name: _of(hints[name], field) for name, field in described.fields_by_name.items()},
    )


def _of(hint: Any, field: FieldDescriptor) -> st.SearchStrategy[Any]:
    if hint in _OF_TYPE:
        return _OF_TYPE[hint]
    if get_origin(hint) in (tuple, Collection):
        return tuples_of(_of(get_args(hint)[0], field), 2 if field.message_type else 4)
    if get_origin(hint) in (Union, UnionType):
        inner = [_of(item, field) for item in get_args(hint) if item is not type(None)]
        return st.none() | st.one_of(inner)
    if isinstance(hint, NewType):
        return _of(hint.__supertype__, field)
    if hint is int:
        return large if field.cpp_type == field.CPPTYPE_UINT64 else small
    if issubclass(hint, IntEnum):
        return st.sampled_from(hint)
    return from_hints(hint, field.message_type)


_OF_TYPE: dict[Any, st.SearchStrategy[Any]] = {
    **dict.fromkeys((ids.RunId, ids.BlobHash, ids.BlockHash, ids.StateRoot), hashes),
    **dict.fromkeys((ids.ParamRoot, ids.SchemaHash), hashes),
    ids.Signature: signatures,
    ids.SeedSignature: st.binary(min_size=80, max_size=80),
    PeerId: peers,
    BatchInterval: batches,
    ids.Helper: st.builds(ids.Helper, st.integers(1, 99)),
    bool: st.booleans(),
    float: st.floats(allow_nan=False, allow_infinity=False),
    str: texts,
    bytes: st.binary(max_size=100),
}
MESSAGES = {
    message_type: from_hints(message_type, spec.converter._proto_class.DESCRIPTOR)
    for message_type, spec in SPECS.items()
}
messages = st.one_of(list(MESSAGES.values()))
enveloped = st.one_of([MESSAGES[message_type] for message_type in KINDS])
votes = MESSAGES[wire.Vote]
