"""Default hyperparameters of a new run: its optimizer and rate, and all of a fine-tuning run."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.config.load import apply_changes, check_run_config, with_changes
from psyche_p2p.config.schema import MAX_INTEGER
from psyche_p2p.data.load import describe_tokens
from psyche_p2p.data.tokens import DatasetInfo
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.runs.plan import BASE_BATCH, CHECKPOINTS

OBJECTIVE_KEY, OPTIMIZER_KEY, _RATE_KEY = (
    "objective.name",
    "optimizer.name",
    "schedule.learning_rate",
)
LORA_OPTIMIZER = "adamw"
FULL_OPTIMIZER = "adamw"
_LORA_RATE = {"adamw": 1e-3, "muloco": 1e-3}
_PREFERENCE_RATE = 1e-4
_FULL_RATE_TIMES_WIDTH = {"adamw": 0.04, "muloco": 0.016}
"""Learning rate times hidden size in full fine-tuning: AdamW's usual 2e-5 at a width of 2,048."""
_NARROWEST_FULL = 400
"""Narrower pretrained models get the rate of this width: 1e-4 with AdamW."""
_SCRATCH_RATE_TIMES_WIDTH = {"adamw": 0.4, "muloco": 1.3}
_MAX_LENGTH, _MIN_LENGTH, _MIN_CHAT_LENGTH = 1024, 32, 256
_MIN_SAMPLES = 64
"""A small dataset gets a shorter sequence length, so that it has at least this many samples."""
_BYTES_PER_TOKEN = 4
_CHECKPOINT_BYTES = 20e9
"""All of a run's checkpoints are kept if they fit in this: the last may not be the best."""


@dataclass(frozen=True, slots=True)
class RunSpec:
    """The settings of a new run that its creator chooses."""

    name: str
    description: str
    trainers: int
    serve_to_peers: bool
    is_open: bool = False


def choose_chat_length(model: ModelConfig, size_bytes: int) -> int:
    """Choose the sequence length for a chat dataset: longer than most conversations."""
    length = min(_MAX_LENGTH, model.max_seq_len)
    while length > _MIN_CHAT_LENGTH and size_bytes < _BYTES_PER_TOKEN * length * BASE_BATCH:
        length //= 2
    return length


def choose_text_length(model: ModelConfig, dataset: DatasetInfo) -> int:
    """Choose the sequence length for plain text."""
    length = min(_MAX_LENGTH, model.max_seq_len)
    while length > _MIN_LENGTH and dataset.tokens < length * _MIN_SAMPLES:
        length //= 2
    return length


def make_default_config(
    model: ModelConfig,
    dataset: DatasetInfo,
    spec: RunSpec,
    changes: Mapping[str, Any],
    *,
    length: int,
    bos_token_id: int = 0,
) -> RunConfig:
    """Build a fine-tuning run's configuration, but for what `plan.Planner` adds."""
    values = {
        "run": {
            "name": _to_run_name(spec.name),
            "description": spec.description,
            "total_tokens": MAX_INTEGER,
        },
        "members": {"init_min_members": spec.trainers, "open": spec.is_open},
        "model": model.model_dump(),
        "data": describe_tokens(dataset, length, bos_token_id, is_served=spec.serve_to_peers),
        "checkpoint": {"keep": CHECKPOINTS if _fit_checkpoints(model) else 3},
    }
    config = check_run_config(apply_changes(values, changes), "the new run")
    return with_optimizer(config, FULL_OPTIMIZER, changes)


def with_optimizer(
    config: RunConfig, name: str, changes: Mapping[str, Any], *, is_pretrained: bool = True
) -> RunConfig:
    """Select an optimizer with its default learning rate; `changes` override both."""
    config = with_changes(config, {OPTIMIZER_KEY: name, **changes})
    rate = _choose_learning_rate(config, is_pretrained=is_pretrained)
    return with_changes(config, {_RATE_KEY: rate, **changes})


def _choose_learning_rate(config: RunConfig, *, is_pretrained: bool) -> float:
    model, name = config.model, config.optimizer.name
    if model.lora.rank:
        return _LORA_RATE[name] if config.objective.name == "cross_entropy" else _PREFERENCE_RATE
    if is_pretrained:
        rate = _FULL_RATE_TIMES_WIDTH[name] / max(_NARROWEST_FULL, model.hidden_size)
        rate /= 1 if config.objective.name == "cross_entropy" else 10
    else:
        rate = _SCRATCH_RATE_TIMES_WIDTH[name] / model.hidden_size
    return float(f"{rate:.1g}")


def _fit_checkpoints(model: ModelConfig) -> bool:
    parameters = count_parameters(model)
    return CHECKPOINTS * 4 * parameters <= _CHECKPOINT_BYTES


def _to_run_name(name: str) -> str:
    """Convert a directory name to a valid run name."""
    return re.sub(r"[^a-z0-9._-]+|^[^a-z0-9]+", "-", name.lower()).strip("-")[:64] or "run"
