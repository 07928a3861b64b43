"""Replaying the recorded logs with nothing but the package, and deriving their golden vectors.

A log holds only blocks that were accepted, so by itself it cannot show that a check was dropped.
Each block therefore has *probes*: other blocks for the same height, most of which are refused. The
vectors pin which probes are accepted, and the states that those reach.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass, replace
from enum import IntEnum
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any

from psyche_p2p.common.errors import Rejected
from psyche_p2p.consensus.anchors import verify_entries
from psyche_p2p.coordinator import State, apply, decode_command, encode_command, state_root
from psyche_p2p.coordinator.log_format import (
    LogHead,
    begin_log,
    decode_log_entries,
    decode_log_head,
)
from psyche_p2p.coordinator.state.signed import trust
from psyche_p2p.coordinator.transition import run_block
from psyche_p2p.crypto.hashing import hash_bytes, hash_parts
from psyche_p2p.crypto.identity import verify
from psyche_p2p.node.storage.block_log import read_frames
from psyche_p2p.wire import Block

FOLDER = Path(__file__).parent
FILE = FOLDER / "vectors.json"

_NEAR_BLOCKS = 4
"""A command is also tried at so many heights before and after its own."""
_LATE_MS = 3_600_000
"""A delay after which every wait has ended, and every dated statement has expired."""

_verify = cache(verify)  # the probes of a block share most of its signatures
_decode_command = cache(decode_command)


@dataclass(frozen=True, slots=True)
class Replayed:
    """A valid log, with its genesis state and the state after each block."""

    head: LogHead
    blocks: list[Block]
    states: list[State]


def locate_log(name: str) -> Path:
    return FOLDER / f"{name}.bin"


def replay(name: str) -> Replayed:
    """Decode and verify a log as `psyche-peer inspect log --verify` does, or raise its error."""
    frames = read_frames(locate_log(name))
    head = decode_log_head(frames)
    entries = list(decode_log_entries(frames))
    genesis = begin_log(head)
    states = [genesis, *verify_entries(genesis, entries)]
    return Replayed(head, [entry.block for entry in entries], states)


def compute_vectors(name: str) -> dict[str, Any]:
    """Return a log's hash, which ties it to the pin, and the outcome of each block."""
    log = replay(name)
    return {
        "blake3": hash_bytes(locate_log(name).read_bytes()).hex(),
        "roots": list_roots(log),
        "probes": list_probe_results(log),
    }


def list_roots(log: Replayed) -> list[str]:
    """Return the beginning of the state root at each height."""
    return [state_root(state).hex()[:16] for state in log.states]


def list_probe_results(log: Replayed) -> list[str]:
    """Return a line for each block: its commands, its number of accepted probes, and their hash."""
    lines = []
    for index, block in enumerate(log.blocks):
        state = log.states[index]
        accepted = [*_try_commands(state, _list_probes(log, index)), *_try_headers(state, block)]
        digest = hash_parts("probes", *sorted(accepted)).hex()[:16]
        kinds = sorted({type(_decode_command(data)).__name__ for data in block.commands})
        lines.append(f"{block.height} {' '.join(kinds)}: {len(accepted)} {digest}")
    return lines


def _list_probes(log: Replayed, index: int) -> Iterator[Block]:
    """Yield a block with commands that are altered, or come too early, too late, or again."""
    block = log.blocks[index]
    yield from _alter_commands(block)
    if index:  # such as the last order with a new nonce
        yield from _alter_commands(replace(block, commands=log.blocks[index - 1].commands))
    yield replace(block, time_ms=log.states[index].time_ms)
    for near in log.blocks[max(0, index - _NEAR_BLOCKS) : index + _NEAR_BLOCKS + 1]:
        yield replace(block, commands=(*block.commands, *near.commands))
        for data in near.commands:
            yield replace(block, commands=(data,))
            yield replace(block, commands=(data,), time_ms=block.time_ms + _LATE_MS)


def _try_commands(state: State, probes: Iterable[Block]) -> Iterator[bytes]:
    """Yield each probe whose commands are accepted, with the state root that they reach.

    A Byzantine peer can sign whatever it likes, so each is first tried as if it were well signed.
    """
    for probe in probes:
        commands = [_decode_command(data) for data in probe.commands]
        with suppress(Rejected):
            after = run_block(state, probe, commands, trust)
            yield hash_parts("if signed", *probe.commands, state_root(after))
            run_block(state, probe, commands, _verify)
            yield hash_parts("signed", *probe.commands)


def _try_headers(state: State, block: Block) -> Iterator[bytes]:
    """Yield the hash of each block with an altered header that is accepted."""
    for probe in _alter(block):
        if probe.commands == block.commands:
            with suppress(Rejected):
                yield apply(state, probe, _verify).block_hash


def _alter_commands(block: Block) -> Iterator[Block]:
    """Yield the block with each small change to one of its commands that can be encoded."""
    for place, data in enumerate(block.commands):
        for altered in _alter(_decode_command(data)):
            commands = list(block.commands)
            with suppress(ValueError):
                commands[place] = encode_command(altered)
                yield replace(block, commands=tuple(commands))


def _alter(value: Any) -> Iterator[Any]:
    """Yield a value with each small change to one of its parts. Of a list, that is the first."""
    match value:
        case bool():
            yield not value
        case IntEnum():
            yield from (other for other in type(value) if other is not value)
        case int():
            yield value + 1
            if value:
                yield value - 1
        case bytes() if value:
            yield bytes([value[0] ^ 1]) + value[1:]
        case (first, *others):
            yield tuple(others)
            yield (first, first, *others)
            yield from ((altered, *others) for altered in _alter(first))
        case _ if is_dataclass(value) and not isinstance(value, type):
            parts = {field.name: getattr(value, field.name) for field in fields(value)}
            for name, part in parts.items():
                # In a proof of equivocation, one statement can also take the other's place.
                twins = (other for other in parts.values() if _are_twins(part, other))
                for altered in chain(_alter(part), twins):
                    with suppress(ValueError):  # such as an empty batch
                        yield replace(value, **{name: altered})


def _are_twins(part: Any, other: Any) -> bool:
    return is_dataclass(part) and type(part) is type(other) and part != other
