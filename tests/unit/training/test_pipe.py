"""The typed pipe: messages round-trip, and anything else is refused."""

import io
from dataclasses import is_dataclass
from functools import cache
from pathlib import Path
from typing import Any, get_args, get_type_hints

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.common.ids import BatchInterval, Helper
from psyche_p2p.training.ipc import messages
from psyche_p2p.training.ipc.pipe import MessagePipe, PipeError, decode_message, encode_message

TYPES = get_args(messages.TrainerCommand) + get_args(messages.TrainerEvent)
FLOATS = st.floats(allow_nan=False, allow_infinity=False)


@cache
def any_value_of(hint: Any) -> st.SearchStrategy[Any]:
    """Return a strategy for a message or a field, in which every float is finite."""
    arguments = get_args(hint)
    if hint is float:
        return FLOATS
    if hint is Path:
        return st.text().map(Path)
    if hint is BatchInterval:
        return st.builds(BatchInterval, st.integers(0, 9), st.integers(min_value=10))
    if hint is Helper:
        return st.builds(Helper, st.integers(1, 99))
    if type(None) in arguments:
        return st.one_of(*map(any_value_of, arguments))
    if Ellipsis in arguments:
        most = 2 if is_dataclass(arguments[0]) else None  # or nesting overruns Hypothesis' buffer
        return st.lists(any_value_of(arguments[0]), max_size=most).map(tuple)
    if isinstance(hint, type) and is_dataclass(hint):
        fields = get_type_hints(hint).items()
        return st.builds(hint, **{name: any_value_of(field) for name, field in fields})
    return st.from_type(hint)


@pytest.mark.slow
@pytest.mark.parametrize("kind", TYPES)
@given(data=st.data())
def test_messages_round_trip(kind: Any, data: st.DataObject) -> None:
    message = data.draw(any_value_of(kind))
    assert decode_message(encode_message(message)) == message


@given(st.binary(max_size=200))
def test_arbitrary_bytes_are_refused(line: bytes) -> None:
    with pytest.raises(PipeError, match="not a message"):
        decode_message(line)


@pytest.mark.parametrize(
    "line",
    [
        b'{"type": "Save"}',
        b'{"type": "Save", "folder": 3}',
        b'{"type": "Save", "folder": "x", "more": 1}',
        b'{"type": "Load", "blob": "not hex"}',
        b'{"type": "Nonsense"}',
        b'{"type": ["Save"]}',
        b"[]",
    ],
)
def test_wrong_fields_are_refused(line: bytes) -> None:
    with pytest.raises(PipeError):
        decode_message(line)


def test_closed_pipe_yields_none() -> None:
    pipe = MessagePipe(io.BytesIO(encode_message(messages.Save("x"))), io.BytesIO())
    assert pipe.receive() == messages.Save("x")
    assert pipe.receive() is None


def test_non_finite_number_is_not_sent() -> None:
    with pytest.raises(PipeError, match="holds a non-finite number"):
        encode_message(messages.RoundApplied(0, (), float("nan")))


def test_only_messages_are_sent() -> None:
    with pytest.raises(PipeError, match="str is not a message"):
        encode_message("hello")


def test_sending_after_shutdown_is_a_broken_pipe() -> None:
    """A step that outlasts the peer must end the process quietly, without a traceback."""
    outgoing = io.BytesIO()
    outgoing.close()
    with pytest.raises(BrokenPipeError):
        MessagePipe(io.BytesIO(), outgoing).send(messages.Progressed(0, 1, 2))
