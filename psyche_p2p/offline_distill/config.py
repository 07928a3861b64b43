"""The schedule of a long distillation: a warm start, a teacher's scores, the student's own words.

Defaults are those of a first run with GPT-OSS-120B as the teacher. Budgets count tokens that are
learned: reasoning and answers, never prompts.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import AfterValidator, Field
from pydantic_core import PydanticCustomError

from psyche_p2p.config.schema import (
    Count,
    Fraction,
    NonNegativeFloat,
    Positive,
    PositiveFloat,
    Section,
)


class SpanWeights(Section):
    """What the mean loss of each span counts for."""

    reasoning: NonNegativeFloat = 1.0
    answer: NonNegativeFloat = 1.0


class WarmStart(Section):
    """Stage 1: plain cross-entropy, until the format is sure."""

    tokens: Count = 1_000_000_000


class Rescored(Section):
    """Stage 2: tokens count as much as the teacher finds them likely."""

    tokens: Count = 2_000_000_000
    share: Fraction = 0.65
    """Of batches; the others are as in stage 1."""
    softness: PositiveFloat = 1.0
    """How far below its mean a log-probability is for a token to count 1/e."""
    least: PositiveFloat = 0.25
    most: PositiveFloat = 4.0


class Phase(Section):
    """A part of stage 3: for how long to think, and how often to answer a question."""

    until: Fraction
    """The share of the stage's tokens after which the next phase begins."""
    low: Fraction
    medium: Fraction
    high: Fraction
    replies: Positive = 1


def _require_questions(phase: Phase) -> Phase:
    if not phase.low + phase.medium + phase.high:
        raise PydanticCustomError("phase", "must have low, medium or high above 0")
    return phase


class OnPolicy(Section):
    """Stage 3: the student answers, and learns what its teacher would have thought there."""

    tokens: Count = 8_000_000_000
    anchor: Fraction = 0.15
    """The share of batches that are as in stage 1, against drifting away."""
    objective: Literal["likeliest", "sampled"] = "likeliest"
    """The divergence over the teacher's likeliest tokens; or an estimate from the drawn ones alone,
    which is the same on average and far noisier."""
    top_k: Annotated[int, Field(ge=1, le=20)] = 8
    longest_reply: Positive = 4096
    """In tokens."""
    renew_weights: Positive = 1
    """After how many batches the copy that answers gets the student's weights."""
    may_shorten: bool = True
    """Shorter answers, and less thought, while the student has to wait for them."""
    phases: Annotated[
        tuple[Annotated[Phase, AfterValidator(_require_questions)], ...],
        Field(strict=False, min_length=1),
    ] = (
        Phase(until=0.3, low=0.7, medium=0.3, high=0.0),
        Phase(until=0.6, low=0.2, medium=0.6, high=0.2),
        Phase(until=0.7, low=0.2, medium=0.6, high=0.2, replies=2),
        Phase(until=1.0, low=0.1, medium=0.3, high=0.6, replies=2),
    )


class StagedPlan(Section):
    """Everything that a distillation in three stages can be told."""

    seed: Count = 0
    learning_rate: PositiveFloat = 3e-4
    """AdamW's peak; it falls to a tenth within each stage."""
    warmup_steps: Count = 100
    batch_conversations: Positive = 64
    conversations_at_once: Positive = 8
    """How many of a batch are in memory together; it changes nothing else."""
    longest_conversation: Positive = 4096
    """In tokens; longer ones are left out."""
    heldout_conversations: Positive = 256
    """From the end of the data, never trained on."""
    evaluate_every: Positive = 100
    """In steps."""
    weights: SpanWeights = SpanWeights()
    warm_start: WarmStart = WarmStart()
    rescored: Rescored = Rescored()
    on_policy: OnPolicy = OnPolicy()
