"""The time and memory that `run create` prints, and a trainer's speed, with real models."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from lab.bench.training.plan import create_run

from tests.support.lab.programs import run_bench
from tests.support.paths import ROOT

SMOL = ("--from", "HuggingFaceTB/SmolLM2-135M-Instruct")
TEXT = ("--data", str(ROOT / "docs" / "concepts"))
FEW_HELD_OUT = ("--set", "data.heldout_fraction=0.01")


def two_rounds(length: int) -> tuple[str, ...]:
    """In the second round, the first one's update is pending and applied beside the training."""
    return ("--batch-size=2", f"--sequence-length={length}", f"--tokens={4 * length}")


SHAPES = {
    "full": (*SMOL, *TEXT, *FEW_HELD_OUT, *two_rounds(1024)),
    "lora": (*SMOL, *TEXT, *FEW_HELD_OUT, "--lora-rank=8", *two_rounds(512)),
    "gpt2": ("--from", "distilbert/distilgpt2", *TEXT, *FEW_HELD_OUT, *two_rounds(256)),
    "small": ("small", "--tokens=10000"),
    "nano": ("nano", "--tokens=6200"),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_printed_memory_is_at_most_30_percent_above_the_peak(shape: str) -> None:
    results = run_bench("plan", "--", *SHAPES[shape])
    assert 1 <= results["plan.memory"]["value"] <= 1.3, results


@pytest.mark.parametrize(("shape", "limit_gb"), [("full", 4.7), ("lora", 1.65)])
def test_peer_stays_within_max_memory(shape: str, limit_gb: float) -> None:
    results = run_bench("plan", "--max-memory", limit_gb, "--", *SHAPES[shape])
    assert results["plan.memory"]["value"] >= 1, results


@pytest.mark.alone
def test_run_of_ten_minutes_ends_within_30_percent() -> None:
    """A ratio of two timings: it holds while the machine's load stays the same."""
    results = run_bench("plan", "--", *SMOL, *TEXT, "--minutes=10", "--sequence-length=256")
    assert 0.7 <= results["plan.duration"]["taken_s"] / 600 <= 1.3, results
    assert results["plan.silence"]["value"] <= 5, results


def test_lora_on_chats_is_as_fast_as_peft(tmp_path: Path) -> None:
    with (tmp_path / "chats.jsonl").open("w") as file:
        for number in range(300):
            question = {"role": "user", "content": f"Which ship lies at pier {number} of the port?"}
            answer = {
                "role": "assistant",
                "content": f"That is ship number {7 * number}.",
            }
            print(json.dumps({"messages": [question, answer]}), file=file)
    create_run((*SMOL, "--data", str(tmp_path / "chats.jsonl"), "--lora-rank=8"), tmp_path / "run")
    assert run_bench("speed", tmp_path / "run")["speed.ratio"]["value"] >= 1


def test_full_fine_tuning_reaches_90_percent_of_adamw(tmp_path: Path) -> None:
    """The batch and the length are the defaults for a dataset of 0.2M to 5M tokens."""
    create_run((*SMOL, *TEXT, "--batch-size=16", "--sequence-length=1024"), tmp_path / "run")
    assert run_bench("speed", tmp_path / "run", "--samples=2")["speed.ratio"]["value"] >= 0.9
