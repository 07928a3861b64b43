"""On-policy rollouts in a run: prompts and deterministic sampling.

The teacher generates the rollouts of the run's model, since it can batch many students' prompts.
Tokens are sampled by inverse CDF from uniforms that derive from the run, the round and the sample.
So any peer with the weights gets the same rollout, up to rounding.

Shape suffixes: b sample, t token, n position, v vocabulary.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import torch
from blake3 import blake3
from torch import Tensor

from psyche_p2p.annotators.stats import summarize_rollouts
from psyche_p2p.config.schema import OnPolicyConfig
from psyche_p2p.ids import BatchInterval, RoundIndex, RunId

_PADDING = ~0
_MODES = ("low", "medium", "high")
_ROLLOUT_CONTEXT = "psyche-p2p/v1/answers"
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
    rows_b -= rows_b % phase.rollouts_per_prompt
    prompts_bt = tokens_bt[rows_b]
    low_end, medium_end, total = np.cumsum([phase.low, phase.medium, phase.high])
    uniforms_b = _draw(run_id, round_index, batch, 1, _EFFORT_CONTEXT)[rows_b.cpu(), 0]
    chosen_b = np.searchsorted((low_end, medium_end), uniforms_b * total, side="right")
    effort_tokens = torch.tensor(config.reasoning_effort_tokens, device=tokens_bt.device)
    effort_b1 = ~effort_tokens[torch.from_numpy(chosen_b).to(effort_tokens.device)].unsqueeze(1)
    is_effort_bt = torch.isin(~prompts_bt, effort_tokens)
    positions_b1 = is_effort_bt.to(torch.int8).argmax(dim=1, keepdim=True)
    original_b1, has_effort_b1 = (
        prompts_bt.gather(1, positions_b1),
        is_effort_bt.gather(1, positions_b1),
    )
    return prompts_bt.scatter(1, positions_b1, torch.where(has_effort_b1, effort_b1, original_b1))


def find_starts(tokens_bt: Tensor, config: OnPolicyConfig) -> Tensor:
    """Return the position at which each sample's rollout starts; the sample's length if none."""
    length = tokens_bt.shape[1]
    if config.prompt_tokens:
        return torch.full_like(tokens_bt[:, 0], config.prompt_tokens)
    mask_bt = tokens_bt >= 0
    mask_bt[:, 0] = False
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
    is_over_bt = stops_bt.cumsum(dim=1) > stops_bt
    return joined_bt.masked_fill(is_over_bt, _PADDING)


def measure_rollouts(joined_bt: Tensor, config: OnPolicyConfig) -> dict[str, float]:
    """Compute length and completion statistics of a batch from `join_rollouts`."""
    effort_tokens = (
        dict(zip(config.reasoning_effort_tokens, _MODES, strict=True))
        if config.reasoning_effort
        else {}
    )
    lengths: dict[str, list[int]] = {mode: [] for mode in (*_MODES, "any")}
    ended = 0
    for sample in joined_bt.tolist():
        rollout = [token for token in sample if token >= 0]
        if rollout:
            mode = next(
                (effort_tokens[~token] for token in sample if ~token in effort_tokens), "any"
            )
            lengths[mode].append(len(rollout))
            ended += rollout[-1] == config.stop_token != 0
    return summarize_rollouts(lengths, ended)


def derive_uniforms(
    run_id: RunId, round_index: RoundIndex, batch: BatchInterval, count: int
) -> npt.NDArray[np.float64]:
    """Derive `count` uniforms in [0, 1) for each sample of a batch, one per rollout token."""
    return _draw(run_id, round_index, batch, count, _ROLLOUT_CONTEXT)


def _draw(
    run_id: RunId, round_index: RoundIndex, batch: BatchInterval, count: int, purpose: str
) -> npt.NDArray[np.float64]:
    rows = []
    for sample in range(batch.start, batch.end):
        key = run_id + b"".join(number.to_bytes(8, "little") for number in (round_index, sample))
        stream = blake3(key, derive_key_context=purpose).digest(length=8 * count)
        rows.append(np.frombuffer(stream, "<u8") >> np.uint64(11))
    return np.stack(rows).astype(np.float64) / 2**53


def choose_tokens(log_p_bv: Tensor, uniforms_b: Tensor) -> Tensor:
    """Sample by inverse CDF: return the token whose interval holds each uniform, as [b, 1]."""
    ends_bv = _cdf(log_p_bv)
    falls_b1 = uniforms_b.to(ends_bv.device).unsqueeze(1) * ends_bv[:, -1:]
    chosen_b1 = torch.searchsorted(ends_bv, falls_b1, right=True)
    return chosen_b1.clamp(max=log_p_bv.shape[1] - 1).to(log_p_bv.device)


def _cdf(log_p_nv: Tensor) -> Tensor:
    """Compute the CDF in float64, which large vocabularies need; on the CPU for Metal."""
    exact_nv = log_p_nv if log_p_nv.device.type == "cuda" else log_p_nv.cpu()
    return exact_nv.double().exp().cumsum(dim=1)
