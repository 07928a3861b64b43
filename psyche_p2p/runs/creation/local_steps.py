"""Group the steps of a LoRA fine-tuning into rounds of local steps, where that saves time.

With AdamW, every step pays for encoding, exchanging and applying an update, which can take longer
than a GPU's passes. MuLoCo pays once per round. The run is planned for AdamW first, and keeps that
plan's steps, their samples and the learning rate (docs/benchmarks.md, "Fine-tuning").

The time that early steps hide is not counted as saved, since their staleness costs tokens instead.
Otherwise a few local steps would seem enough, of which most would be stale.
"""

import math

from psyche_p2p.config import RunConfig
from psyche_p2p.model.spec.lora import has_experts
from psyche_p2p.runs.creation.plan import Planner, count_machines, count_steps
from psyche_p2p.runs.creation.request import BATCH_KEY, GROWTH_KEY, RATE_KEY, TOKENS_KEY, Choices
from psyche_p2p.runs.creation.speedup import (
    apply_speed_cap,
    estimate_overhead_share,
    estimate_transfer_s,
)

MAX_LOCAL_STEPS = 32
"""The most local steps that are planned. `tools/bench recipe` checks their quality."""
_MIN_STEPS = 256
"""The shortest run in which local steps were compared with AdamW."""
_MAX_MACHINES = 4
"""Four machines already lose 0.018 nats against AdamW, and the gap grows with their number."""
_TOLERATED_OVERHEAD = 0.15
_TARGET_OVERHEAD = 0.05


def plan_local_steps(planner: Planner, adamw: RunConfig) -> RunConfig:
    """Return AdamW's plan with local steps, or unchanged if they are unsuitable or gain nothing."""
    choices = planner.choices
    if not _is_suitable(adamw, choices):
        return adamw
    predicted = planner.predict(adamw)
    speeds = apply_speed_cap(adamw, predicted.speeds)

    def estimate_overhead(config: RunConfig, bits: float) -> float:
        transfer_s = estimate_transfer_s(config, len(speeds), bits, choices.link_mbit)
        return estimate_overhead_share(config, planner.measured, speeds, transfer_s)

    if estimate_overhead(adamw, predicted.bits) <= _TOLERATED_OVERHEAD:
        return adamw
    for local_steps in range(2, MAX_LOCAL_STEPS + 1):
        config = _group_steps(planner, adamw, local_steps)
        if estimate_overhead(config, config.optimizer.max_bits) <= _TARGET_OVERHEAD:
            break
    # Muon's steps and the audit of a long last round may cost more than the rounds save.
    waiting = choices.fill(config, {"optimizer.overlap": False})
    if planner.predict(waiting).duration_s >= predicted.duration_s:
        return adamw
    if not choices.minutes:
        return config

    def build(steps: int) -> RunConfig:
        longer = choices.fill(adamw, {TOKENS_KEY: steps * adamw.round_tokens})
        return _group_steps(planner, longer, local_steps)

    steps = planner.count_within(60 * choices.minutes, build)
    return build(steps) if steps >= _MIN_STEPS else adamw


def _is_suitable(config: RunConfig, choices: Choices) -> bool:
    # The creator has chosen these values for AdamW, and for rounds of one step.
    if choices.is_given(RATE_KEY) or choices.touches("optimizer") or choices.touches("rounds"):
        return False
    if not config.objective.traits.suits_local_steps or not config.model.lora.rank:
        return False
    # Local steps amplify a router's near ties, so that most audits would abstain.
    if has_experts(config.model):
        return False
    # A machine without a sample for each step takes fewer steps than were planned.
    most_machines = min(_MAX_MACHINES, config.rounds.global_batch_size)
    return count_machines(config, choices) <= most_machines and count_steps(config) >= _MIN_STEPS


def _group_steps(planner: Planner, adamw: RunConfig, most: int) -> RunConfig:
    """Divide the steps evenly among the fewest rounds of at most `most` local steps."""
    steps = count_steps(adamw)
    local_steps = math.ceil(steps / math.ceil(steps / most))
    planned = {
        "optimizer.name": "muloco",
        "optimizer.local_steps": local_steps,
        BATCH_KEY: local_steps * adamw.rounds.global_batch_size,
        GROWTH_KEY: MAX_LOCAL_STEPS // local_steps,  # by more steps, and never by larger ones
    }
    return planner.fit_to_rounds(planner.choices.fill(adamw, planned))
