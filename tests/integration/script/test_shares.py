"""A Trainer's shares: their gradient against that of the step alone, and their workers."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

import psyche_p2p
from psyche_p2p.script.parts import seeded_by
from psyche_p2p.script.trainer import read_trainer
from tests.support.habits.scripts import at_step, make_bert, make_llama, make_trainer
from tests.support.script_node import deal

pytestmark = pytest.mark.filterwarnings("ignore")  # transformers', and torch's of many workers


@pytest.fixture(autouse=True)
def _work_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def make_rows(*labelled: int) -> list[dict[str, list[int]]]:
    """Return rows with so many labels each."""
    rows = [list(range(5 * number + 4, 5 * number + 10)) for number in range(len(labelled))]
    return [
        {"input_ids": ids, "labels": [-100] * (6 - count) + ids[:count]}
        for ids, count in zip(rows, labelled, strict=True)
    ]


def make_mlm() -> Any:
    return make_bert(transformers.BertForMaskedLM)


def make_uncounted() -> Any:
    model = make_llama()
    model.accepts_loss_kwargs = False
    return model


@pytest.mark.parametrize(
    ("make_model", "accumulation", "labelled"),
    [
        (make_llama, 4, (0, 0, 0, 0, 5, 1, 3, 5)),
        (make_uncounted, 1, (0, 0, 1, 0, 1, 1, 5, 5)),
        (make_mlm, 1, (0, 0, 1, 0, 1, 1, 5, 5)),
        (make_mlm, 4, (2,) * 8),
    ],
)
def test_shares_add_up_to_the_gradient_alone(
    tmp_path: Path, make_model: Any, accumulation: int, labelled: tuple[int, ...]
) -> None:
    def make(max_grad_norm: float) -> Any:
        torch.manual_seed(0)
        return make_trainer(
            make_model(),
            given={"train_dataset": make_rows(*labelled)},
            per_device_train_batch_size=8 // accumulation,
            gradient_accumulation_steps=accumulation,
            train_sampling_strategy="sequential",
            max_grad_norm=max_grad_norm,
            max_steps=1,
        )

    with deal(tmp_path, range(2), range(2, 6), range(6, 8)) as dealer:
        psyche_p2p.attach(trainer := make(max_grad_norm=0.01))  # which is for their mean
        trainer.train()
    alone = make(max_grad_norm=0)
    at_step(alone, "on_pre_optimizer_step", 0, lambda: dealer.expect_gradient_of(alone.model))
    assert alone.train().global_step == 1


class _Augmented(torch.utils.data.Dataset):  # type: ignore[misc]
    version = 0

    def __len__(self) -> int:
        return 24

    def __getitem__(self, index: int) -> dict[str, Any]:
        with Path("readers").open("a") as file:
            file.write(f"{os.getpid()} ")
        noise = int(torch.randint(1 << 40, ()))
        return {"input_ids": torch.tensor([[index, noise, self.version]])[0]}


def open_loader(dataset: Any, workers: int) -> Any:
    given = {"train_dataset": dataset, "processing_class": None}
    trainer = make_trainer(
        given=given, per_device_train_batch_size=8, dataloader_num_workers=workers
    )
    return closing(read_trainer(trainer)[1])


def read(loader: Any, start: int, stop: int) -> list[list[int]]:
    """Return a share's indices, noise and versions."""
    with seeded_by(start):
        (batch,) = loader.read(range(start, stop), range(start + 8, stop + 8)).inputs
    return list(batch["input_ids"].T.tolist())


def test_workers_read_any_share_and_see_each_epochs_dataset() -> None:
    dataset = _Augmented()
    with open_loader(dataset, 2) as loader, open_loader(dataset, 0) as plain:
        assert loader.describe_data() == plain.describe_data()
        for start, stop in ((0, 4), (8, 15), (4, 8), (20, 24), (28, 32)):
            dataset.version = start // 24
            Path("readers").write_text("")
            indices, _, versions = read(loader, start, stop)
            assert str(os.getpid()) not in Path("readers").read_text().split()
            assert indices == read(plain, start, stop)[0]
            assert set(versions) == {dataset.version}


def test_workers_of_two_machines_read_their_halves_with_other_noise() -> None:
    noise = set()
    for first in (0, 4):
        with open_loader(_Augmented(), 2) as loader:
            for start in range(first, 24, 8):
                noise.update(read(loader, start, start + 4)[1])
            assert loader.reading.read_rows == 4 + 5 + 5, "with a row to spare"
    assert len(noise) == 24
