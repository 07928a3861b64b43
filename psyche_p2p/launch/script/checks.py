"""The measurements by which a host notices that a worker computes something else by accident.

They are no defence against a worker that lies.
"""

from __future__ import annotations

import hashlib
import math
import random
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from psyche_p2p.launch.script.exchange.buckets import BUCKET_BLOCKS, Layout
from psyche_p2p.launch.script.exchange.messages import Fingerprint, Part
from psyche_p2p.launch.script.exchange.quantize import BLOCK
from psyche_p2p.launch.script.mirror import Mirror, compute_checksums
from psyche_p2p.launch.script.passes import Passes
from psyche_p2p.launch.script.rows import map_tensors

_DROPOUT = re.compile(r"dropout|pdrop|layerdrop|drop_(path|prob|rate)|neftune_noise|jitter_noise")
_LOOP_SETTINGS = ("trainer.args.", "trainer.state.", "trainer.optimizer", "trainer.lr_scheduler.")
_NORM_TOLERANCE = 0.01
"""bf16 rounds a value by up to 0.4%."""
_ROUNDING_DISTANCE = 0.005
"""Relative to the norm. Two independent roundings to bf16 are about 0.0025 apart."""
_FINGERPRINT_SUMS = 31
_CHUNK_VALUES = 1 << 20
_SKETCH_WIDTH = 241
"""Not a block's size, or all small tensors would fall into the same few sums."""


def take_fingerprint(tensor: Tensor) -> Fingerprint:
    """Describe a frozen tensor. Another precision keeps all signs, and fine-tuning flips some."""
    chunks = tensor.detach().reshape(-1).split(_CHUNK_VALUES)  # type: ignore[no-untyped-call]
    norm = 0.0
    sums = []
    if tensor.is_floating_point():
        norms = []
        folded = []
        for chunk in chunks:
            # An attention mask's "minus infinity" depends on the precision.
            values = chunk.float().nan_to_num().clamp_(-1e4, 1e4)
            norms.append(values.norm())
            whole = len(values) - len(values) % _FINGERPRINT_SUMS
            folded.append(values[:whole].view(-1, _FINGERPRINT_SUMS).sum(0))
            folded[-1][: len(values) - whole] += values[whole:]
        sums = torch.stack(folded).sum(0).tolist()
        norm = float(torch.stack(norms).norm())
        chunks = (chunk.float().signbit() for chunk in chunks)
    signs = 0 if tensor.is_complex() else sum(compute_checksums(chunks))
    return Fingerprint(list(tensor.shape), signs, norm, sums)


def are_alike(ours: Fingerprint, theirs: Fingerprint) -> bool:
    has_same_norm = math.isclose(ours.norm, theirs.norm, rel_tol=_NORM_TOLERANCE, abs_tol=1e-6)
    return has_same_norm and (ours.shape, ours.signs) == (theirs.shape, theirs.signs)


def differ_by_rounding(ours: Fingerprint, theirs: Fingerprint) -> bool:
    """Return True if two tensors could be one computation's results on unlike machines.

    Such results, like the residual of PiSSA's SVD, disagree in the signs of values near zero.
    Shape and norm would not do, because a fine-tuned model shares both with its base.
    """
    if not ours.sums or (ours.shape, len(ours.sums)) != (theirs.shape, len(theirs.sums)):
        return False
    return math.dist(ours.sums, theirs.sums) <= _ROUNDING_DISTANCE * ours.norm


def list_constants(mirror: Mirror) -> dict[str, float]:
    """Return the real numbers that a loss might depend on, by path."""
    values = mirror.list_values(float).items()
    return {k: v for k, v in values if math.isfinite(v) and not k.startswith(_LOOP_SETTINGS)}


def list_dropout(mirror: Mirror) -> dict[str, float]:
    """Return the rates of dropout and similar noise that are not zero, by path."""
    rates = {}
    for path, rate in (mirror.list_values(float) | mirror.list_values(int)).items():
        owner, _, key = path.rpartition(".")
        is_module = key == "p" and "Drop" in type(mirror.get_value(owner)).__name__
        is_rate = 0 < rate < 1 or (rate > 0 and key.startswith("neftune"))
        if is_rate and (is_module or _DROPOUT.search(key)):
            rates[path] = rate
    return rates


@dataclass(frozen=True, slots=True)
class Measurement:
    """The outcome of passes that were made only for a comparison."""

    sketch: Tensor
    written: list[str]
    """The variables that the passes wrote."""
    is_random: bool
    """True if they drew random numbers even without dropout."""

    @property
    def is_conclusive(self) -> bool:
        return 0 < float(self.sketch.norm()) < math.inf

    def compute_distance(self, other: Tensor) -> float:
        """Return the distance of another gradient, relative to this one's norm."""
        distance = float((other - self.sketch).norm() / self.sketch.norm())
        return math.inf if math.isnan(distance) else distance


def measure_gradient(
    passes: Passes, layout: Layout, parts: Sequence[Part], seed: int = 0
) -> Measurement:
    """Sketch a gradient without dropout, and leave no trace of it in the training."""
    with ExitStack() as stack:
        stack.callback(layout.swap_gradients, layout.swap_gradients({}))
        written = stack.enter_context(passes.mirror.undone(layout.tensors))
        stack.enter_context(_without_dropout(passes.mirror))
        generators = list(_list_generators(passes))
        for get_state, set_state in generators:
            stack.callback(set_state, get_state())
        passes.seed(seed)
        for generator in passes.mirror.list_values(torch.Generator).values():
            generator.manual_seed(seed)
        seeded = [_show_state(get_state()) for get_state, _ in generators]
        sketches = []
        for part in parts:  # a pass may edit its inputs
            passes.compute(Part(map_tensors(torch.clone, part.inputs), part.weight))
            # Sketches add up, and a GPU may lack the memory for a pass beside a whole gradient.
            sketches.append(_sketch_gradient(layout))
            layout.swap_gradients({})
        is_random = seeded != [_show_state(get_state()) for get_state, _ in generators]
        sketch = torch.stack(sketches).sum(0) / passes.get_loss_scale()
    return Measurement(sketch, written, is_random)


@contextmanager
def _without_dropout(mirror: Mirror) -> Iterator[None]:
    """Masks differ between devices. `eval()` would also change batch norm and checkpointing."""
    with ExitStack() as stack:
        for path, rate in list_dropout(mirror).items():
            mirror.assign(path, 0.0)
            stack.callback(mirror.assign, path, rate)
        yield


def _list_generators(passes: Passes) -> Iterator[tuple[Callable[[], Any], Callable[[Any], Any]]]:
    """Yield the functions that get and set the state of each generator that a pass may use."""
    yield random.getstate, random.setstate
    if (numpy := sys.modules.get("numpy.random")) is not None:
        yield numpy.get_state, numpy.set_state
    own = passes.mirror.list_values(torch.Generator).values()
    for generator in (torch.default_generator, *own):
        yield generator.get_state, generator.set_state
    for device in {parameter.device for parameter in passes.model.parameters()}:
        if device.type not in ("cpu", "meta"):
            backend = getattr(torch, device.type)
            yield (
                partial(backend.get_rng_state, device),
                partial(backend.set_rng_state, device=device),
            )


def _show_state(state: Any) -> Any:
    if isinstance(state, tuple):
        return list(map(_show_state, state))
    return state.tolist() if hasattr(state, "tolist") else state


@cache
def _draw_signs() -> Tensor:
    """Return random signs that are the same with every version of torch."""
    noise = bytearray(hashlib.shake_128().digest(BUCKET_BLOCKS * BLOCK))
    return (torch.frombuffer(noise, dtype=torch.int8) | 1).sign().float().view(-1, BLOCK)


def _sketch_gradient(layout: Layout) -> Tensor:
    """Return a count sketch (Charikar et al., 2002), which keeps distances at 0.1% of the size.

    The gradient that travels would not do: at 4 bits, it differs from the exact one by 18%.
    """
    sums = []
    for bucket in layout.buckets:
        for blocks in torch.split(bucket.read_gradient("cpu"), BUCKET_BLOCKS):
            signed = (blocks * _draw_signs()[: len(blocks)]).view(-1)
            padded = torch.nn.functional.pad(signed, (0, -len(signed) % _SKETCH_WIDTH))
            sums.append(padded.view(-1, _SKETCH_WIDTH).sum(0))
    return torch.cat(sums)
