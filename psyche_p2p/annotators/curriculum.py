"""What each sample of on-policy distillation is for: an anchor, or a prompt with some effort.

All of it follows from a sample's place in the run's data, so an auditor finds the same.
"""

from collections import defaultdict
from collections.abc import Sequence
from statistics import fmean

import numpy as np
from blake3 import blake3

from psyche_p2p.annotators.teachers import Ids, Reply
from psyche_p2p.config import RunConfig
from psyche_p2p.config.schema import ReasoningEffortConfig
from psyche_p2p.data.prepare.prompts import PromptRow

_MODES = ("low", "medium", "high")


def apply_curriculum(
    config: RunConfig, rows: Sequence[PromptRow | None], first: int
) -> list[PromptRow | None]:
    """Return a batch's rows as they are trained on; only an anchor keeps its reply.

    `first` is the index of the first row among the run's samples.
    """
    every = config.objective.anchor_every
    planned: list[PromptRow | None] = []
    for sample, own in enumerate(rows, first):
        if every and sample % every == every - 1:
            planned.append(own)
            continue
        phase = _find_phase(config, sample)
        repeats = 1 if phase is None else phase.rollouts_per_prompt
        source = max(first, sample - sample % repeats)
        row = rows[source - first]
        if row is None:
            planned.append(None)
            continue
        tokens = row.tokens if phase is None else _set_effort(config, row.tokens, phase, source)
        planned.append(PromptRow(tokens, row.columns))
    return planned


def _find_phase(config: RunConfig, sample: int) -> ReasoningEffortConfig | None:
    phases = config.objective.reasoning_effort
    if not phases:
        return None
    position = sample * config.data.sequence_length
    return next((phase for phase in phases if position < phase.until_tokens), phases[-1])


def _set_effort(config: RunConfig, prompt: Ids, phase: ReasoningEffortConfig, sample: int) -> Ids:
    """Replace a prompt's first effort token, if it has any, by a draw from the phase's mix."""
    effort_tokens = config.objective.reasoning_effort_tokens
    key = blake3(sample.to_bytes(8, "little"), derive_key_context="psyche-p2p/v1/thinking")
    uniform = int.from_bytes(key.digest(4), "little") / 2**32
    *ends, total = np.cumsum([phase.low, phase.medium, phase.high])
    mode = np.searchsorted(ends, uniform * total, side="right")
    changed: Ids = prompt.copy()
    changed[np.flatnonzero(np.isin(prompt, effort_tokens))[:1]] = effort_tokens[mode]
    return changed


def measure_format(config: RunConfig, replies: Sequence[Reply]) -> dict[str, float]:
    """Return the share of rollouts with a valid format, and their number and length by effort.

    A valid rollout has ended its turn, and has exactly one answer if the run has a token for that.
    """
    objective = config.objective
    answer_token = config.data.answer_token_id
    modes = dict(zip(objective.reasoning_effort_tokens, _MODES, strict=True))
    lengths: dict[str, list[int]] = defaultdict(list)
    valid = 0
    for reply in replies:
        prompt = reply.tokens[: reply.start].tolist()
        rollout = reply.tokens[reply.start :].tolist()
        has_answer = not answer_token or rollout.count(answer_token) == 1
        if has_answer and rollout[-1] in objective.stop_tokens:
            valid += 1
        mode = next((modes[token] for token in prompt if token in modes), None)
        if objective.reasoning_effort and mode is not None:
            lengths[mode].append(len(rollout))
    metrics = {"rollouts_valid_ratio": valid / len(replies)}
    for mode, sizes in lengths.items():
        metrics[f"rollouts/mode={mode}"] = len(sizes)
        metrics[f"rollout_tokens/mode={mode}"] = fmean(sizes)
    return metrics
