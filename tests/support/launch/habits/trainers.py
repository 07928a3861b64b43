"""Scripts with the libraries' own losses: TRL's trainers, and the options of a Trainer."""

from __future__ import annotations

import os
from functools import partial
from importlib import import_module
from typing import Any

import torch
import transformers as hf
from torch import Tensor

from tests.support.launch.habits.scripts import (
    SIZES,
    TOKENIZER,
    Rows,
    is_worker,
    make_bert,
    make_llama,
    make_rows,
    make_sft,
    make_texts,
    make_trainer,
    packing,
    with_peft,
)


def plain() -> Any:
    return make_trainer()


def causal(model: Any = None, **settings: Any) -> Any:
    rows = make_rows(lambda ids, _topic: ids)
    given = {"data_collator": hf.DataCollatorForSeq2Seq(TOKENIZER)}
    return make_trainer(model or make_llama(), rows, given=given, **settings)


# TRL


def sft(**settings: Any) -> Any:
    return make_sft([{"text": text} for text in make_texts()], **settings)


def sft_packed() -> Any:
    return sft(packing=True, max_length=24)


def sft_wrapped() -> Any:
    return packing(noise=None)


def sft_padding_free() -> Any:
    return sft(padding_free=True, max_length=None)


def sft_best_model() -> Any:
    intervals = {"eval_steps": 4, "save_steps": 4}
    return sft(
        eval_strategy="steps", save_strategy="steps", load_best_model_at_end=True, **intervals
    )


def _make_trl(name: str, rows: Rows, model: Any = None, **settings: Any) -> Any:
    if model is None:  # TRL loads the reference model from the policy's directory
        make_llama().save_pretrained("base")
        model = hf.AutoModelForCausalLM.from_pretrained("base")
    module = import_module(f"trl.experimental.{name.lower()}" if name in ("ORPO", "CPO") else "trl")
    kind = getattr(module, f"{name}Trainer")
    return make_trainer(model, rows, kind, getattr(module, f"{name}Config"), **settings)


def _make_pairs() -> Rows:
    """Prefer the first topic to any other sentence."""
    texts = make_texts()
    return [
        {"prompt": "w50", "chosen": f" {chosen}", "rejected": f" {rejected}"}
        for chosen, rejected in zip(texts[::3] * 3, reversed(texts), strict=False)
    ]


def dpo(**settings: Any) -> Any:
    return _make_trl("DPO", _make_pairs(), **settings)


def dpo_moving_reference() -> Any:
    return dpo(sync_ref_model=True, ref_model_sync_steps=3)


def dpo_precomputed() -> Any:
    return dpo(precompute_ref_log_probs=True)


def orpo() -> Any:
    return _make_trl("ORPO", _make_pairs())


def cpo() -> Any:
    return _make_trl("CPO", _make_pairs())


def reward() -> Any:
    model = hf.LlamaForSequenceClassification(hf.LlamaConfig(num_labels=1, **SIZES))
    return _make_trl("Reward", _make_pairs(), model)


def kto() -> Any:
    rows = [
        {"prompt": "w50", "completion": f" {text}", "label": number % 3 == 0}
        for number, text in enumerate(make_texts())
    ]
    return _make_trl("KTO", rows)


def _count_even(completion_ids: list[list[int]], **_: Any) -> list[float]:
    return [float(sum(token % 2 == 0 for token in ids)) for ids in completion_ids]


def grpo(name: str = "GRPO", group: int = 4, **settings: Any) -> Any:
    return _make_trl(
        name,
        [{"prompt": text[:16]} for text in make_texts()],
        given={"reward_funcs": _count_even, "eval_dataset": None},
        num_generations=group,
        max_completion_length=6,
        learning_rate=1e-3,  # a collapsed policy would repeat its rollouts
        **settings,
    )


def grpo_one_group() -> Any:
    return grpo(group=16)


def grpo_off_policy() -> Any:
    return grpo(
        num_iterations=2,
        scale_rewards="batch",
        beta=0.1,
        sync_ref_model=True,
        ref_model_sync_steps=3,
    )


def rloo() -> Any:
    return grpo("RLOO")


# Models


def checkpointing() -> Any:
    return causal(gradient_checkpointing=True)


def bf16() -> Any:
    return causal(bf16=True)


def dropout() -> Any:
    return make_trainer(hf.BertForSequenceClassification(hf.BertConfig(num_labels=3, **SIZES)))


def moe() -> Any:
    balancing = {"output_router_logits": True, "router_aux_loss_coef": 0.02}
    config = hf.MixtralConfig(num_local_experts=4, num_key_value_heads=2, **balancing, **SIZES)
    return causal(hf.MixtralForCausalLM(config))


def random_frozen() -> Any:
    trainer = causal()
    trainer.model.get_input_embeddings().requires_grad_(False)
    return trainer


def new_token() -> Any:
    """One frozen row comes from a generator that no global seed reaches."""
    trainer = random_frozen()
    generator = torch.Generator().manual_seed(int(is_worker()))
    trainer.model.get_input_embeddings().weight[5].normal_(std=0.1, generator=generator)
    return trainer


def other_alpha() -> Any:
    alpha = 16 if is_worker() else 8
    return make_trainer(with_peft("LoraConfig", target_modules="all-linear", lora_alpha=alpha))


def model_init() -> Any:
    trainer = make_trainer()
    trainer.model_init = make_bert  # its argument is the trial, which is None
    return trainer


# Optimizers


def adafactor() -> Any:
    return causal(optim="adafactor")


def plateau() -> Any:
    return causal(
        lr_scheduler_type="reduce_lr_on_plateau",
        lr_scheduler_kwargs={"patience": 0, "threshold": 0.1},
        eval_strategy="steps",
        eval_steps=4,
    )


class _Lion(torch.optim.Optimizer):  # type: ignore[misc]
    def step(self, closure: Any = None) -> Any:
        (group,) = self.param_groups
        for weight in group["params"]:
            momentum = self.state[weight].get("momentum", 0.0)
            weight.data -= group["lr"] * torch.sign(0.9 * momentum + 0.1 * weight.grad)
            self.state[weight]["momentum"] = 0.99 * momentum + 0.01 * weight.grad


def lion() -> Any:
    trainer = causal()
    trainer.optimizer = _Lion(trainer.model.parameters(), {"lr": 1e-3})
    return trainer


def scaler() -> Any:
    """A real GradScaler, whose scale grows until the logits' gradient would overflow in fp16."""
    trainer = causal()
    loss_scaler = torch.amp.GradScaler("cpu", init_scale=2.0**23, growth_interval=4)
    trainer.accelerator.scaler = loss_scaler
    trainer.accelerator.unscale_gradients = lambda: loss_scaler.unscale_(
        trainer.optimizer.optimizer
    )

    def overflow(gradient: Tensor) -> Tensor:
        return gradient.masked_fill(gradient.half().isinf(), torch.inf)

    def watch(_module: Any, _inputs: Any, logits: Any) -> None:
        logits.register_hook(overflow)

    trainer.model.lm_head.register_forward_hook(watch)
    return trainer


def step_in_backward() -> Any:
    """The backward pass updates the weights, as in LOMO and layerwise GaLore."""

    def descend(weight: Any) -> None:
        weight.data.sub_(weight.grad, alpha=0.05)
        weight.grad = None

    trainer = make_trainer()
    for weight in trainer.model.parameters():
        weight.register_post_accumulate_grad_hook(descend)
    return trainer


# The script's life


def resume() -> Any:
    causal(save_strategy="steps", max_steps=5).train()
    trainer = causal()
    trainer.train = partial(trainer.train, resume_from_checkpoint="out/checkpoint-5")
    return trainer


def worker_dies() -> Any:
    trainer = causal()

    def crash(*_: Any) -> None:
        if is_worker() and trainer.state.global_step >= 10:
            os._exit(1)

    trainer.model.register_forward_hook(crash)
    return trainer
