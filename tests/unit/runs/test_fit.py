"""The cards that can train a LoRA run: the default quantization, the plan, and the docs' table."""

import math
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab.gpu.trace import make_run

from psyche_p2p.common.text import round_off
from psyche_p2p.config import Quantization, RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.spec.lora import without_adapter
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.runs.creation.fit import CardFit, fit_base, fit_card
from psyche_p2p.runs.creation.lora_defaults import choose_quantization
from psyche_p2p.runs.creation.sample_length import _extend_length
from psyche_p2p.runs.creation.summary import summarize
from tests.unit.runs.test_plan import make_planner

pytestmark = pytest.mark.slow

HOW_TO = Path(__file__).parents[3] / "docs" / "how-to" / "choose.md"
ROWS = (("1B", "none"), ("8B", "none"), ("8B", "nf4"), ("32B", "nf4"), ("70B", "nf4"))
CARDS_GB = (6, 8, 12, 24)


def make_lora_run(name: str, quantization: str) -> RunConfig:
    """Return a run on a published model's shape, whose one file is in bf16."""
    config = make_run(name, "adamw", rank=8)
    size_bytes = 2 * count_parameters(without_adapter(config.model))
    files = (f"model.safetensors {size_bytes} {'0' * 64}",)
    changes = {"model.lora.files": files, "model.lora.quantization": quantization}
    return with_changes(config, changes)


def show_cell(card: CardFit | None) -> str:
    if card is None:
        return "too small"
    ram = f"{math.ceil(card.ram_bytes / 1e9)} GB"
    if not card.offloaded_layers:
        return f"resident; {ram}"
    return f"{card.step_ratio[0]:g} to {card.step_ratio[1]:g}; {ram}"


def list_table() -> Iterator[str]:
    cards = [f"{size} GB GPU" for size in CARDS_GB]
    rows = [["Model", "Quantization", "Download", "Disk", *cards], ["---"] * (4 + len(cards))]
    for name, quantization in ROWS:
        config = make_lora_run(name, quantization)
        base = fit_base(config)
        sizes = [f"{round_off(size / 1e9)} GB" for size in (base.download_bytes, base.disk_bytes)]
        cells = [show_cell(fit_card(config, size)) for size in CARDS_GB]
        rows.append([name, f"`{quantization}`", *sizes, *cells])
    return (f"| {' | '.join(row)} |" for row in rows)


def describe_gpus(config: RunConfig) -> str:
    lines = "\n".join(summarize(config, make_planner()).lines)
    return lines[lines.index("GPUs:") :].partition("\nwarning")[0]


def test_samples_grow_only_as_far_as_a_card_of_12_gb_holds_them() -> None:
    config = make_lora_run("8B", "nf4")
    length = _extend_length(config, 1024, row_lengths=[100_000])
    for tokens, offloads in ((length, False), (length + 32, True)):
        card = fit_card(with_changes(config, {"data.sequence_length": tokens}), 12)
        assert card is not None
        assert bool(card.offloaded_layers) == offloads
    assert _extend_length(make_run("8B", "adamw"), 1024, row_lengths=[2000]) == 1024


def test_docs_have_the_computed_table() -> None:
    computed = "\n".join(list_table())
    assert computed in HOW_TO.read_text(), f"{HOW_TO.name} should say:\n{computed}"


def test_plan_names_the_gpus_for_a_quantized_base() -> None:
    plan = describe_gpus(make_lora_run("8B", "nf4"))
    assert "with 8 GB of RAM, offloading makes a step take 1.2 to 1.8 times as long" in plan
    assert "12 GB of GPU memory and 2 GB of RAM are enough without offloading" in plan


@pytest.mark.parametrize(("name", "card_gb"), [("8B", 6), ("32B", 12), ("70B", 12)])
def test_small_card_joins_in_nf4(name: str, card_gb: int) -> None:
    least = fit_base(make_lora_run(name, "nf4")).cards[0]
    assert least.card_gb <= card_gb
    assert 1 < least.step_ratio[0] < least.step_ratio[1]


@pytest.mark.parametrize("stated", ["none", "nf4"])
def test_default_is_nf4_where_the_stored_values_would_be_offloaded_on_12_gb(stated: str) -> None:
    assert choose_quantization(make_lora_run("1B", stated)) is Quantization.NONE
    assert choose_quantization(make_lora_run("8B", stated)) is Quantization.NF4


def test_plan_of_grpo_promises_no_speed_for_offloading() -> None:
    config = make_lora_run("8B", "nf4")
    objective = config.objective.model_copy(update={"name": "grpo", "rewards": ("json",)})
    text = describe_gpus(config.model_copy(update={"objective": objective}))
    assert "too slow for GRPO" in text
    assert "times as long" not in text


def test_plan_offers_no_quantization_if_the_smallest_gpu_holds_the_model() -> None:
    assert "nf4" not in describe_gpus(make_lora_run("135M", "none"))
    assert "nf4" in describe_gpus(make_lora_run("8B", "none"))


def test_plan_says_when_no_card_can_join() -> None:
    config = with_changes(make_lora_run("70B", "nf4"), {"data.sequence_length": 131_072})
    assert "no GPU has enough memory; lower --sequence-length" in describe_gpus(config)
