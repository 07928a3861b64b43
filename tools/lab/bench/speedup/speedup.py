"""The group of commands. Its parts load on demand, since some import transformers."""

from __future__ import annotations

import click

from psyche_p2p.cli import LazyCommand, LazyGroup

PARTS = {
    "first": (
        "first",
        "The README's command on 200 chats against SFTTrainer: answers, loss, time.",
    ),
    "finetune": ("finetune", "LoRA on two real peers against peft on one core."),
    "grpo": ("grpo", "GRPO on two real peers against TRL on one core."),
    "pretrain": ("pretrain", "2 to 8 peers against one machine, DDP and DiLoCo."),
    "peers": ("peers", "The gain of 8 and 32 peers from the outer momentum and the decay."),
    "preset": ("preset", "The recipe of fineweb-124m against an untuned one, and its helpers."),
    "parity": ("recipes", "The loss of three unequal peers against peft's, at 8 bits."),
    "lora-rate": ("recipes", "The default learning rate of LoRA against others."),
}


@click.group(
    cls=LazyGroup,
    lazy={
        name: LazyCommand(f"lab.bench.speedup.{module}:{name.replace('-', '_')}", text)
        for name, (module, text) in PARTS.items()
    },
    epilog="Example: tools/bench speedup pretrain --quick --check",
)
def bench() -> None:
    """Measure the time to equal held-out loss, against a tuned single machine."""
