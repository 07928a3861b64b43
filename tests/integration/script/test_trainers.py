"""What a Trainer's settings become: accepted, compared, or refused with what to write instead."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.config import canonical_bytes, decode_run_config
from psyche_p2p.coordinator.state.rules import rules_of
from psyche_p2p.coordinator.state.schedule import (
    compute_learning_rate_bits,
    learning_rate_from_bits,
)
from psyche_p2p.script.loaders import Part
from psyche_p2p.script.trainer import read_trainer

pytestmark = pytest.mark.filterwarnings("ignore")  # transformers' and peft's
ROWS = [{"input_ids": [index + 1] * 3, "labels": [index + 1] * 3} for index in range(21)]
EVALUATING = {"eval_strategy": "epoch", "save_strategy": "epoch"}


class _Stream(torch.utils.data.IterableDataset):  # type: ignore[misc]
    def __iter__(self) -> Any:
        return iter(ROWS)


@pytest.fixture(autouse=True)
def _work_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def make_model(layers: int = 1, adapter: str = "default", alpha: int = 8, **config: Any) -> Any:
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1, "vocab_size": 32}
    llama = transformers.LlamaConfig(num_hidden_layers=layers, **sizes, **config)
    lora = LoraConfig(r=1, lora_alpha=alpha, target_modules="all-linear", task_type="CAUSAL_LM")
    return get_peft_model(transformers.LlamaForCausalLM(llama), lora, adapter)


def make_trainer(
    model: Any = None, rows: Any = ROWS, kind: Any = transformers.Trainer, **settings: Any
) -> Any:
    sizes = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
    arguments = transformers.TrainingArguments("out", use_cpu=True, **sizes | settings)
    return kind(model or make_model(), arguments, train_dataset=rows, eval_dataset=ROWS)


@pytest.mark.parametrize(
    "settings",
    [
        {"optim": "adamw_8bit"},
        {"optim": "paged_adamw_8bit"},
        {"optim": "paged_adamw_32bit"},
        {"optim": "adamw_torch_fused"},
        {"load_best_model_at_end": True, **EVALUATING},
        {"max_grad_norm": None},
        {"lr_scheduler_type": "constant_with_warmup", "warmup_steps": 0.1},
    ],
)
def test_common_settings_are_accepted(settings: dict[str, Any]) -> None:
    recipe, _, steps, _ = read_trainer(make_trainer(**settings))
    recipe.require_same(recipe.configure(steps))
    assert steps == 18


@pytest.mark.parametrize("given", [{"min_lr": 1e-5}, {"min_lr_rate": 0.2}])
def test_minimum_rate_ends_the_schedule(given: dict[str, float]) -> None:
    trainer = make_trainer(lr_scheduler_type="cosine_with_min_lr", lr_scheduler_kwargs=given)
    schedule = read_trainer(trainer)[0].configure(9).schedule
    assert schedule.kind == "cosine"
    assert schedule.final_ratio == pytest.approx(0.2)


@pytest.mark.nightly
def test_any_adapter_name_and_eighty_layers_make_a_run() -> None:
    recipe, _, steps, _ = read_trainer(make_trainer(make_model(80, "my-lora ü")))
    config = decode_run_config(canonical_bytes(recipe.configure(steps)), "test")
    assert len(config.model.pretrained.tensors) == 1120


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"optim": "adafactor"}, 'optimizer Adafactor; use .*optim="adamw_torch"'),
        ({"lr_scheduler_type": "inverse_sqrt"}, "'inverse_sqrt'; use one of constant"),
        ({"lr_scheduler_kwargs": {"num_cycles": 2}}, "num_cycles; leave it out"),
        ({"auto_find_batch_size": True}, "choose per_device_train_batch_size"),
    ],
)
def test_refusal_says_what_to_write(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read_trainer(make_trainer(**settings))


@pytest.mark.parametrize(
    ("model", "settings", "message"),
    [
        ({"alpha": 16}, {}, "lora_alpha is 16 in this script, 8 in the run"),
        ({"id2label": {0: "no", 1: "yes"}}, {}, "id2label is {0: 'no', 1: 'yes'} in this script"),
        ({}, {"seed": 1}, "seed is 1 in this script, 42 in the run"),
        ({}, {"gradient_accumulation_steps": 1}, "with accumulation is 2 in this script, 4 in"),
    ],
)
def test_difference_is_named(model: dict[str, Any], settings: dict[str, Any], message: str) -> None:
    run = read_trainer(make_trainer())[0].configure(18)
    with pytest.raises(ConfigError, match=message):
        read_trainer(make_trainer(make_model(**model), **settings))[0].require_same(run)


def test_second_card_on_either_machine_names_its_remedy() -> None:
    trainer = make_trainer()
    trainer.args._n_gpu = 2
    one, two = (read_trainer(each)[0] for each in (make_trainer(), trainer))
    for host, guest in ((one, two), (two, one)):
        with pytest.raises(ConfigError, match="CUDA_VISIBLE_DEVICES"):
            guest.require_same(host.configure(18))


def test_offloaded_model_is_refused() -> None:
    make_model().unload().save_pretrained("model")
    model = transformers.AutoModelForCausalLM.from_pretrained(
        "model", device_map={"model": "cpu", "lm_head": "disk"}, offload_folder="disk"
    )
    with pytest.raises(ConfigError, match="device_map offloads; load it on one device"):
        read_trainer(make_trainer(get_peft_model(model, LoraConfig())))


class _OwnSchedule(transformers.Trainer):  # type: ignore[misc]
    def create_scheduler(self, num_training_steps: int) -> Any:
        return super().create_scheduler(max(num_training_steps, 20))


def test_subclass_may_only_make_the_schedule_that_its_arguments_name() -> None:
    read_trainer(make_trainer(kind=_OwnSchedule, max_steps=20))
    with pytest.raises(ConfigError, match="a scheduler object"):
        read_trainer(make_trainer(kind=_OwnSchedule, max_steps=19))


@pytest.mark.parametrize("kind", ["constant_with_warmup", "linear", "cosine"])
def test_each_step_has_the_rate_that_it_has_alone(kind: str) -> None:
    trainer = make_trainer(lr_scheduler_type=kind, warmup_steps=0.2)
    recipe, _, steps, _ = read_trainer(trainer)
    rules = rules_of(recipe.configure(steps))
    factor = trainer.create_scheduler(steps).lr_lambdas[0]
    for step in range(steps):
        bits = compute_learning_rate_bits(rules, range(4 * step, 4 * step + 4))
        assert learning_rate_from_bits(bits) == pytest.approx(recipe.learning_rate * factor(step))


def list_steps(trainer: Any, cut: int) -> list[list[int]]:
    """Return the rows of each step, as two machines read them that divide it after `cut` parts."""
    _, loader, steps, _ = read_trainer(trainer)
    size, rows = loader.parts_per_step, []
    for first in range(0, steps * size, size):
        shares = (range(first, first + cut), range(first + cut, first + size))
        batches = (batch for share in shares for batch in loader.read(share).inputs)
        rows.append([row for batch in batches for row in batch["input_ids"][:, 0].tolist()])
    return rows


def record_steps(trainer: Any) -> list[list[int]]:
    """Return the rows of each step, as the trainer takes them alone."""
    steps: list[list[int]] = []
    get_batch_samples = trainer.get_batch_samples

    def record(*arguments: Any) -> Any:
        batches, items = get_batch_samples(*arguments)
        steps.append([row for batch in batches for row in batch["input_ids"][:, 0].tolist()])
        return batches, items

    trainer.get_batch_samples = record
    trainer.train()
    return [rows for rows in steps if rows]


@pytest.mark.parametrize(
    "settings",
    [{}, {"data_seed": 7}, {"dataloader_drop_last": True}, {"rows": _Stream(), "max_steps": 15}],
)
def test_shares_make_up_the_steps_of_one_machine(settings: dict[str, Any]) -> None:
    """Three epochs, each with a short last step."""
    alone = record_steps(make_trainer(**settings))
    assert list_steps(make_trainer(**settings), cut=1) == alone


def test_smaller_micro_batch_on_one_machine_keeps_the_order() -> None:
    small = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 4}
    read_trainer(make_trainer(**small))[0].require_same(
        read_trainer(make_trainer())[0].configure(9)
    )
    assert list_steps(make_trainer(**small), cut=3) == list_steps(make_trainer(), cut=1)


def test_grouping_by_length_is_the_same_on_every_machine() -> None:
    """That sampler draws from torch's global generator, whose state differs between machines."""
    first, second = (make_trainer(train_sampling_strategy="group_by_length") for _ in range(2))
    rows = list_steps(first, cut=1)
    torch.rand(5)
    assert list_steps(second, cut=2) == rows
    assert sorted(row for step in rows[:6] for row in step) == list(range(1, 22))


def test_stream_serves_rows_that_are_dealt_again() -> None:
    _, loader, _, _ = read_trainer(make_trainer(rows=_Stream(), max_steps=40))
    first = loader.read(range(4, 6)).inputs[0]["input_ids"]
    loader.read(range(150, 152))
    assert torch.equal(loader.read(range(4, 6)).inputs[0]["input_ids"], first)


class _OwnLoss(transformers.Trainer):  # type: ignore[misc]
    def compute_loss(self, *arguments: Any, **named: Any) -> Any:
        return super().compute_loss(*arguments, **named)


def test_unknown_loss_keeps_its_micro_batches() -> None:
    _, loader, _, _ = read_trainer(make_trainer(kind=_OwnLoss))
    assert (loader.part, loader.parts_per_step) == (Part.MICRO_BATCH, 2)
    assert loader.explain_indivisible() is None
    _, loader, _, _ = read_trainer(make_trainer(kind=_OwnLoss, gradient_accumulation_steps=1))
    assert "gradient_accumulation_steps" in (loader.explain_indivisible() or "")
