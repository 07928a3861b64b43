"""A batch's gradient, accumulated over micro-batches.

Master weights are fp32, so gradients are too, whatever the precision of the matmuls.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext

import torch

from psyche_p2p.model.nn.moe import balance_loads
from psyche_p2p.model.nn.precision import Precision, emulate_if_slow
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.packing import find_begins
from psyche_p2p.objectives.objective import LOSS, Batch, Policy, Terms


def accumulate_gradients(
    model: Transformer,
    batch: Batch,
    *,
    micro_batch: int | None = None,
    precision: Precision = Precision.FLOAT32,
    shard: tuple[int, int] = (0, 1),
    pause: Callable[[int], None] = lambda _: None,
    context: Callable[[], AbstractContextManager[object]] = nullcontext,
    find_end: Callable[[int], int] | None = None,
) -> dict[str, float]:
    """Add the batch's gradient to every `parameter.grad`, and return the terms of its objective.

    `shard` is a rank and the number of ranks: only its share of each micro-batch is computed, so
    that the ranks' results add up. `pause` is called after each micro-batch with its size, when no
    activations are held. Each micro-batch runs within a `context`, and `pause` outside it.

    `find_end` gets the number of samples that are done, and returns the number after which to stop.
    The gradient and the terms of such a prefix are its part of the whole batch's.
    """
    whole = batch.weighed()  # before it is split, so that the parts' terms add up to its means
    size = micro_batch or len(batch)
    labels_bt = batch.tokens_bt[:, 1:]
    # Both counts in one transfer, since the host waits for the device at each.
    predicted, begins = torch.stack(((labels_bt >= 0).sum(), find_begins(labels_bt).sum())).tolist()
    predicted = max(1, predicted)
    policy = Policy(model, may_be_packed=begins > 0)
    parts: list[Terms] = []
    done = 0
    while done < (end := min(find_end(done), len(batch)) if find_end else len(batch)):
        rows = range(done, min(done + size, end))
        done = rows.stop
        own = share_of(rows, *shard)
        with context():
            if own:
                part = whole[own.start : own.stop]
                parts.append(backpropagate(part, policy, precision, predicted))
            else:  # a rank without samples still joins the collectives
                backpropagate(whole[:1], policy, precision, predicted, 0.0)
        pause(len(rows))
    if not parts:
        return {LOSS: 0.0}
    # Again one transfer for all.
    read = torch.stack([torch.stack([*part.values()]) for part in parts]).tolist()
    return add_terms(dict(zip(parts[0], values, strict=True)) for values in read)


def backpropagate(
    part: Batch, policy: Policy, precision: Precision, predicted: int, scale: float = 1.0
) -> Terms:
    """Run a micro-batch forward and backward, and return its terms.

    `predicted` is the number of predicted tokens in the whole batch. `scale` multiplies the
    gradient: with 0 a rank takes part in the collectives without adding anything.
    """
    device = part.tokens_bt.device
    with emulate_if_slow(precision.dtype, device):
        with precision.autocast(device, caches=False):  # checkpointing would not free the copies
            terms = part.objective.compute(policy, part)
            balance = balance_loads(policy.model)
            if balance is not None:  # by all of the part's tokens: experts see masked ones too
                terms[LOSS] = terms[LOSS] + balance * (part.tokens_bt[:, 1:].numel() / predicted)
        (scale * terms[LOSS]).backward()  # type: ignore[no-untyped-call]
    return {name: term.detach() for name, term in terms.items()}


def add_terms(parts: Iterable[Mapping[str, torch.Tensor | float]]) -> dict[str, float]:
    """Add up the terms of a batch's parts."""
    sums = defaultdict[str, float](float)
    for terms in parts:
        for name, term in terms.items():
            sums[name] += float(term)
    return dict(sums)


def share_of(samples: range, rank: int, ranks: int) -> range:
    """Return a rank's share of the samples; the first ranks take one extra each."""
    each, rest = divmod(len(samples), ranks)
    start = rank * each + min(rank, rest)
    size = each + 1 if rank < rest else each
    return samples[start : start + size]
