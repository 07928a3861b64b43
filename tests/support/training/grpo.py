"""A tiny GRPO run, and trainers that forge their rollouts."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
from lab.trainer.audited_run import AuditedRun

import psyche_p2p
from psyche_p2p.annotators.sampler import CachedSampler, Decoding, Ids, Prompt
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.config import RunConfig
from tests.support.model.chat_model import turn, write_rows

ROWS = [{"prompt": turn("user", f"Who jumps {n}?"), "answer": n, "level": n % 3} for n in range(60)]
Sample = Callable[[Sequence[Prompt], Decoding], list[Ids]]


def count_vowels(completions: list[Any], **_: Any) -> list[float]:
    """A reward that a random model earns in part."""
    texts = (reply if isinstance(reply, str) else reply[0]["content"] for reply in completions)
    return [sum(map(text.count, "aeiou")) / 16 for text in texts]


def create_grpo_run(
    folder: Path, model: Path, rows: Sequence[Any] = ROWS, **options: Any
) -> tuple[RunConfig, dict[str, Any]]:
    """Create FOLDER/run; return its configuration, and the options that its trainers need."""
    defaults: dict[str, Any] = {
        "lora_rank": 4,
        "reward": count_vowels,
        "num_generations": 4,
        "max_completion_length": 8,
    }
    data = write_rows(folder / "prompts.jsonl", rows)
    run = psyche_p2p.create_run(folder / "run", model=model, data=data, **defaults | options)
    config = run.created.config
    places: dict[str, Any] = {"data_dir": folder / "run" / "tokens"}
    places |= {"base": str(model)} if config.model.lora.rank else {}
    places |= {"reward": folder / "run" / "reward.py"} if config.objective.reward_hash else {}
    return config, places


def _resample(sample: Sample, prompts: Sequence[Prompt], decoding: Decoding) -> list[Ids]:
    return sample(prompts, replace(decoding, noise=replace(decoding.noise, round=10**6)))


def _decode_greedily(sample: Sample, prompts: Sequence[Prompt], decoding: Decoding) -> list[Ids]:
    return sample(prompts, replace(decoding, temperature=1e-6))


def _edit(sample: Sample, prompts: Sequence[Prompt], decoding: Decoding) -> list[Ids]:
    """Change one token of the whole batch."""
    rollouts = sample(prompts, decoding)
    longest = max(rollouts, key=len)
    longest[-2] = np.int64(77 + (longest[-2] == 77))
    return rollouts


FORGERIES = {"resampled": _resample, "greedy": _decode_greedily, "edited": _edit}


@contextmanager
def forging(kind: str) -> Iterator[None]:
    """Let every sampler forge its rollouts; rewards and gradient stay true to them."""
    honest = CachedSampler.sample

    def sample(self: CachedSampler, prompts: Sequence[Prompt], decoding: Decoding) -> list[Ids]:
        return FORGERIES[kind](lambda *given: honest(self, *given), prompts, decoding)

    with patch.object(CachedSampler, "sample", sample):
        yield


def train_again(run: AuditedRun) -> BlobHash:
    """Repeat the first trainer's last round, and return its update."""
    return run.trainers[0].train(run.commands[0]).commitment.blob_hash
