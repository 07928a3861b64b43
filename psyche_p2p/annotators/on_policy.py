"""A teacher's scores of a student's rollouts, and the check of another trainer's.

The scores of a batch have one row for each sampled token, in the order of the rollouts. A row holds
the teacher's `objective.teacher_top_k` most likely tokens, or with 0 the sampled token alone.

Shape suffixes: n token, k scored token.
"""

from collections.abc import Callable, Sequence

import numpy as np

from psyche_p2p.annotators.teachers import Floats, Ids, Reply, Teacher
from psyche_p2p.codec import TopLogits

_MEAN_ERROR = 0.3
"""The limit on the mean of the tokens' errors, in nats. With SmolLM2-135M on a CPU, bf16 gave 0.13,
fp8 weights 0.47, and the next larger model 2.3.
"""
_RARE_ERROR = 2.5
"""The limit on the errors of all but one token in a thousand, since a mean would miss a few large
lies. The largest error of bf16 in 661 tokens was 0.9, and it grows with their number.
"""
_LEAST_TAIL_MASS = 0.01
"""What is added to a tail's mass before it is compared. A smaller mass is mostly rounding."""


def score_rollouts(
    teacher: Teacher,
    replies: Sequence[Reply],
    top_k: int,
    at_once: int | None = None,
    pause: Callable[[], None] = lambda: None,
) -> TopLogits:
    """Ask the teacher for the scores of rollouts, with a pause after each `at_once` of them."""
    width = max(1, top_k)
    ids = [np.empty((0, width), np.int64)]
    logprobs = [np.empty((0, width), np.float32)]
    step = at_once or max(1, len(replies))
    for begin in range(0, len(replies), step):
        part = replies[begin : begin + step]
        for reply, scored in zip(part, teacher.score(part, top_k), strict=True):
            ids.append(scored.top_ids_tk if top_k else reply.tokens[reply.start :, None])
            logprobs.append(scored.top_logprobs_tk if top_k else scored.logprobs_t[:, None])
        pause()
    return _sort_by_id(np.concatenate(ids), np.concatenate(logprobs))


def _sort_by_id(ids_nk: Ids, logprobs_nk: Floats) -> TopLogits:
    order_nk = ids_nk.argsort(axis=1)
    return TopLogits(
        indices=np.take_along_axis(ids_nk, order_nk, axis=1),
        logits=np.take_along_axis(logprobs_nk, order_nk, axis=1),
        logsumexp=np.zeros(len(ids_nk), np.float32),
    )


def measure_score_error(theirs: TopLogits, ours: TopLogits) -> float:
    """Return how far published scores are from our teacher's, as a multiple of the limit.

    A token's error is the largest among its logprobs and its tail's. Errors are taken in nats, and
    not in probability, because the reverse KL follows the logprob even of an unlikely token.
    """
    if not len(ours.indices):
        return 0.0
    tail_errors_n = np.abs(_compute_tail_logprobs(theirs) - _compute_tail_logprobs(ours))
    errors_n = np.max([_find_excess(theirs, ours), _find_excess(ours, theirs), tail_errors_n], 0)
    rare_error = np.quantile(errors_n, 0.999, method="higher")
    return float(max(errors_n.mean() / _MEAN_ERROR, rare_error / _RARE_ERROR))


def _find_excess(one: TopLogits, other: TopLogits) -> Floats:
    """Return for each token the most by which a logprob of `one` exceeds that of `other`.

    An id that `other` does not list is at most as likely as the least likely one that it lists.
    """
    others_nk = other.logprobs
    least_n = others_nk.min(axis=1)
    excesses = []
    for ids_n, logprobs_n in zip(one.indices.T, one.logprobs.T, strict=True):
        is_same_nk = other.indices == ids_n[:, None]
        excesses.append(logprobs_n - np.where(is_same_nk, others_nk, least_n[:, None]).max(axis=1))
    excess_n: Floats = np.max(excesses, axis=0)
    return excess_n


def _compute_tail_logprobs(scores: TopLogits) -> Floats:
    mass_n = (1 - np.exp(scores.logprobs).sum(axis=1)).clip(min=0)
    logprobs_n: Floats = np.log(mass_n + _LEAST_TAIL_MASS)
    return logprobs_n
