"""The plan of an offline distillation: warm start, teacher-weighted data, on-policy rollouts.

The defaults are for a first run with GPT-OSS-120B as the teacher. Budgets count the tokens in the
loss: reasoning and answers, never prompts.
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
    """The weight of each span's mean loss."""

    reasoning: NonNegativeFloat = 1.0
    answer: NonNegativeFloat = 1.0


class WarmStart(Section):
    """Stage 1: plain cross-entropy, until the student has learned the format."""

    tokens: Count = 1_000_000_000


class Rescored(Section):
    """Stage 2: cross-entropy with tokens weighted by the teacher's logprobs."""

    tokens: Count = 2_000_000_000
    share: Fraction = 0.65
    """The fraction of weighted batches; the others are as in stage 1."""
    temperature: PositiveFloat = 1.0
    """A token whose logprob is this far below its span's mean has weight 1/e."""
    min_weight: PositiveFloat = 0.25
    max_weight: PositiveFloat = 4.0


class Phase(Section):
    """A phase of stage 3: the mix of reasoning efforts, and the rollouts per prompt."""

    until: Fraction
    """The share of the stage's tokens after which the next phase begins."""
    low: Fraction
    medium: Fraction
    high: Fraction
    rollouts_per_prompt: Positive = 1


def _require_effort(phase: Phase) -> Phase:
    if not phase.low + phase.medium + phase.high:
        raise PydanticCustomError("phase", "must have low, medium or high above 0")
    return phase


class OnPolicy(Section):
    """Stage 3: on-policy distillation, with reverse KL on the student's rollouts."""

    tokens: Count = 8_000_000_000
    anchor: Fraction = 0.15
    """The share of batches that are as in stage 1, against drifting away."""
    objective: Literal["topk_reverse_kl", "sampled"] = "topk_reverse_kl"
    """The reverse KL over the teacher's top-k; or an estimate from the sampled tokens alone, which
    is the same in expectation and far noisier.
    """
    top_k: Annotated[int, Field(ge=1, le=20)] = 8
    max_new_tokens: Positive = 4096
    """The maximum length of a rollout."""
    weight_sync_interval: Positive = 1
    """The number of batches between copies of the student's weights to the rollout model."""
    may_shorten: bool = True
    """Shorten rollouts and lower the reasoning effort while the student has to wait for them."""
    phases: Annotated[
        tuple[Annotated[Phase, AfterValidator(_require_effort)], ...],
        Field(strict=False, min_length=1),
    ] = (
        Phase(until=0.3, low=0.7, medium=0.3, high=0.0),
        Phase(until=0.6, low=0.2, medium=0.6, high=0.2),
        Phase(until=0.7, low=0.2, medium=0.6, high=0.2, rollouts_per_prompt=2),
        Phase(until=1.0, low=0.1, medium=0.3, high=0.6, rollouts_per_prompt=2),
    )


class StagedPlan(Section):
    """The settings of a three-stage offline distillation."""

    seed: Count = 0
    learning_rate: PositiveFloat = 3e-4
    """The peak of the Muon steps; it falls to a tenth within each stage."""
    warmup_steps: Count = 100
    batch_conversations: Positive = 64
    micro_batch_size: Positive = 8
    """Conversations per forward pass and device; it affects memory only."""
    longest_conversation: Positive = 4096
    """In tokens; longer ones are left out."""
    heldout_conversations: Positive = 256
    """Taken from the end of the data, and never trained on."""
    evaluate_every: Positive = 100
    """In steps."""
    weights: SpanWeights = SpanWeights()
    warm_start: WarmStart = WarmStart()
    rescored: Rescored = Rescored()
    on_policy: OnPolicy = OnPolicy()
