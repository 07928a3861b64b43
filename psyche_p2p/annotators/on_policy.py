"""On-policy rollouts in a run: their prompts, and their place in a sample.

The teacher samples the rollouts of the run's model, since it can batch many students' prompts.
A prompt's tokens are masked, and so stored as `~token` (`model/spec/packing.py`).

Shape suffixes: b sample, t token.
"""

from __future__ import annotations

from statistics import fmean

import numpy as np
import numpy.typing as npt
import torch
from blake3 import blake3
from torch import Tensor

from psyche_p2p.common.ids import BatchInterval, RoundIndex, RunId
from psyche_p2p.config.schema import OnPolicyConfig

_PADDING = ~0
"""Token 0, masked: it is not predicted."""
_MODES = ("low", "medium", "high")
_EFFORT_CONTEXT = "psyche-p2p/v1/thinking"


def prepare_prompts(
    tokens_bt: Tensor,
    run_id: RunId,
    round_index: RoundIndex,
    batch: BatchInterval,
    config: OnPolicyConfig,
) -> Tensor:
    """Apply the round's reasoning-effort phase to a batch: repeat prompts and set their effort.

    The first effort token of each prompt is replaced. Prompts without one keep their tokens.
    """
    if not config.reasoning_effort:
        return tokens_bt
    phase = next(
        (phase for phase in config.reasoning_effort if round_index < phase.until_round),
        config.reasoning_effort[-1],
    )
    rows_b = torch.arange(len(tokens_bt), device=tokens_bt.device)
    rows_b -= rows_b % phase.rollouts_per_prompt  # consecutive samples repeat the first of them
    prompts_bt = tokens_bt[rows_b]
    low_end, medium_end, total = np.cumsum([phase.low, phase.medium, phase.high])
    uniforms_b = _draw(run_id, round_index, batch)[rows_b.cpu().numpy()]
    chosen_b = np.searchsorted((low_end, medium_end), uniforms_b * total, side="right")
    effort_tokens = torch.tensor(config.reasoning_effort_tokens, device=tokens_bt.device)
    effort_b1 = ~effort_tokens[torch.from_numpy(chosen_b).to(effort_tokens.device)].unsqueeze(1)
    is_effort_bt = torch.isin(~prompts_bt, effort_tokens)
    positions_b1 = is_effort_bt.to(torch.int8).argmax(dim=1, keepdim=True)
    original_b1 = prompts_bt.gather(1, positions_b1)
    has_effort_b1 = is_effort_bt.gather(1, positions_b1)
    return prompts_bt.scatter(1, positions_b1, torch.where(has_effort_b1, effort_b1, original_b1))


def find_starts(tokens_bt: Tensor, config: OnPolicyConfig) -> Tensor:
    """Return the position at which each sample's rollout starts; the sample's length if none."""
    length = tokens_bt.shape[1]
    if config.prompt_tokens:
        return torch.full_like(tokens_bt[:, 0], config.prompt_tokens)
    mask_bt = tokens_bt >= 0
    mask_bt[:, 0] = False  # a prompt needs at least one token
    starts_b = mask_bt.to(torch.int8).argmax(dim=1)
    return starts_b.masked_fill(~mask_bt.any(dim=1), length)


def join_rollouts(tokens_bt: Tensor, rollouts_bt: Tensor, config: OnPolicyConfig) -> Tensor:
    """Replace everything after each prompt by its rollout, and mask the loss to the rollout."""
    positions_t = torch.arange(tokens_bt.shape[1], device=tokens_bt.device)
    is_rollout_bt = positions_t >= find_starts(tokens_bt, config).unsqueeze(1)
    prompts_bt = torch.where(tokens_bt < 0, tokens_bt, ~tokens_bt)
    joined_bt = torch.where(is_rollout_bt, rollouts_bt, prompts_bt)
    if not config.stop_token:
        return joined_bt
    stops_bt = is_rollout_bt & (rollouts_bt == config.stop_token)
    is_over_bt = stops_bt.cumsum(dim=1) > stops_bt  # after the first stop token, which is kept
    return joined_bt.masked_fill(is_over_bt, _PADDING)


def measure_rollouts(
    joined_bt: Tensor, config: OnPolicyConfig, answer_token: int = 0
) -> dict[str, float]:
    """Return the metrics of a batch from `join_rollouts`, by reasoning effort.

    A finished rollout has ended by itself, and after one answer if the run has a token for that.
    """
    effort_tokens: dict[int, str] = {}
    if config.reasoning_effort:
        effort_tokens = dict(zip(config.reasoning_effort_tokens, _MODES, strict=True))
    lengths: dict[str, list[int]] = {mode: [] for mode in (*_MODES, "any")}
    ended = 0
    for sample in joined_bt.tolist():
        rollout = [token for token in sample if token >= 0]
        if rollout:
            efforts = (effort_tokens[~token] for token in sample if ~token in effort_tokens)
            mode = next(efforts, "any")
            lengths[mode].append(len(rollout))
            has_answer = not answer_token or rollout.count(answer_token) == 1
            has_stopped = config.stop_token != 0 and rollout[-1] == config.stop_token
            if has_answer and has_stopped:
                ended += 1
    metrics = {"rollouts_finished_ratio": ended / max(1, sum(map(len, lengths.values())))}
    for mode, sizes in lengths.items():
        if sizes:
            metrics[f"rollouts/mode={mode}"] = len(sizes)
            metrics[f"rollout_tokens/mode={mode}"] = round(fmean(sizes), 1)
    return metrics


def _draw(run_id: RunId, round_index: RoundIndex, batch: BatchInterval) -> npt.NDArray[np.float64]:
    """Derive a uniform in [0, 1) for each sample of a batch."""
    keys = (
        run_id + np.array([round_index, sample], "<u8").tobytes()
        for sample in range(batch.start, batch.end)
    )
    stream = b"".join(blake3(key, derive_key_context=_EFFORT_CONTEXT).digest(4) for key in keys)
    return np.frombuffer(stream, "<u4").astype(np.float64) / 2**32
