"""The last section of a GRPO update: the rollouts that it was trained on, and their rewards.

uint64                    the batch's first sample, which serves as the salt
float32 [samples, group]  the rewards; NaN in a group that was skipped
uint32  [samples, group]  the lengths; 0 if the sample is no usable prompt
uint32  [sum of lengths]  the tokens
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.blobs.layout import BlobView
from psyche_p2p.blobs.manifest import BlobError
from psyche_p2p.blobs.shards import ROLLOUTS
from psyche_p2p.config import RunConfig
from psyche_p2p.ids import BatchInterval


class Rollouts(NamedTuple):
    """The rollouts of each sample in turn, and their rewards by sample."""

    tokens: list[NDArray[np.int64]]
    rewards_bg: NDArray[np.float32]

    def encode(self, batch: BatchInterval) -> bytes:
        words = np.concatenate([[*map(len, self.tokens)], *self.tokens]).astype("<u4")
        salt = batch.start.to_bytes(8, "little")
        return salt + self.rewards_bg.astype("<f4").tobytes() + words.tobytes()


def bound_rollouts_bytes(config: RunConfig, samples: int) -> int:
    """Return the size limit of a batch's rollouts; 0 if the run's updates have none."""
    objective = config.objective
    words = 2 + samples * objective.num_generations * (2 + objective.max_completion_length)
    return 4 * words * (objective.name == "grpo")


def decode_rollouts(config: RunConfig, view: BlobView) -> Rollouts:
    """Return an untrusted update's rollouts; raise BlobError unless each has a proper end."""
    objective, batch, data = config.objective, view.header.batch, view.sections()[-1]
    assert batch is not None, "every update has one"
    count = batch.size * objective.num_generations
    is_whole = len(data) % 4 == 0 and len(data) >= 8 + 8 * count
    if view.header.sections[-1].name != ROLLOUTS or not is_whole:
        raise BlobError(f"the last section does not hold {count} rollouts")
    rewards, words = np.frombuffer(data, "<f4", count, 8), np.frombuffer(data, "<u4")
    lengths, tokens = np.split(words[2 + count :].astype(np.int64), [count])
    if data[:8] != batch.start.to_bytes(8, "little") or lengths.sum() != len(tokens):
        raise BlobError("the rollouts' salt or lengths are wrong")
    if np.isinf(rewards).any() or tokens.max(initial=0) >= config.model.vocab_size:
        raise BlobError("a rollout has an infinite reward, or a token beyond the vocabulary")
    rollouts, longest = np.split(tokens, np.cumsum(lengths)[:-1]), objective.max_completion_length
    for rollout in filter(len, rollouts):
        first_stop = np.append(np.isin(rollout, objective.stop_tokens), True).argmax()
        has_stopped = first_stop == len(rollout) - 1 < longest
        if not has_stopped and not first_stop == len(rollout) == longest:
            raise BlobError("a rollout ends neither at its first stop token nor at the limit")
    return Rollouts(rollouts, rewards.reshape(batch.size, -1))
