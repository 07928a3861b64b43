"""What decides the rounding of an update, and how much of it a replay can take over.

On equal arithmetic a replay gives the published update value for value. A header states its
producer's arithmetic, which is untrusted: a false one can only keep a replay from being exact.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import torch

from psyche_p2p.wire.messages import Arithmetic

_MAX_OVERSUBSCRIPTION = 2
"""The most threads that a replay takes over, as a multiple of its own."""
_PART_NAMES = {
    "environment": "the device or its libraries",
    "fingerprint": "the kernels",
    "is_bfloat16": "the precision",
    "micro_batch": "the micro-batch size",
    "threads": "the number of threads",
    "graphs": "torch.compile",
}


def adopt(own: Arithmetic, stated: Arithmetic, usual_micro_batch: int, slack: int) -> Arithmetic:
    """Return our arithmetic with the stated settings that we can afford.

    Memory allows no larger micro-batch than `own` has. For the sake of time, neither the
    micro-batch nor the threads fall below 1 / `slack` of the usual.
    """
    adopted = replace(own, is_bfloat16=stated.is_bfloat16, micro_batch=usual_micro_batch)
    if usual_micro_batch / slack <= stated.micro_batch <= own.micro_batch:
        adopted = replace(adopted, micro_batch=stated.micro_batch)
    if own.threads / slack <= stated.threads <= _MAX_OVERSUBSCRIPTION * own.threads:
        adopted = replace(adopted, threads=stated.threads)
    return adopted if stated.graphs == own.graphs else replace(adopted, graphs="")


def list_unlike(used: Arithmetic, stated: Arithmetic | None) -> tuple[str, ...]:
    """Name what can make an honest update differ from its replay; nothing if it must be equal."""
    if stated is None:
        return ("an unstated arithmetic",)
    unlike = [name for at, name in _PART_NAMES.items() if getattr(used, at) != getattr(stated, at)]
    if not stated.is_repeatable:
        unlike.append("the trainer's steps, which may not repeat")
    if not used.is_repeatable:
        unlike.append("this machine's steps, which may not repeat")
    return tuple(unlike)


def describe_arithmetic(arithmetic: Arithmetic) -> str:
    """Say which machine and which settings reproduce an update. The text is untrusted."""
    parts = [arithmetic.environment, "bf16" if arithmetic.is_bfloat16 else "fp32"]
    parts.append(f"micro-batch {arithmetic.micro_batch}")
    if arithmetic.threads:
        parts.append(f"threads {arithmetic.threads}")
    if arithmetic.graphs:
        parts.append(f"compiled for {arithmetic.graphs}")
    return ", ".join(parts)


@contextmanager
def use_threads(count: int) -> Iterator[None]:
    """Have the calling thread compute on so many CPU threads; 0 keeps their number."""
    before = torch.get_num_threads()
    torch.set_num_threads(count or before)
    try:
        yield
    finally:
        torch.set_num_threads(before)


@contextmanager
def use_kernels(*, is_deterministic: bool, compiles: bool) -> Iterator[None]:
    """Use PyTorch's deterministic kernels or its usual ones. The former raise if one is missing."""
    # The public function also configures the compiler, whose import takes seconds.
    switch = torch.use_deterministic_algorithms
    if not compiles:
        switch = torch._C._set_deterministic_algorithms
    before = torch.are_deterministic_algorithms_enabled()
    # No result depends on uninitialized memory, so filling it would only cost time.
    torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
    switch(is_deterministic)
    try:
        yield
    finally:
        switch(before)
