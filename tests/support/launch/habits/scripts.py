"""Small training scripts, each with one common habit. None of them knows of other machines.

Each function returns a trainer that is ready for `train()`.
"""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import tokenizers
import torch
import transformers as hf
from datasets import Dataset
from torch import nn

Rows = list[dict[str, Any]]
_WORDS = ["<pad>", "</s>", "<unk>", "<mask>", *(f"w{number}" for number in range(60))]
SIZES = {
    "vocab_size": len(_WORDS),
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "initializer_range": 0.1,
    "pad_token_id": 0,
    "eos_token_id": 1,
}
ARGUMENTS = {
    "output_dir": "out",
    "use_cpu": True,
    "bf16": False,
    "gradient_checkpointing": False,
    "disable_tqdm": True,
    "save_strategy": "no",
    "learning_rate": 1e-2,
    "per_device_train_batch_size": 16,
    "per_device_eval_batch_size": 100,
    "num_train_epochs": 2,
}
TEST_ROWS = 24
TRAIN_ROWS = 97  # an epoch's last batch has a single row


def is_worker() -> bool:
    return Path.cwd().name == "worker"


def _make_tokenizer() -> Any:
    numbers = {word: number for number, word in enumerate(_WORDS)}
    core = tokenizers.Tokenizer(tokenizers.models.WordLevel(numbers, "<unk>"))
    core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    special = zip(("pad_token", "eos_token", "unk_token", "mask_token"), _WORDS, strict=False)
    names = ["input_ids", "attention_mask"]
    return hf.PreTrainedTokenizerFast(
        tokenizer_object=core, model_input_names=names, **dict(special)
    )


TOKENIZER = _make_tokenizer()


def make_rows(label: Callable[[list[int], int], Any] = lambda _ids, topic: topic) -> Rows:
    """Return sentences on three topics, each of which has four favourite words."""
    dice = random.Random(0)
    rows = []
    for number in range(TEST_ROWS + TRAIN_ROWS):
        topic = number % 3
        words = [*range(4, 64), *list(range(4 + 4 * topic, 8 + 4 * topic)) * 20]
        ids = dice.choices(words, k=dice.randrange(6, 16))
        rows.append({"input_ids": ids, "labels": label(ids, topic)})
    return rows


def make_texts() -> list[str]:
    return [TOKENIZER.decode(row["input_ids"]) for row in make_rows()]


def make_bert(kind: Any = None) -> Any:
    dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    config = hf.BertConfig(num_labels=3, max_position_embeddings=32, **dropout, **SIZES)
    model = (kind or hf.BertForSequenceClassification)(config)
    # Softmax ignores this bias, so its gradient is rounding noise, which Adam turns into steps.
    model.bert.encoder.layer[0].attention.self.key.bias = None
    return model


def make_llama() -> Any:
    return hf.LlamaForCausalLM(hf.LlamaConfig(**SIZES))


def make_trainer(
    model: Any = None,
    rows: Rows | None = None,
    kind: Any = hf.Trainer,
    config: Any = hf.TrainingArguments,
    given: dict[str, Any] | None = None,
    **settings: Any,
) -> Any:
    """Return a trainer, by default of a classifier. `given` are further arguments of its class."""
    rows = rows or make_rows()
    data = {
        "train_dataset": Dataset.from_list(rows[TEST_ROWS:]),
        "eval_dataset": Dataset.from_list(rows[:TEST_ROWS]),
        "processing_class": TOKENIZER,
    }
    args = config(**ARGUMENTS | settings)
    return kind(model=model or make_bert(), args=args, **data | (given or {}))


def make_sft(rows: Rows, **settings: Any) -> Any:
    import trl

    return make_trainer(make_llama(), rows, trl.SFTTrainer, trl.SFTConfig, **settings)


def at_step(trainer: Any, event: str, step: int, action: Callable[[], object]) -> Any:
    """Add a callback that acts at an event, from a step on."""

    def act(_self: Any, _args: Any, state: Any, *_: Any, **__: Any) -> None:
        if state.global_step >= step:
            action()

    trainer.add_callback(type("Habit", (hf.TrainerCallback,), {event: act}))
    return trainer


# Data


def unseeded() -> Any:
    """It shuffles and splits with every global generator, and seeds none."""
    dice = random.Random(1)
    names = [dice.choice(["bad", "fair", "good"]) for _ in range(TEST_ROWS + TRAIN_ROWS)]
    classes = list(set(names))
    rows = [r | {"labels": classes.index(n)} for r, n in zip(make_rows(), names, strict=True)]
    random.shuffle(rows)
    split = Dataset.from_list(rows).shuffle().train_test_split(20)
    train, _ = torch.utils.data.random_split(split["train"], [96, 5])
    given = {
        "train_dataset": list(train),
        "eval_dataset": split["test"],
    }
    return make_trainer(given=given)


def labels() -> Any:
    names = ["bad", "fair", "good"]
    classes = list(set(names))
    return make_trainer(rows=make_rows(lambda _, topic: classes.index(names[topic])))


def own_generator() -> Any:
    """No global seed reaches it, so the worker has other rows."""
    rows = make_rows()
    order = np.random.default_rng(int(is_worker())).permutation(len(rows))
    return make_trainer(rows=[rows[index] for index in order])


def dated() -> Any:
    today = "w2" if is_worker() else "w1"
    TOKENIZER.chat_template = today + "{% for m in messages %} {{ m.content }}{% endfor %}"
    return make_sft([{"messages": [{"role": "user", "content": text}]} for text in make_texts()])


def workers() -> Any:
    return make_trainer(dataloader_num_workers=2)


def stream() -> Any:
    rows = Dataset.from_list(make_rows()[TEST_ROWS:]).to_iterable_dataset(2).shuffle(seed=0)
    return make_trainer(given={"train_dataset": rows}, max_steps=12, dataloader_num_workers=2)


# Losses


def masked() -> Any:
    """A third of the rows has no label, as when a long prompt has pushed out the answer."""
    rows = make_rows(lambda ids, topic: ids if topic else [-100] * len(ids))
    given = {"data_collator": hf.DataCollatorForSeq2Seq(TOKENIZER)}
    return make_trainer(make_llama(), rows, given=given, per_device_train_batch_size=2)


def mlm() -> Any:
    """Many a short row gets no mask. A row seeds its masks, which would move the loss by 0.1."""
    mask = hf.DataCollatorForLanguageModeling(TOKENIZER)

    def collate(rows: Rows) -> Any:
        torch.manual_seed(hash(tuple(rows[0]["input_ids"])))
        return mask(rows)

    return make_trainer(
        make_bert(hf.BertForMaskedLM),
        [{"input_ids": row["input_ids"]} for row in make_rows()],
        given={"data_collator": collate},
        per_device_train_batch_size=1,
        gradient_accumulation_steps=8,
    )


def tagging() -> Any:
    return make_trainer(
        make_bert(hf.BertForTokenClassification),
        make_rows(lambda ids, topic: [topic if number % 2 else -100 for number in ids]),
        given={"data_collator": hf.DataCollatorForTokenClassification(TOKENIZER)},
        label_smoothing_factor=0.1,
    )


class _WeightedTrainer(hf.Trainer):  # type: ignore[misc]
    def compute_loss(self, model: Any, inputs: Any, return_outputs: bool = False, **_: Any) -> Any:
        classes = inputs.pop("labels")
        outputs = model(**inputs)
        loss = nn.functional.cross_entropy(outputs.logits, classes, torch.tensor([1.0, 2.0, 3.0]))
        return (loss, outputs) if return_outputs else loss


def class_weights() -> Any:
    return make_trainer(
        kind=_WeightedTrainer, per_device_train_batch_size=4, gradient_accumulation_steps=4
    )


def diverging() -> Any:
    trainer = make_trainer()
    spoil = trainer.model.classifier.register_forward_hook
    return at_step(trainer, "on_step_begin", 5, lambda: spoil(lambda _, __, out: out * torch.nan))


def packing(noise: float | None = 5) -> Any:
    return make_sft(
        [{"text": text} for text in make_texts()],
        packing=True,
        packing_strategy="wrapped",
        max_length=12,
        neftune_noise_alpha=noise,
    )


def completions() -> Any:
    from peft import LoraConfig

    rows = [{"prompt": "w50 w51", "completion": f" {text}"} for text in make_texts()]
    lora = LoraConfig(target_modules="all-linear", use_dora=True, task_type="CAUSAL_LM")
    return make_sft(rows, given={"peft_config": lora}, gradient_checkpointing=True)


def preferences() -> Any:
    """The reference is the model with its adapter switched off, which freezes it for a moment."""
    import trl
    from peft import LoraConfig

    texts = make_texts()
    rows = [
        {"prompt": "w50", "chosen": f" {texts[3 * (i % 40)]}", "rejected": f" {text}"}
        for i, text in enumerate(texts)
    ]
    given = {"peft_config": LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM")}
    return make_trainer(make_llama(), rows, trl.DPOTrainer, trl.DPOConfig, given)


# Models


def with_peft(name: str, **config: Any) -> Any:
    import peft

    return peft.get_peft_model(make_bert(), getattr(peft, name)(task_type="SEQ_CLS", **config))


def lora_head() -> Any:
    model = with_peft("LoraConfig", target_modules="all-linear", lora_alpha=16)
    return make_trainer(model, lr_scheduler_type="cosine", warmup_steps=0.2)


def adalora() -> Any:
    model = with_peft("AdaLoraConfig", tinit=4, tfinal=4, total_step=14)
    trainer = make_trainer(model)

    def allocate() -> None:
        model.base_model.update_and_allocate(trainer.state.global_step)

    return at_step(trainer, "on_optimizer_step", 0, allocate)


def batch_norm() -> Any:
    model = make_bert()
    model.classifier = nn.Sequential(nn.BatchNorm1d(32), model.classifier)
    return make_trainer(model, dataloader_drop_last=True)


def unfreeze() -> Any:
    model = make_bert()
    model.bert.requires_grad_(False)
    trainer = make_trainer(
        model, given={"optimizers": (torch.optim.AdamW(model.parameters()), None)}
    )
    return at_step(trainer, "on_epoch_end", 0, model.requires_grad_)


def prune() -> Any:
    trainer = make_trainer()
    return at_step(trainer, "on_optimizer_step", 5, trainer.model.classifier.weight.data[0].zero_)


# Optimizers


def decay() -> Any:
    """One of T5's matrices is named like a bias, and so does not decay."""
    sizes = {"d_model": 32, "d_kv": 16, "d_ff": 64, "num_layers": 1, "num_heads": 2}
    config = hf.T5Config(vocab_size=64, decoder_start_token_id=0, dropout_rate=0.0, **sizes)
    return make_trainer(
        hf.T5ForConditionalGeneration(config),
        make_rows(lambda ids, _: ids[:3]),
        hf.Seq2SeqTrainer,
        hf.Seq2SeqTrainingArguments,
        weight_decay=0.5,
    )


class _OwnOptimizerTrainer(hf.Trainer):  # type: ignore[misc]
    def create_optimizer(self) -> None:
        body = {"params": self.model.bert.parameters(), "weight_decay": 3.0}
        head = {"params": self.model.classifier.parameters(), "weight_decay": 8.0}
        self.optimizer = torch.optim.AdamW([body, head], self.args.learning_rate)


def own_optimizer() -> Any:
    return make_trainer(kind=_OwnOptimizerTrainer)


class _OneCycleTrainer(hf.Trainer):  # type: ignore[misc]
    def create_scheduler(self, num_training_steps: int) -> None:
        one_cycle = torch.optim.lr_scheduler.OneCycleLR
        self.lr_scheduler = one_cycle(self.optimizer, 1e-2, num_training_steps)


def scheduler() -> Any:
    return make_trainer(kind=_OneCycleTrainer)


def rate_callback() -> Any:
    trainer = make_trainer()
    return at_step(
        trainer, "on_step_end", 5, lambda: trainer.optimizer.param_groups[0].update(lr=0)
    )


def lora_plus() -> Any:
    from peft.optimizers import create_loraplus_optimizer

    model = with_peft("LoraConfig")
    adamw = create_loraplus_optimizer(model, torch.optim.AdamW, lr=1e-3, loraplus_lr_ratio=16)
    return make_trainer(model, given={"optimizers": (adamw, None)})


# The script's life


def best_model() -> Any:
    return make_trainer(eval_strategy="epoch", save_strategy="epoch", load_best_model_at_end=True)


def short_epochs() -> Any:
    trainer = make_trainer()
    return at_step(
        trainer, "on_step_end", 5, lambda: vars(trainer.control).update(should_epoch_stop=True)
    )


def hub() -> Any:
    """The hub is offline, so any call of it fails. Only the worker tries."""
    trainer = make_trainer(push_to_hub=is_worker(), report_to="tensorboard", save_strategy="epoch")
    if is_worker():
        trainer.push_to_hub()
        for pretrained in (trainer.model, TOKENIZER, with_peft("LoraConfig")):
            pretrained.push_to_hub("owner/model")
            pretrained.save_pretrained("copy", push_to_hub=True)
    return trainer


def twice() -> Any:
    first = make_trainer(max_steps=6)
    first.train()
    return make_trainer(first.model)


def child() -> Any:
    program = "from tests.support.launch.habits.scripts import labels; labels().train()"
    sys.exit(subprocess.call([sys.executable, "-c", program]))
