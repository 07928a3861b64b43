"""Compare a training step of our transformer with transformers' Llama on the same weights.

Both run forward and backward on the same tokens, interleaved, under bf16 autocast (or in float32
with --float32). Ours uses `accumulate_gradients`, as training does; the baseline uses
`model(input_ids, labels=...)` with its default SDPA. Only ours has tiers.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import click
import torch

from lab.bench.report import median_ratio, report, time_in_turns
from psyche_p2p.cli.localnet_options import config_option
from psyche_p2p.config import load_run_config
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.gradients import Precision, accumulate_gradients
from psyche_p2p.model.nn.hf_config import to_hugging_face
from psyche_p2p.model.nn.transformer import Transformer, initial_model
from psyche_p2p.model.spec.tiers import UNIVERSAL


@click.command(help=__doc__, epilog="Example: tools/bench model --repeats 3")
@config_option("nanogpt-20m")
@click.option("--batch", default=4, show_default=True)
@click.option("--length", default=256, show_default=True)
@click.option("--threads", default=1, show_default=True)
@click.option("--repeats", default=9, show_default=True)
@click.option("--float32", is_flag=True, help="Instead of bfloat16.")
def bench(path: Path, batch: int, length: int, threads: int, repeats: int, float32: bool) -> None:
    torch.set_num_threads(threads)
    config = load_run_config(path).model
    precision = Precision.FLOAT32 if float32 else Precision.BFLOAT16
    generator = torch.Generator().manual_seed(0)
    tokens_bt = torch.randint(config.vocab_size, (batch, length + 1), generator=generator)
    ours = initial_model(config, 0)
    reference = _reference(ours)
    contenders: dict[str, Callable[[], object]] = {
        "hugging_face": lambda: _their_step(reference, tokens_bt, precision),
        "tier0": lambda: _our_step(ours, tokens_bt, precision),
    }
    for tier in range(1, config.max_tier + 1):
        sliced = initial_model(config, 0, Tier(tier))
        contenders[f"tier{tier}"] = partial(_our_step, sliced, tokens_bt, precision)
    seconds = time_in_turns(contenders, repeats, warm_up=2)
    details = {"precision": precision.value, "threads": threads}
    for name, times in seconds.items():
        per_kilotoken = statistics.median(times) * 1e6 / (batch * length)
        report(f"model.{name}_step", round(per_kilotoken, 1), "ms per 1k tokens", **details)
    for name in contenders:
        if name != "hugging_face":
            ratio = median_ratio(seconds["hugging_face"], seconds[name])
            report(f"model.{name}_vs_hugging_face", round(ratio, 3), "times faster", **details)


def _our_step(model: Transformer, tokens_bt: torch.Tensor, precision: Precision) -> float:
    model.zero_grad()
    return accumulate_gradients(model, tokens_bt, precision=precision)


def _their_step(model: Any, tokens_bt: torch.Tensor, precision: Precision) -> float:
    model.zero_grad()
    with precision.autocast(tokens_bt.device):
        inputs_bt = tokens_bt[:, :-1]  # as many positions as we run; it shifts the labels itself
        loss = model(inputs_bt, labels=inputs_bt).loss
    loss.backward()
    return float(loss.detach())


def _reference(ours: Transformer) -> Any:
    import transformers

    values = to_hugging_face(ours.config, UNIVERSAL, "float32")
    config = transformers.LlamaConfig(**{key: values[key] for key in values if key != "dtype"})
    reference = transformers.LlamaForCausalLM(config)
    reference.load_state_dict({k: v.clone() for k, v in ours.state_dict().items()}, strict=False)
    reference.tie_weights()
    return reference.train()
