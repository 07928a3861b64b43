"""A user's dataset on its way into a run directory, for `run create` and `run continue`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from psyche_p2p.common.errors import DataError
from psyche_p2p.data.prepare.encoders import Encoder
from psyche_p2p.data.prepare.preparation import Preparation, plan_preparation, plan_prompts, prepare
from psyche_p2p.data.prepare.records import Content
from psyche_p2p.data.tokens import DatasetInfo, read_dataset_info
from psyche_p2p.runs.progress import Progress
from psyche_p2p.runs.request import Dataset


def plan_dataset(
    dataset: Dataset, encoder: Encoder, objective: str | None, *, has_lora: bool
) -> Preparation:
    """Plan a dataset's tokenization. With an `objective` of None, its columns decide the objective.

    Raises:
        DataError: The data is unreadable, or such a run cannot train on it.
    """
    if objective == "grpo":  # the columns cannot tell: questions and answers are also chats
        return plan_prompts([dataset.place], encoder, dataset.selection)
    plan = plan_preparation([dataset.place], encoder, dataset.field, dataset.selection)
    has_pairs = plan.content is Content.PAIR
    if objective not in (None, plan.objective):
        found = "preference pairs" if has_pairs else "no columns `chosen` and `rejected`"
        or_column = ", or a column with --field" if has_pairs else ""
        cause = f"the objective is {objective}, and the data has {found}"
        raise DataError(cause, f"choose another --objective{or_column}")
    if has_pairs and not has_lora:
        raise DataError("preference pairs need a frozen reference model", "add --lora-rank 8")
    return plan


def tokenize_dataset(
    plan: Preparation, folder: Path, length: int, progress: Progress
) -> DatasetInfo:
    """Tokenize a dataset into `folder`, resuming earlier work.

    Chats, pairs and prompts are aligned to samples of `length` positions. Plain text is not.
    """
    if plan.content is not Content.TEXT:
        plan = replace(plan, sample_tokens=length)
    progress.report_skipped(plan.left_out)
    with progress.track_bytes("preparing", plan.size_bytes) as on_done:
        prepare(plan, folder, on_done=on_done)
    dataset = read_dataset_info(folder)
    progress.report_lost_rows(dataset.skipped)
    return dataset
