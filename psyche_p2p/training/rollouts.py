"""The rollouts in a trainer: sampling, scoring and showing them, and checking another's.

A token's *margin* is its score (logit plus noise, see `annotators/sampler.py`) minus the best score
of any other token. It is positive for the token that the sampler draws, and rounding makes it
slightly negative at a near-tie.

A *group* is the rollouts of one prompt. `first` is always the index of the first prompt among the
run's samples; a prompt's index selects its noise.

Shape suffixes: b sample, t position, g rollout of a group, n token, d hidden, v vocabulary.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import groupby
from statistics import fmean
from typing import TypeGuard

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.annotators.curriculum import apply_curriculum
from psyche_p2p.annotators.on_policy import score_rollouts
from psyche_p2p.annotators.sampler import Decoding, Ids, Noise, Prompt
from psyche_p2p.annotators.teachers import Reply
from psyche_p2p.blobs.rollouts import Rollouts, round_scores
from psyche_p2p.codec import TopLogits
from psyche_p2p.common.errors import ConfigError, LocalError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.common.log import get_logger
from psyche_p2p.data.prepare.prompts import PromptRow, decode_conversation, decode_prompt
from psyche_p2p.data.samples import Samples
from psyche_p2p.model.nn.loss import split_tokens
from psyche_p2p.model.nn.precision import Precision, emulate_if_slow
from psyche_p2p.model.spec.memory import POSITIONS_AT_ONCE, estimate_rollout_bytes
from psyche_p2p.objectives.evaluation import TierLoss
from psyche_p2p.objectives.grpo import count_positions, pack_documents, weigh_rollouts
from psyche_p2p.objectives.objective import Batch, Policy
from psyche_p2p.objectives.opd import DIVERGENCE, weigh_scored
from psyche_p2p.training.devices.memory import (
    count_fitting_rollouts,
    is_out_of_memory,
    return_freed_memory,
)
from psyche_p2p.training.ipc.messages import Generated
from psyche_p2p.training.scoring import RolloutGroup
from psyche_p2p.training.state import TrainingState

HELDOUT_ROUND = 1 << 63
"""Held-out prompts always get the noise of this round, so that evaluations are comparable."""
# A deficit is the size of a negative margin, in nats.
_MAX_DEFICIT = 1.0
"""The limit on the deficit of any one token, in nats."""
_MEAN_DEFICIT = 0.01
"""The nats that each token adds to the limit on the sum of all deficits."""
_SPARE_DEFICIT = 0.5
"""The constant part of the limit on the sum of all deficits, in nats."""
_SHOWN_CHARACTERS = 400
_NO_TOKENS = np.empty(0, np.int64)
_log = get_logger(__name__)


def sample_groups(
    state: TrainingState,
    samples_bt: Samples,
    first: int,
    round_index: int,
    precision: Precision,
) -> list[RolloutGroup]:
    """Sample and score a group of rollouts for each prompt, at the working weights."""
    assert state.scorer is not None, "the objective has rollouts"
    state.scorer.load_tokenizer(state.read_tokenizer_files())
    is_heldout = round_index == HELDOUT_ROUND
    rows = _read_prompts(state, samples_bt) if is_heldout else _plan_rows(state, samples_bt, first)
    rollouts = _sample(state, rows, first, round_index, precision)
    return [state.scorer.score(*pair) for pair in zip(rows, rollouts, strict=True)]


def list_replies(groups: Sequence[RolloutGroup]) -> list[Reply]:
    """Return each sampled rollout behind its prompt, as a teacher takes it."""
    return [
        Reply(np.concatenate((group.row.tokens, rollout)), len(group.row.tokens))
        for group in groups
        for rollout in group.rollouts
        if group.row is not None and len(rollout)
    ]


def ask_teacher(
    state: TrainingState,
    groups: Sequence[RolloutGroup],
    at_once: int | None = None,
    pause: Callable[[], None] = lambda: None,
) -> TopLogits:
    """Return the teacher's scores of the groups' rollouts; raise Unavailable while it is down."""
    if state.teacher is None:
        raise ConfigError("this run distills from a teacher", "give it as --teacher")
    top_k = state.config.objective.teacher_top_k
    return score_rollouts(state.teacher, list_replies(groups), top_k, at_once, pause)


def sample_in_batches(
    state: TrainingState, prompts: Sequence[Prompt], decoding: Decoding, precision: Precision
) -> list[Ids]:
    """Return the rollouts of each prompt in turn, sampled in batches that the free memory holds.

    A batch that does not fit after all is halved. A rollout's noise is its own, so its tokens do
    not depend on its batch.
    """
    if not prompts:
        return []
    length = max(len(prompt.tokens) + prompt.max_new_tokens for prompt in prompts)
    rollout_bytes = estimate_rollout_bytes(state.config.model, length, precision.dtype.itemsize)
    at_once = count_fitting_rollouts(rollout_bytes, state.device)
    wanted = [(at, number) for at, prompt in enumerate(prompts) for number in range(prompt.count)]
    rollouts: list[Ids] = []
    while len(rollouts) < len(wanted):
        batch = wanted[len(rollouts) :][:at_once]
        try:
            with emulate_if_slow(precision.dtype, state.device), precision.autocast(state.device):
                rollouts += state.sampler.sample(_select_rollouts(prompts, batch), decoding)
            continue
        except RuntimeError as error:
            if len(batch) == 1 or not is_out_of_memory(error):
                raise
        # Outside the handler: its traceback holds the failed attempt's cache.
        return_freed_memory(state.device)
        at_once = (len(batch) + 1) // 2
        _log.warning("out of memory; sampling fewer rollouts at once", rollouts=at_once)
    return rollouts


def _select_rollouts(prompts: Sequence[Prompt], batch: Sequence[tuple[int, int]]) -> list[Prompt]:
    """Return the prompts of consecutive rollouts, each given by its prompt's place and number."""
    selected = []
    for at, pairs in groupby(batch, key=lambda pair: pair[0]):
        numbers = [number for _, number in pairs]
        selected.append(replace(prompts[at], first_rollout=numbers[0], count=len(numbers)))
    return selected


def rehearse(state: TrainingState, count: int, precision: Precision) -> Batch:
    """Return the rollouts of `count` copies of the run's first prompt, with made-up feedback."""
    rows = _read_prompts(state, state.samples.train_samples(BatchInterval(0, 1))) * count
    # The noise does not matter in a trial, so use that of sample 0 onwards in round 0.
    rollouts = _sample(state, rows, 0, 0, precision)
    return _invent_feedback(state, rows, rollouts)


def invent_rollouts(state: TrainingState, count: int) -> Batch:
    """Return `count` pairs of made-up rollouts of the greatest length, to time a gradient with."""
    (row,) = _read_prompts(state, state.samples.train_samples(BatchInterval(0, 1)))
    row = row or PromptRow(np.zeros(1, np.int64), {})
    rollout = np.resize(row.tokens, state.config.objective.max_completion_length)
    return _invent_feedback(state, [row] * count, [[rollout] * 2] * count)


def _invent_feedback(
    state: TrainingState, rows: Sequence[PromptRow | None], rollouts: Sequence[Sequence[Ids]]
) -> Batch:
    """Return a batch with made-up rewards or scores, so that a trial needs no teacher."""
    rewards_g = np.zeros(len(rollouts[0]), np.float32)
    if rows[0] is not None:
        rewards_g[1::2] = 1  # equal rewards would leave nothing to train on
    groups = [RolloutGroup(*pair, rewards_g) for pair in zip(rows, rollouts, strict=True)]
    if not state.config.objective.traits.has_teacher:
        return make_batch(state, groups)
    # This teacher gives each sampled token a probability of 1 / e.
    ids_n1 = np.concatenate(collect_rollouts(groups).tokens)[:, None]
    logits_n1 = np.zeros(ids_n1.shape, np.float32)
    return make_batch(state, groups, TopLogits(ids_n1, logits_n1, np.ones(len(ids_n1), np.float32)))


def make_batch(
    state: TrainingState, groups: Sequence[RolloutGroup], scores: TopLogits | None = None
) -> Batch:
    """Return the batch whose gradient is that of these groups: by `scores`, or else by rewards."""
    if scores is None:
        prompts = [_NO_TOKENS if group.row is None else group.row.tokens for group in groups]
        rollouts, rewards_bg, _ = collect_rollouts(groups)
        return weigh_rollouts(state.config, prompts, rollouts, rewards_bg).to(state.device)
    rows = [group.row for group in groups if group.row is not None]
    anchors = [(row.tokens, row.reply) for row in rows if row.reply is not None]
    skipped = len(groups) - len(rows)
    batch = weigh_scored(state.config, list_replies(groups), scores, anchors, skipped)
    return batch.to(state.device)


def collect_rollouts(groups: Sequence[RolloutGroup], scores: TopLogits | None = None) -> Rollouts:
    """Return the groups' tokens, rewards and scores, which an update carries for its auditor."""
    tokens = [rollout for group in groups for rollout in group.rollouts]
    return Rollouts(tokens, np.stack([group.rewards_g for group in groups]), scores)


def measure_groups(groups: Sequence[RolloutGroup]) -> tuple[float, dict[str, float]]:
    """Return the loss to log, which is 1 less the accuracy, and the metrics of some groups."""
    rollouts, rewards_bg, _ = collect_rollouts(groups)
    accuracy = fmean(group.accuracy for group in groups)
    has_signal_b = np.ptp(rewards_bg, axis=1) > 0  # False for a skipped group's NaN, too
    return 1 - accuracy, {
        "reward/kind=mean": float(np.nan_to_num(rewards_bg).mean()),
        "reward/kind=accuracy": accuracy,
        "completion_tokens": fmean(map(len, rollouts)),
        "groups_without_signal_ratio": float(1 - has_signal_b.mean()),
    }


def evaluate_groups(groups: Sequence[RolloutGroup], state: TrainingState) -> list[list[TierLoss]]:
    """Return each held-out prompt's error rate, as `evaluate` returns a sample's losses."""
    measured = (measure_groups([group]) for group in groups)
    return [[TierLoss(state.tier, loss, 1, metrics)] for loss, metrics in measured]


@torch.no_grad()
def evaluate_divergence(
    groups: Sequence[RolloutGroup], state: TrainingState, precision: Precision
) -> list[list[TierLoss]]:
    """Return the mean divergence from the teacher on each held-out prompt's rollout."""
    scores = round_scores(state.config, ask_teacher(state, groups))
    results = []
    end = 0
    for group in groups:
        own = slice(end, end + sum(map(len, group.rollouts)))
        end = own.stop
        own_scores = TopLogits(scores.indices[own], scores.logits[own], scores.logsumexp[own])
        batch = make_batch(state, [group], own_scores)
        with emulate_if_slow(precision.dtype, state.device), precision.autocast(state.device):
            terms = batch.objective.compute(Policy(state.model), batch)
        results.append([TierLoss(state.tier, float(terms[DIVERGENCE]), 1)])
    return results


def show_rollouts(state: TrainingState, groups: Sequence[RolloutGroup]) -> tuple[Generated, ...]:
    """Return the best and the worst rollout of the group in which they differ the most."""
    scored = [group for group in groups if not group.failure and len(group.rollouts[0])]
    group = max(scored, key=lambda group: np.ptp(group.rewards_g), default=None)
    if group is None or group.row is None or state.scorer is None:
        return ()
    prompt = state.scorer.decode([group.row.tokens.tolist()])[0][-_SHOWN_CHARACTERS:]
    best = int(group.rewards_g.argmax())
    worst = int(group.rewards_g.argmin())
    ends = [best] if best == worst else [best, worst]
    rewards = group.rewards_g.tolist() if state.config.objective.rewards else [None]
    return tuple(Generated(prompt, group.texts[at][:_SHOWN_CHARACTERS], rewards[at]) for at in ends)


def recall_groups(
    state: TrainingState, batch: BatchInterval, published: Rollouts
) -> list[RolloutGroup] | None:
    """Return another trainer's groups; None if a rollout is missing or a reward is false.

    An operator's reward function may fail on one machine only. If it failed for a group on the
    auditor or on the trainer, the published rewards of that group are accepted.

    Raises:
        LocalError: That function gives other rewards each time, so it proves nothing.
    """
    assert state.scorer is not None, "the objective has rollouts"
    state.scorer.load_tokenizer(state.read_tokenizer_files())
    groups = []
    size = published.rewards_bg.shape[1]
    for at, row in enumerate(_plan_rows(state, state.samples.train_samples(batch), batch.start)):
        rollouts = published.tokens[at * size : (at + 1) * size]
        claimed_g = published.rewards_bg[at]
        # A usable prompt has only rollouts with tokens, and any other sample only empty ones.
        is_usable = _needs_rollouts(row)
        if any((len(rollout) > 0) != is_usable for rollout in rollouts):
            return None
        own = state.scorer.score(row, rollouts)
        may_fail = bool(state.config.objective.reward_hash) and is_usable
        is_excused = may_fail and (own.failure or np.isnan(claimed_g).all())
        is_confirmed = np.allclose(claimed_g, own.rewards_g, rtol=1e-4, atol=1e-6, equal_nan=True)
        if not is_excused and not is_confirmed:
            again_g = state.scorer.score(row, rollouts).rewards_g
            if not np.array_equal(own.rewards_g, again_g, equal_nan=True):
                raise LocalError("the reward differs between two calls", "make it a pure function")
            return None
        groups.append(RolloutGroup(row, rollouts, claimed_g))
    return groups


@torch.no_grad()
def measure_margins(
    state: TrainingState,
    groups: Sequence[RolloutGroup],
    first: int,
    round_index: int,
    precision: Precision,
    pause: Callable[[int], None],
) -> Tensor:
    """Return the margin of every sampled token at the working weights, by teacher forcing."""
    decoding = _make_decoding(state, round_index)
    model = state.model
    margins = [torch.zeros(1)]  # so that the result has a maximum even without any token
    documents = [
        (group.row.tokens, rollout, decoding.noise.locate(sample, number, len(rollout)))
        for sample, group in enumerate(groups, first)
        for number, rollout in enumerate(group.rollouts)
        if group.row is not None and len(rollout)
    ]
    if not documents:
        return margins[0]
    packed = pack_documents(documents, count_positions(state.config))
    parts = (torch.split(part_bt.to(state.device), state.micro_batch) for part_bt in packed)
    for tokens_bt, windows_bt in zip(*parts, strict=True):
        inputs_bt, labels_bt = split_tokens(tokens_bt)
        with emulate_if_slow(precision.dtype, state.device), precision.autocast(state.device):
            columns = (model.hidden(inputs_bt), labels_bt[..., None], windows_bt)
            chunks = (torch.split(part[labels_bt >= 0], POSITIONS_AT_ONCE) for part in columns)
            for hidden_nd, labels_n1, windows_n in zip(*chunks, strict=True):
                scores_nv = decoding.score(model.project(hidden_nd), windows_n)
                own_n = scores_nv.gather(1, labels_n1)[:, 0]
                best_other_n = scores_nv.scatter_(1, labels_n1, -torch.inf).amax(1)
                margins.append((own_n - best_other_n).cpu())
        pause(len(tokens_bt))
    return torch.cat(margins)


def compare_margins(theirs_n: Tensor | None, ours_n: Tensor, *, has_experts: bool) -> float:
    """Return how far off the sampled tokens are, as a multiple of the limit.

    `ours_n` are the margins of a replay. If `theirs_n` is None, the result measures their deficits,
    that is, how badly the published tokens fit the replay. In a mixture-of-experts model no single
    token can exceed the limit, since rounding may send it to other experts.

    Otherwise `theirs_n` are the margins of a second replay, and the result measures how far
    rounding has moved them.
    """
    if theirs_n is not None:  # the sum of deficits grows with the square of the error
        error = float((theirs_n - ours_n).abs().max())
        return error + error**2
    deficits_n = (-ours_n).clamp(0, _MAX_DEFICIT if has_experts else None)
    allowed = _SPARE_DEFICIT + _MEAN_DEFICIT * len(deficits_n)
    return max(float(deficits_n.max()) / _MAX_DEFICIT, float(deficits_n.sum()) / allowed)


def _read_rows(state: TrainingState, samples_bt: Samples) -> list[PromptRow | None]:
    """Decode each sample; None for one that is invalid, or too long to complete."""
    config = state.config
    room = count_positions(config) - config.objective.max_completion_length
    has_conversations = config.objective.traits.has_teacher and not config.data.row_bytes
    if has_conversations:  # a sample's last token is the first of the next
        rows = map(decode_conversation, samples_bt[:, : count_positions(config)])
    else:
        rows = map(decode_prompt, samples_bt)
    return [row if row is not None and len(row.tokens) <= room else None for row in rows]


def _read_prompts(state: TrainingState, samples_bt: Samples) -> list[PromptRow | None]:
    """Decode each sample's prompt, without any reply."""
    return [row and row._replace(reply=None) for row in _read_rows(state, samples_bt)]


def _plan_rows(state: TrainingState, samples_bt: Samples, first: int) -> list[PromptRow | None]:
    """Decode assigned samples into the prompts to complete, and any anchors."""
    return apply_curriculum(state.config, _read_rows(state, samples_bt), first)


def _needs_rollouts(row: PromptRow | None) -> TypeGuard[PromptRow]:
    return row is not None and row.reply is None


def _sample(
    state: TrainingState,
    rows: Sequence[PromptRow | None],
    first: int,
    round_index: int,
    precision: Precision,
) -> list[list[Ids]]:
    """Return the rollouts of each row; those of an anchor or an unusable one are empty."""
    size = state.config.objective.num_generations
    longest = state.config.objective.max_completion_length
    prompts = [
        Prompt(at, row.tokens, longest, size)
        for at, row in enumerate(rows, first)
        if _needs_rollouts(row)
    ]
    drawn = iter(sample_in_batches(state, prompts, _make_decoding(state, round_index), precision))
    return [
        [next(drawn) if _needs_rollouts(row) else _NO_TOKENS for _ in range(size)] for row in rows
    ]


def _make_decoding(state: TrainingState, round_index: int) -> Decoding:
    noise = Noise(state.run_id, round_index, state.config.model.vocab_size, state.device)
    return Decoding(noise, state.config.objective.stop_tokens, state.config.objective.temperature)
