"""A user's dataset on its way into a run directory, for `run create` and `run continue`.

Of a large dataset, a run with a budget takes only what it needs: files in a seeded order, until
twice the budget is kept. The held-out samples are drawn from that part, like those to train on.
"""

import math
from dataclasses import replace
from pathlib import Path

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.text import round_off
from psyche_p2p.config import RunConfig
from psyche_p2p.config.objectives import find_traits
from psyche_p2p.data.prepare.documents import LARGE_BYTES
from psyche_p2p.data.prepare.encoders import Encoder
from psyche_p2p.data.prepare.preparation import Preparation, plan_preparation, plan_prompts, prepare
from psyche_p2p.data.prepare.records import Content
from psyche_p2p.data.samples import Permutation
from psyche_p2p.data.tokens import DatasetInfo, describe_skipped, read_dataset_info
from psyche_p2p.runs.creation.request import Dataset
from psyche_p2p.runs.progress import Progress

_BUDGETS_READ = 2
"""The tokens that are kept of a large dataset, as a multiple of the budget. The surplus supplies
the held-out samples, and lets the owner raise the budget without a second pass.
"""


def plan_dataset(
    dataset: Dataset, encoder: Encoder, objective: str | None, *, has_lora: bool
) -> Preparation:
    """Plan a dataset's tokenization. With an `objective` of None, its columns decide the objective.

    Raises:
        ConfigError: There is no such objective.
        DataError: The data is unreadable, or such a run cannot train on it.
    """
    traits = None if objective is None else find_traits(objective)
    # The columns cannot tell prompts from chats, since questions and answers are both.
    if traits is not None and traits.has_rollouts:
        return plan_prompts([dataset.place], encoder, dataset.selection)
    plan = plan_preparation([dataset.place], encoder, dataset.field, dataset.selection)
    has_pairs = plan.content is Content.PAIR
    if traits is not None and traits.has_pairs != has_pairs:
        found = "preference pairs" if has_pairs else "no columns `chosen` and `rejected`"
        or_column = ", or a column with --field" if has_pairs else ""
        cause = f"the objective is {objective}, and the data has {found}"
        raise DataError(
            cause, f"choose other data{or_column}, or `run create --objective {plan.objective}`"
        )
    if has_pairs and not has_lora:
        raise DataError(
            "preference pairs need a frozen reference model", "create a run without --full"
        )
    return plan


def is_large(plan: Preparation) -> bool:
    """Return whether a budget limits how much of a dataset is read."""
    return plan.size_bytes > LARGE_BYTES


def limit_to_budget(plan: Preparation, budget_tokens: int | None, config: RunConfig) -> Preparation:
    """Give a plan the run's limits: the model's context, and for a large dataset any budget."""
    plan = replace(plan, context_tokens=config.model.max_seq_len)
    if budget_tokens is None or not is_large(plan):
        return plan
    # Files are often sorted by source or date, so the first ones would be a biased part. A
    # successor gets an order of its own, and so not just the files that its predecessor had.
    label = f"files after {config.resume.tokens} tokens"
    order = Permutation(len(plan.sources), config.data.shuffle_seed, label)
    sources = [plan.sources[order[index]] for index in range(order.size)]
    return replace(plan, sources=sources, enough_tokens=_BUDGETS_READ * budget_tokens)


def tokenize_dataset(
    plan: Preparation, folder: Path, length: int, row_bytes: int, seed: int, progress: Progress
) -> DatasetInfo:
    """Tokenize a dataset into `folder`, resuming earlier work.

    Chats, pairs and prompts are aligned to samples of `length` tokens. Plain text is not.
    `row_bytes` is the room for a prompt's row beside them. `seed` shuffles chats and pairs.
    """
    if plan.content is not Content.TEXT:
        plan = replace(plan, sample_tokens=length + row_bytes, shuffle_seed=seed)
    if plan.content is Content.PROMPT and plan.enough_tokens is not None:
        # A prompt counts as `length` tokens of the budget, and is encoded with its row.
        prompts = math.ceil(plan.enough_tokens / length)
        plan = replace(plan, enough_tokens=prompts * plan.sample_tokens)
    size = f"{round_off(plan.size_bytes / 1e9)} GB"
    progress.report_skipped(plan.left_out)
    if is_large(plan) and plan.enough_tokens is None:
        progress.on_message(f"tokenizing all {size} of data; set --tokens to read only a part")
    with progress.track_bytes("preparing", plan.size_bytes) as on_done:
        prepare(plan, folder, on_done=on_done)
    dataset = read_dataset_info(folder)
    for line in describe_skipped(dataset.skipped):
        progress.on_message(line)
    if dataset.longest_row > plan.sample_tokens:
        progress.on_message(plan.advise_length(dataset.longest_row))
    if dataset.is_truncated:
        progress.on_message(
            f"stopped reading after {dataset.text_bytes / 1e6:,.1f} MB of text, which covers twice "
            f"the budget; the rest of the {size} is unused, even if the budget is raised later"
        )
    return dataset
