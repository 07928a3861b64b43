"""The last section of an update with rollouts: these, their rewards, and a teacher's scores.

uint64                    the batch's first sample, which serves as the salt
float32 [samples, group]  the rewards; NaN in a group that was skipped
uint32  [samples, group]  the lengths; 0 if the sample is an anchor, or no usable prompt
uint32  [sum of lengths]  the tokens

In on-policy distillation the scores of all tokens follow, as `codec/top_logits.py` encodes them:
first the logits, then the logsumexps, and last the indices, whose size varies.

A *group* is the rollouts that were sampled for one prompt. `update.py` explains the salt.

Shape suffixes: b sample of the batch, g rollout of its group.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.blobs.layout import BlobView
from psyche_p2p.blobs.manifest import BlobError
from psyche_p2p.blobs.shards import ROLLOUTS
from psyche_p2p.codec import TopLogits, decode_top_logits, encode_top_logits
from psyche_p2p.common.errors import WireError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import RunConfig

_WORD_BYTES = 4
_SALT_BYTES = 8
_LOGSUMEXP_BYTES = 2
_SCORE_BYTES = 6
"""A bound on the bytes of one score: one for its logit, and at worst four and a bit for its id."""
_FRAME_BYTES = 64
"""A bound on the bytes that zstd adds to few ids."""


class Rollouts(NamedTuple):
    """A batch's rollouts in one flat list, ordered by sample, and their rewards."""

    tokens: list[NDArray[np.int64]]
    rewards_bg: NDArray[np.float32]
    scores: TopLogits | None = None
    """The teacher's scores of all tokens, in on-policy distillation."""

    def encode(self, batch: BatchInterval) -> bytes:
        """Return the section's bytes."""
        lengths = [len(rollout) for rollout in self.tokens]
        words = np.concatenate([lengths, *self.tokens]).astype("<u4")
        salt = batch.start.to_bytes(_SALT_BYTES, "little")
        parts = [salt, self.rewards_bg.astype("<f4").tobytes(), words.tobytes()]
        if self.scores is not None:
            sections = encode_top_logits(self.scores)
            parts += [sections["logits"], sections["logsumexp"], sections["indices"]]
        return b"".join(parts)


def round_scores(config: RunConfig, scores: TopLogits) -> TopLogits:
    """Return scores as an auditor will read them from the update, which is what to train on."""
    tokens, width = scores.indices.shape
    return decode_top_logits(encode_top_logits(scores), tokens, width, config.model.vocab_size)


def bound_rollouts_bytes(config: RunConfig, samples: int) -> int:
    """Return the most bytes of a batch's rollouts; 0 if the run's updates have no rollouts."""
    objective = config.objective
    if not objective.traits.has_rollouts:
        return 0
    words_each = 2 + objective.max_completion_length  # 2: the reward and the length
    most_bytes = _SALT_BYTES + _WORD_BYTES * samples * objective.num_generations * words_each
    if objective.traits.has_teacher:
        token_bytes = _SCORE_BYTES * max(1, objective.teacher_top_k) + _LOGSUMEXP_BYTES
        most_bytes += _FRAME_BYTES + samples * objective.max_completion_length * token_bytes
    return most_bytes


def decode_rollouts(config: RunConfig, view: BlobView) -> Rollouts:
    """Return an untrusted update's rollouts; raise BlobError unless each has a proper end."""
    objective = config.objective
    batch = view.header.batch
    data = view.sections()[-1]
    assert batch is not None, "every update has one"
    count = batch.size * objective.num_generations
    lengths_begin = _SALT_BYTES + _WORD_BYTES * count
    tokens_begin = lengths_begin + _WORD_BYTES * count
    if view.header.sections[-1].name != ROLLOUTS or len(data) < tokens_begin:
        raise BlobError(f"the last section does not hold {count} rollouts")
    rewards = np.frombuffer(data[_SALT_BYTES:lengths_begin], "<f4")
    lengths = np.frombuffer(data[lengths_begin:tokens_begin], "<u4").astype(np.int64)
    tokens_end = tokens_begin + _WORD_BYTES * int(lengths.sum())
    has_scores = objective.traits.has_teacher
    has_right_size = tokens_end < len(data) if has_scores else tokens_end == len(data)
    has_right_salt = data[:_SALT_BYTES] == batch.start.to_bytes(_SALT_BYTES, "little")
    if not has_right_salt or not has_right_size:
        raise BlobError("the rollouts' salt or lengths are wrong")
    tokens = np.frombuffer(data[tokens_begin:tokens_end], "<u4").astype(np.int64)
    if np.isinf(rewards).any() or tokens.max(initial=0) >= config.model.vocab_size:
        raise BlobError("a rollout has an infinite reward, or a token beyond the vocabulary")
    rollouts = np.split(tokens, np.cumsum(lengths)[:-1])
    if not all(_has_proper_end(config, rollout) for rollout in rollouts if len(rollout)):
        raise BlobError("a rollout ends neither at its first stop token nor at the limit")
    scores = _decode_scores(config, data[tokens_end:], tokens) if has_scores else None
    return Rollouts(rollouts, rewards.reshape(batch.size, -1), scores)


def _decode_scores(config: RunConfig, data: memoryview, tokens: NDArray[np.int64]) -> TopLogits:
    top_k = config.objective.teacher_top_k
    width = max(1, top_k)
    logits_end = len(tokens) * width
    sums_end = logits_end + len(tokens) * _LOGSUMEXP_BYTES
    sections = {
        "indices": data[sums_end:],
        "logits": data[:logits_end],
        "logsumexp": data[logits_end:sums_end],
    }
    try:
        scores = decode_top_logits(sections, len(tokens), width, config.model.vocab_size)
    except WireError as error:
        raise BlobError(f"the teacher's scores are malformed: {error}") from error
    if not top_k and not np.array_equal(scores.indices[:, 0], tokens):
        raise BlobError("the teacher's scores are not those of the sampled tokens")
    return scores


def _has_proper_end(config: RunConfig, rollout: NDArray[np.int64]) -> bool:
    """Return whether a rollout ends where sampling would: at its first stop token, or the limit."""
    limit = config.objective.max_completion_length
    is_stop = np.isin(rollout, config.objective.stop_tokens)
    if len(rollout) > limit or is_stop[:-1].any():
        return False
    return bool(is_stop[-1]) or len(rollout) == limit
