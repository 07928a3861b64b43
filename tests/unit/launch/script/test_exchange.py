"""Frames, quantization and buckets, and what both ends do with damaged or hostile frames."""

from __future__ import annotations

import json
import math
import random
import socket
import struct
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from psyche_p2p.common.errors import PsycheError, WireError
from psyche_p2p.launch.script.exchange.buckets import Layout
from psyche_p2p.launch.script.exchange.frames import MAX_BODY_BYTES, Channel, Unsendable, encode
from psyche_p2p.launch.script.exchange.messages import (
    Answer,
    Finish,
    Outcome,
    Part,
    Probe,
    Slice,
    State,
    Task,
)
from psyche_p2p.launch.script.exchange.quantize import BLOCK, quantize
from psyche_p2p.launch.script.host.connection import Connection, Reply, Snapshot
from psyche_p2p.launch.script.loop import LossPasses
from psyche_p2p.launch.script.mirror import name_path
from psyche_p2p.launch.script.worker import Worker

_TASK = Task(1, 1.0, 8, [Part({"arguments": (torch.ones(2, 3),), "named": {}})])
_ANSWER = Answer([Outcome(1.0, 0.5, {"entropy": [1.0]})], [], [], None, None, 0.1, 0.0)
_ODD_VALUES: tuple[object, ...] = (
    None,
    True,
    -1,
    0,
    7,
    2**62,
    10**400,
    math.nan,
    "x",
    [],
    [[]],
    {},
    {"tensor": ["torch.int8", 0]},
)


@contextmanager
def receiving(data: bytes) -> Iterator[Channel]:
    ours, theirs = socket.socketpair()
    with theirs, closing(Channel(ours)) as channel:
        theirs.sendall(data)
        theirs.shutdown(socket.SHUT_WR)
        yield channel


def test_nested_inputs_arrive_unchanged() -> None:
    ids = torch.arange(6).view(2, 3).T
    inputs = {"ids": ids, "labels": ids, "more": [(1, "a", None), {"tensor": "0"}]}
    with receiving(encode(Part(inputs))) as channel:
        received = channel.receive(Part).inputs
    assert torch.equal(received["labels"], ids)
    assert received["more"] == inputs["more"]


@pytest.mark.parametrize("value", [np.ones(1), print, {1: 2}, torch.ones(1, requires_grad=True)])
def test_other_objects_are_not_sent(value: object) -> None:
    with pytest.raises(Unsendable):
        encode(Part(value))


def test_oversized_frame_is_refused_before_it_is_read() -> None:
    sizes = struct.pack(">II", 2, MAX_BODY_BYTES + 1)
    with receiving(sizes) as channel, pytest.raises(WireError, match="too_large"):
        channel.receive(Part)


@pytest.mark.parametrize(("bits", "error"), [(4, 0.14), (8, 0.008), (32, 0.0)])
def test_quantization_is_close_and_keeps_zeros(bits: int, error: float) -> None:
    values = torch.randn(33, BLOCK, generator=torch.Generator().manual_seed(0))
    values[0] = 0
    values[1, :9] = 0
    quantized = quantize(values.clone(), bits)
    assert quantized.codes.nbytes == values.numel() * bits // 8
    assert (quantized.expand() - values).norm() <= error * values.norm()
    assert not quantized.expand()[values == 0].any()


def test_buckets_carry_any_shape_stride_and_precision() -> None:
    def make() -> Layout:
        image = torch.randn(4, 3, 5, 5).to(memory_format=torch.channels_last)
        tensors = (torch.randn(()), torch.randn(0), image, torch.randn(700, 900).bfloat16().T)
        return Layout({str(index): nn.Parameter(each) for index, each in enumerate(tensors)})

    source = make()
    target = make()
    assert len(source.buckets) == 3
    for theirs, ours in zip(source.buckets, target.buckets, strict=True):
        ours.write_weights(theirs.read_weights())
        ours.add_gradient(theirs.read_weights(), 2.0, unused={"0"})
        assert torch.equal(ours.read_gradient()[1:], 2 * theirs.read_weights()[1:])
    assert all(map(torch.equal, source.tensors.values(), target.tensors.values()))
    assert target.tensors["0"].grad is None


def _mutate_json(value: Any, dice: random.Random) -> Any:
    if not isinstance(value, list | dict) or not value or dice.random() < 0.1:
        return dice.choice(_ODD_VALUES)
    key = dice.choice(list(value) if isinstance(value, dict) else range(len(value)))
    if dice.random() < 0.1:
        del value[key]
    else:
        value[key] = _mutate_json(value[key], dice)
    return value


def _mutate(messages: list[object], dice: random.Random) -> bytes:
    """Damage one frame: a byte, a field or a tensor; or put another frame in its place."""
    frames = list(map(encode, messages))
    index = dice.randrange(len(frames))
    end = 8 + int.from_bytes(frames[index][:4], "big")
    head = frames[index][8:end]
    body = frames[index][end:]
    kind = dice.choice(["byte", "field", "field", "tensor", "order"])
    if kind == "field":
        name, content = json.loads(head)
        head = json.dumps([name, _mutate_json(content, dice)]).encode()
    elif kind == "tensor":
        body = dice.choice((body[:-16], body + body, b"\xff" * len(body), body))
        head = head.replace(b"float32", dice.choice((b"float32", b"int32", b"bfloat16")))
    frame = bytearray(struct.pack(">II", len(head), len(body)) + head + body)
    if kind == "byte":
        frame[dice.randrange(len(frame))] = dice.randrange(256)
    frames[index] = dice.choice(frames) if kind == "order" else bytes(frame)
    return b"".join(frames)


def _exchange(data: bytes) -> Any:
    layout = Layout({"weight": torch.ones(300)})
    snapshot = Snapshot(1, {}, {}, layout, [layout.buckets[0].read_weights()])
    with receiving(encode(Probe()) + data) as channel:
        return Connection("worker", channel).exchange(snapshot, _TASK, encode(_TASK))


def test_host_accepts_only_finite_gradients_of_the_right_shape() -> None:
    dice = random.Random(0)
    outcomes = Counter[str]()
    for _ in range(600):
        try:
            reply = _exchange(_mutate([quantize(torch.ones(2, BLOCK), 8), _ANSWER], dice))
        except (WireError, ConnectionError):
            outcomes["refused"] += 1
            continue
        outcomes["accepted"] += 1
        assert isinstance(reply, Reply)
        assert [blocks.expand().shape for blocks in reply.gradient] == [(2, BLOCK)]
        assert reply.gradient[0].expand().isfinite().all()
        assert [type(outcome.loss) for outcome in reply.answer.outcomes] == [float]
        assert math.isfinite(reply.transfer_s)
    assert min(outcomes["refused"], outcomes["accepted"]) > 50


@pytest.mark.parametrize(
    ("blocks", "answer"),
    [
        (3, _ANSWER),
        (2, replace(_ANSWER, unused=["other"])),
        (2, replace(_ANSWER, outcomes=[])),
        (2, replace(_ANSWER, rollouts=torch.ones(1))),
    ],
)
def test_host_refuses_a_well_formed_answer_to_another_task(blocks: int, answer: Answer) -> None:
    with pytest.raises(WireError):
        _exchange(encode(quantize(torch.ones(blocks, BLOCK), 8)) + encode(answer))


def test_worker_refuses_damaged_frames_with_an_error_of_ours() -> None:
    messages: list[object] = [
        State({name_path("model.training"): True}, [], {name_path("model.weight"): [2, 3]}),
        Slice(name_path("model.bias"), [2], torch.ones(2), is_on_device=True),
        quantize(torch.ones(1, BLOCK), 4),
        _TASK,
        Finish(1, 0.5, {}, [], []),
    ]
    dice = random.Random(0)
    outcomes = Counter[str]()
    for _ in range(600):
        model = nn.Linear(3, 2)
        passes = LossPasses(model, lambda x, model=model: model(x).mean())
        passes.mirror.start()
        with receiving(_mutate(messages, dice)) as channel:
            try:
                Worker(passes, channel).serve()
                outcomes["accepted"] += 1
            except (PsycheError, ConnectionError):
                outcomes["refused"] += 1
        assert [(each.shape, each.dtype) for each in model.parameters()] == [
            ((2, 3), torch.float32),
            ((2,), torch.float32),
        ]
    assert min(outcomes["refused"], outcomes["accepted"]) > 50
