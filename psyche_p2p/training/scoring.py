"""Scoring rollouts with a run's rewards.

Shape suffixes: g rollout of a group, k reward function.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from psyche_p2p.annotators.rewards import BUILT_IN, OWN, Completion, OwnReward, RewardFailed
from psyche_p2p.annotators.sampler import Ids
from psyche_p2p.common.errors import ConfigError, ModelError
from psyche_p2p.config import RunConfig
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.data.prepare.prompts import PromptRow
from psyche_p2p.data.prepare.tokenizer_sandbox import SafeTokenizer
from psyche_p2p.model.spec.tokenizer_files import (
    TOKENIZER_FILE,
    TokenizerFiles,
    describe_tokenizer_files,
)


@dataclass(frozen=True, slots=True)
class RolloutGroup:
    """A prompt's rollouts with their rewards."""

    row: PromptRow | None
    """None if the sample is no usable prompt. Its rollouts are then empty, as are an anchor's."""
    rollouts: Sequence[Ids]
    rewards_g: npt.NDArray[np.float32]
    """Each rollout's weighted sum of the run's rewards; all NaN if the group is skipped."""
    accuracy: float = 0.0
    """The mean of the first reward, with each value clipped to [0, 1]."""
    texts: Sequence[str] = field(default_factory=list)
    failure: str | None = None
    """Why the group is skipped; None if it is not."""


class Scorer:
    """A run's rewards on this machine."""

    def __init__(self, config: RunConfig, source: bytes = b"") -> None:
        """`source` is the operator's reward file, which must be the one that the run pins."""
        pinned = config.objective.reward_hash
        if pinned != (hash_bytes(source).hex() if source else ""):
            needs = f"the file with BLAKE3 hash {pinned[:16]}..." if pinned else "no file"
            cause = f"this run's reward is {needs}"
            if source:
                cause += ", but --reward names a different file"
            remedy = (
                "get the file from the run's owner, review it, and pass it as --reward: it runs "
                "with your user's permissions"
            )
            raise ConfigError(cause, remedy if pinned else "leave out --reward")
        self._config = config
        self._own = OwnReward(source)
        self._tokenizer: SafeTokenizer | None = None

    def load_tokenizer(self, files: TokenizerFiles) -> None:
        """Load the run's tokenizer, if it has one; raise ModelError unless it is the pinned file.

        Another tokenizer would decode other texts, and so make honest rewards look false.
        """
        pins = [line for line in self._config.model.pretrained.files if TOKENIZER_FILE in line]
        if pins and self._tokenizer is None:
            source = files.get(TOKENIZER_FILE, b"")
            if describe_tokenizer_files({TOKENIZER_FILE: source})[0] not in pins:
                cause = f"the model's {TOKENIZER_FILE} here is missing, or is not the run's"
                raise ModelError(cause, "copy it from the run's founder")
            self._tokenizer = SafeTokenizer(source)

    def score(self, row: PromptRow | None, rollouts: Sequence[Ids]) -> RolloutGroup:
        """Return a group's rewards. Only an operator's own function can fail."""
        objective = self._config.objective
        ids = [rollout.tolist() for rollout in rollouts]
        skipped_g = np.full(len(rollouts), np.nan, np.float32)
        if row is None:
            return RolloutGroup(
                row, rollouts, skipped_g, failure="a sample is not a single prompt, or is too long"
            )
        texts = self.decode(ids)
        is_anchor = row.reply is not None
        if is_anchor or not objective.rewards:
            return RolloutGroup(row, rollouts, np.zeros_like(skipped_g), texts=texts)
        completions = [
            Completion(text, len(tokens) / objective.max_completion_length, row.answer)
            for text, tokens in zip(texts, ids, strict=True)
        ]

        def compute(name: str) -> list[float]:
            if name == OWN:
                return self._own.score(row.columns, texts, ids)
            return [BUILT_IN[name](completion) for completion in completions]

        try:
            rewards_kg = np.array([compute(name) for name in objective.rewards], np.float64)
        except RewardFailed as error:
            return RolloutGroup(row, rollouts, skipped_g, failure=f"the reward fails: {error}")
        weights_k = np.array(objective.reward_weights or [1.0] * len(rewards_kg))
        rewards_g = (weights_k[:, None] * rewards_kg).sum(axis=0).astype(np.float32)
        accuracy = float(rewards_kg[0].clip(0, 1).mean())
        return RolloutGroup(row, rollouts, rewards_g, accuracy, texts)

    def decode(self, ids: Sequence[Sequence[int]]) -> list[str]:
        """Return the texts of some sequences; without a tokenizer, tokens are bytes."""
        if self._tokenizer is not None:
            return self._tokenizer.decode(ids)
        return [bytes(t for t in tokens if 0 < t < 256).decode(errors="replace") for tokens in ids]


def open_scorer(config: RunConfig, source: bytes) -> Scorer | None:
    """Return the scorer of a run with rollouts; raise ConfigError unless `source` is its reward."""
    return Scorer(config, source) if config.objective.traits.has_rollouts else None
