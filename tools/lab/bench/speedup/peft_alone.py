"""The fine-tuning rival: peft and `torch.optim.AdamW` on one machine.

Its arguments are a job's file and the base model's dtype.
It imports nothing of psyche-p2p, whose start-up would count against it.
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypedDict

import torch
import torch.nn.functional as F
from peft import LoraConfig, get_peft_model
from torch import Tensor
from transformers import AutoModelForCausalLM


class Job(TypedDict):
    """A run's samples and hyperparameters."""

    base: str
    rank: int
    alpha: float
    seed: int
    adamw: dict[str, Any]
    max_grad_norm: float
    micro_batch: int
    rounds: list[tuple[float, Tensor, Tensor]]
    """Each step's learning rate, inputs and targets."""


def load_base(base: str, dtype: str = "float32") -> Any:
    return AutoModelForCausalLM.from_pretrained(base, dtype=dtype, trust_remote_code=False)


def add_adapters(job: Job, dtype: str = "float32") -> Any:
    """Load the base model, and give it new adapters."""
    torch.manual_seed(job["seed"])
    lora = LoraConfig(r=job["rank"], lora_alpha=job["alpha"], target_modules="all-linear")
    return get_peft_model(load_base(job["base"], dtype), lora)


def split_loss(model: Any, inputs_bt: Tensor, targets_bt: Tensor, size: int) -> Iterator[Tensor]:
    """Yield each micro-batch's share of the mean loss over the predicted tokens."""
    predicted = int((targets_bt >= 0).sum())
    for begin in range(0, len(inputs_bt), size):
        logits_btv = model(input_ids=inputs_bt[begin : begin + size], use_cache=False).logits
        targets_n = targets_bt[begin : begin + size].flatten()
        yield F.cross_entropy(logits_btv.flatten(0, 1), targets_n, reduction="sum") / predicted


def train(model: Any, job: Job) -> None:
    """Take the job's steps."""
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(parameters, **job["adamw"])
    for index, (rate, inputs_bt, targets_bt) in enumerate(job["rounds"]):
        optimizer.zero_grad()
        for loss in split_loss(model, inputs_bt, targets_bt, job["micro_batch"]):
            loss.backward()  # type: ignore[no-untyped-call]
        if job["max_grad_norm"]:
            torch.nn.utils.clip_grad_norm_(parameters, job["max_grad_norm"])
        optimizer.param_groups[0]["lr"] = rate
        optimizer.step()
        print(f"peft: step {index + 1} of {len(job['rounds'])}", file=sys.stderr)


if __name__ == "__main__":
    torch.set_num_threads(1)
    path = Path(sys.argv[1])
    loaded = torch.load(path)
    adapted = add_adapters(loaded, dtype=sys.argv[2])
    train(adapted, loaded)
    adapted.save_pretrained(path.with_name("adapter"))
