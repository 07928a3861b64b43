"""The last section of a GRPO update: the rollouts that it was trained on, and their rewards.

uint64                    the batch's first sample, which serves as the salt
float32 [samples, group]  the rewards; NaN in a group that was skipped
uint32  [samples, group]  the lengths; 0 if the sample is no usable prompt
uint32  [sum of lengths]  the tokens

A *group* is the rollouts that were sampled for one prompt. `update.py` explains the salt.

Shape suffixes: b sample of the batch, g rollout of its group.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.blobs.layout import BlobView
from psyche_p2p.blobs.manifest import BlobError
from psyche_p2p.blobs.shards import ROLLOUTS
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import RunConfig

_WORD_BYTES = 4
_SALT_BYTES = 8


class Rollouts(NamedTuple):
    """A batch's rollouts in one flat list, ordered by sample, and their rewards."""

    tokens: list[NDArray[np.int64]]
    rewards_bg: NDArray[np.float32]

    def encode(self, batch: BatchInterval) -> bytes:
        """Return the section's bytes."""
        lengths = [len(rollout) for rollout in self.tokens]
        words = np.concatenate([lengths, *self.tokens]).astype("<u4")
        salt = batch.start.to_bytes(_SALT_BYTES, "little")
        return salt + self.rewards_bg.astype("<f4").tobytes() + words.tobytes()


def bound_rollouts_bytes(config: RunConfig, samples: int) -> int:
    """Return the most bytes of a batch's rollouts; 0 if the run's updates have no rollouts."""
    objective = config.objective
    if not objective.traits.has_rollouts:
        return 0
    words_each = 2 + objective.max_completion_length  # 2: the reward and the length
    return _SALT_BYTES + _WORD_BYTES * samples * objective.num_generations * words_each


def decode_rollouts(config: RunConfig, view: BlobView) -> Rollouts:
    """Return an untrusted update's rollouts; raise BlobError unless each has a proper end."""
    objective = config.objective
    batch = view.header.batch
    data = view.sections()[-1]
    assert batch is not None, "every update has one"
    count = batch.size * objective.num_generations
    lengths_begin = _SALT_BYTES + _WORD_BYTES * count
    tokens_begin = lengths_begin + _WORD_BYTES * count
    is_whole = len(data) % _WORD_BYTES == 0 and len(data) >= tokens_begin
    if view.header.sections[-1].name != ROLLOUTS or not is_whole:
        raise BlobError(f"the last section does not hold {count} rollouts")
    rewards = np.frombuffer(data[_SALT_BYTES:lengths_begin], "<f4")
    lengths = np.frombuffer(data[lengths_begin:tokens_begin], "<u4").astype(np.int64)
    tokens = np.frombuffer(data[tokens_begin:], "<u4").astype(np.int64)
    has_right_salt = data[:_SALT_BYTES] == batch.start.to_bytes(_SALT_BYTES, "little")
    if not has_right_salt or lengths.sum() != len(tokens):
        raise BlobError("the rollouts' salt or lengths are wrong")
    if np.isinf(rewards).any() or tokens.max(initial=0) >= config.model.vocab_size:
        raise BlobError("a rollout has an infinite reward, or a token beyond the vocabulary")
    rollouts = np.split(tokens, np.cumsum(lengths)[:-1])
    if not all(_has_proper_end(config, rollout) for rollout in rollouts if len(rollout)):
        raise BlobError("a rollout ends neither at its first stop token nor at the limit")
    return Rollouts(rollouts, rewards.reshape(batch.size, -1))


def _has_proper_end(config: RunConfig, rollout: NDArray[np.int64]) -> bool:
    """Return whether a rollout ends where sampling would: at its first stop token, or the limit."""
    limit = config.objective.max_completion_length
    is_stop = np.isin(rollout, config.objective.stop_tokens)
    if len(rollout) > limit or is_stop[:-1].any():
        return False
    return bool(is_stop[-1]) or len(rollout) == limit
