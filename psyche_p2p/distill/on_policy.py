"""What a run's own model says to the data's prompts: where it stands, and by which numbers.

A teacher has the run's model answer, since it can do that for many students at once. Which token
comes next is where a number falls in the model's distribution, and the numbers follow from the run,
the round and the sample: nobody can try until an answer suits him, and whoever has the parameters
can tell.

Shape suffixes: b sample, t token, n position, v vocabulary.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F
from blake3 import blake3
from torch import Tensor

from psyche_p2p.config.schema import AnswersConfig
from psyche_p2p.distill.stats import AnswerStats, count_answers
from psyche_p2p.ids import BatchInterval, RoundIndex, RunId

TOLERANCE = 0.3
"""How far from a token's part of the distribution its number may be. The parameters may have moved
by a round or two since it was chosen, which at first is much (docs/assumptions.md)."""
_LEAST_EVIDENCE = 4.0
_PADDING = ~0
_MODES = ("low", "medium", "high")
_ANSWERS = "psyche-p2p/v1/answers"
_THINKING = "psyche-p2p/v1/thinking"


def pose_questions(
    tokens_bt: Tensor,
    run_id: RunId,
    round_index: RoundIndex,
    batch: BatchInterval,
    config: AnswersConfig,
) -> Tensor:
    """A batch's samples as the round asks them: how often each, and for how long to think.

    That is said by the first token of a prompt that says so. Samples without one stay as they are.
    """
    if not config.thinking:
        return tokens_bt
    phase = next(
        (one for one in config.thinking if round_index < one.until_round), config.thinking[-1]
    )
    rows_b = torch.arange(len(tokens_bt), device=tokens_bt.device)
    rows_b -= rows_b % phase.replies
    posed_bt = tokens_bt[rows_b]
    little, some, all_of_it = np.cumsum([phase.low, phase.medium, phase.high])
    numbers_b = _draw(run_id, round_index, batch, 1, _THINKING)[rows_b.cpu(), 0]
    chosen_b = np.searchsorted((little, some), numbers_b * all_of_it, side="right")
    words = torch.tensor(config.thinking_tokens, device=tokens_bt.device)
    asked_b1 = ~words[torch.from_numpy(chosen_b).to(words.device)].unsqueeze(1)
    says_it_bt = torch.isin(~posed_bt, words)
    places_b1 = says_it_bt.to(torch.int8).argmax(dim=1, keepdim=True)
    said_b1, is_said_b1 = posed_bt.gather(1, places_b1), says_it_bt.gather(1, places_b1)
    return posed_bt.scatter(1, places_b1, torch.where(is_said_b1, asked_b1, said_b1))


def find_starts(tokens_bt: Tensor, config: AnswersConfig) -> Tensor:
    """Where the answer to each sample begins; behind its end where there is none."""
    length = tokens_bt.shape[1]
    if config.prompt_tokens:
        return torch.full_like(tokens_bt[:, 0], config.prompt_tokens)
    counts_bt = tokens_bt >= 0
    counts_bt[:, 0] = False
    starts_b = counts_bt.to(torch.int8).argmax(dim=1)
    return starts_b.masked_fill(~counts_bt.any(dim=1), length)


def join_answers(tokens_bt: Tensor, answers_bt: Tensor, config: AnswersConfig) -> Tensor:
    """Samples of the data with the answers in place of what follows their prompts."""
    places_t = torch.arange(tokens_bt.shape[1], device=tokens_bt.device)
    is_answer_bt = places_t >= find_starts(tokens_bt, config).unsqueeze(1)
    prompts_bt = torch.where(tokens_bt < 0, tokens_bt, ~tokens_bt)
    joined_bt = torch.where(is_answer_bt, answers_bt, prompts_bt)
    if not config.stop_token:
        return joined_bt
    stops_bt = is_answer_bt & (answers_bt == config.stop_token)
    is_over_bt = stops_bt.cumsum(dim=1) > stops_bt
    return joined_bt.masked_fill(is_over_bt, _PADDING)


def measure_answers(joined_bt: Tensor, config: AnswersConfig) -> AnswerStats:
    """What there is to say of a batch's answers, which are in their samples already."""
    words = dict(zip(config.thinking_tokens, _MODES, strict=True)) if config.thinking else {}
    lengths: dict[str, list[int]] = {mode: [] for mode in (*_MODES, "any")}
    ended = 0
    for sample in joined_bt.tolist():
        said = [token for token in sample if token >= 0]
        if said:
            mode = next((words[~token] for token in sample if ~token in words), "any")
            lengths[mode].append(len(said))
            ended += said[-1] == config.stop_token != 0
    return count_answers(lengths, ended)


def draw_numbers(
    run_id: RunId, round_index: RoundIndex, batch: BatchInterval, count: int
) -> npt.NDArray[np.float64]:
    """Numbers from 0 to below 1 for the tokens of each answer of a batch, the first ones first."""
    return _draw(run_id, round_index, batch, count, _ANSWERS)


def _draw(
    run_id: RunId, round_index: RoundIndex, batch: BatchInterval, count: int, purpose: str
) -> npt.NDArray[np.float64]:
    rows = []
    for sample in range(batch.start, batch.end):
        about = run_id + b"".join(one.to_bytes(8, "little") for one in (round_index, sample))
        stream = blake3(about, derive_key_context=purpose).digest(length=8 * count)
        rows.append(np.frombuffer(stream, "<u8") >> np.uint64(11))
    return np.stack(rows).astype(np.float64) / 2**53


def choose_tokens(log_p_bv: Tensor, numbers_b: Tensor) -> Tensor:
    """The token in whose part of the distribution each number falls: [b, 1]."""
    ends_bv = _sum_up(log_p_bv)
    falls_b1 = numbers_b.to(ends_bv.device).unsqueeze(1) * ends_bv[:, -1:]
    chosen_b1 = torch.searchsorted(ends_bv, falls_b1, right=True)
    return chosen_b1.clamp(max=log_p_bv.shape[1] - 1).to(log_p_bv.device)


class Doubt:
    """How often other tokens would have been chosen, and not by a hair's breadth."""

    def __init__(self) -> None:
        self._missed = self._by_chance = 0.0

    def look(self, log_p_nv: Tensor, tokens_n: Tensor, numbers_n: Tensor) -> None:
        """Count some of an answer's tokens."""
        ends_nv = _sum_up(log_p_nv)
        tokens_n, numbers_n = tokens_n.to(ends_nv.device), numbers_n.to(ends_nv.device)
        falls_n = numbers_n * ends_nv[:, -1]
        end_n = ends_nv.gather(1, tokens_n.unsqueeze(1)).squeeze(1)
        begin_n = F.pad(ends_nv, (1, 0)).gather(1, tokens_n.unsqueeze(1)).squeeze(1)
        distance_n = torch.maximum(begin_n - falls_n, falls_n - end_n)
        allowed_n = (end_n + TOLERANCE).clamp(max=1) - (begin_n - TOLERANCE).clamp(min=0)
        self._missed += float((distance_n > TOLERANCE).sum())
        self._by_chance += float((1 - allowed_n).sum())

    @property
    def share(self) -> float:
        """Of how often that happens to numbers that have nothing to do with the tokens.

        0 where all is as it should be, and about 1 where somebody drew again. 0 also where nobody
        could tell.
        """
        is_known = self._by_chance >= _LEAST_EVIDENCE
        return self._missed / self._by_chance if is_known else 0.0


def _sum_up(log_p_nv: Tensor) -> Tensor:
    """The cumulative probabilities, exact enough for large vocabularies; Metal has no float64."""
    exact_nv = log_p_nv if log_p_nv.device.type == "cuda" else log_p_nv.cpu()
    return exact_nv.double().exp().cumsum(dim=1)
