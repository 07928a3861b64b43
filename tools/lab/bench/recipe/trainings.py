"""One training by psyche-p2p or by TRL, and the evaluation that both share.

Both sides end as a transformers model, so no code of psyche-p2p takes part in the evaluation.

Shape suffixes: b row, t position, v vocabulary.
"""

import json
import sys
import time
from contextlib import redirect_stdout
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
import torch.nn.functional as F
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer, set_seed
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

from lab.bench.figures import Result
from lab.bench.recipe.corpora import Row, draw_rows, open_corpus
from lab.bench.recipe.rounds import PlannedRounds
from lab.bench.recipe.tasks import EPOCHS, TRL, Data, Side, Task
from lab.simulate_training import Simulation
from psyche_p2p import create_run
from psyche_p2p.config.load import with_changes
from psyche_p2p.data.load import load_samples
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.hf.build import find_naming
from psyche_p2p.node.options import TOKENS_FOLDER
from psyche_p2p.runs.creation.lora_defaults import DEFAULT_RANK
from psyche_p2p.runs.creation.measure import Measurement
from psyche_p2p.runs.creation.plan import count_steps

_ALPHA = 2 * DEFAULT_RANK
_EVALUATION_BATCH = 32
_FIRST_BITS = 4
"""A real run begins with so many bits per value, and takes fewer only on a slow connection."""
_GPU = Measurement(
    device="a simulated GPU",
    is_on_cpu=False,
    load_s=5.0,
    sample_s=0.01,
    step_s=0.005,
    encode_s=0.03,
    store_s=0.025,
    apply_s=0.085,
    receive_s=0.05,
    evaluate_s=0.003,
    save_s=0.1,
)
"""What the planner is told in place of this CPU's times: steps of about 50 ms, beside the host's
work on an adapter of 5.6M parameters. Such short steps get the most local steps.
"""


class _Trial(NamedTuple):
    """What both sides are given."""

    task: Task
    base: Path
    rows: list[Row]
    seed: int
    work: Path


class _Reply(NamedTuple):
    """A model's score on one reply, including the token that ends it."""

    nats: float
    tokens: int
    is_greedy: bool
    """True if greedy decoding gives exactly this reply."""


def train_and_evaluate(task: Task, side: Side, seed: int, folder: Path) -> Result:
    """Return one training's `score` on unseen rows, and its plan. `folder` caches the models."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Pythia's sharp softmaxes yield many, and they are slow
    corpus, pythia = open_corpus(folder, has_classes=task.data.has_classes)
    base = pythia.top
    rows, unseen = draw_rows(task, corpus, seed)
    began_s = time.process_time()
    # TRL prints its logs, and stdout is for the figures.
    with TemporaryDirectory(dir=folder) as work, redirect_stdout(sys.stderr), pythia.attach_trunk():
        trial = _Trial(task, base, rows, seed, Path(work))
        model, plan = _train_trl(trial, side) if isinstance(side, TRL) else _train_ours(trial)
        scores = _evaluate(model.eval(), AutoTokenizer.from_pretrained(base), task.data, unseen)
    rounded = {name: round(value, 4) for name, value in scores.items()}
    return rounded | plan | {"cpu_s": round(time.process_time() - began_s, 1)}


def _load_model(trial: _Trial) -> Any:
    set_seed(trial.seed)
    model = AutoModelForCausalLM.from_pretrained(trial.base, dtype=torch.float32)
    adapters = LoraConfig(
        r=DEFAULT_RANK,
        lora_alpha=_ALPHA,
        target_modules="all-linear",
        task_type="CAUSAL_LM",
    )
    return get_peft_model(model, adapters)


def _train_trl(trial: _Trial, side: TRL) -> tuple[Any, Result]:
    """Train with TRL's default batch size, schedule and optimizer, on all rows."""
    options = {
        "output_dir": str(trial.work),
        "learning_rate": side.learning_rate,
        "num_train_epochs": EPOCHS,
        "seed": trial.seed,
        "use_cpu": True,
        # TRL's defaults for these two would only slow it down on a CPU.
        "bf16": False,
        "gradient_checkpointing": False,
        "save_strategy": "no",
        "logging_strategy": "no",
        "report_to": "none",
        "disable_tqdm": True,
    }
    model = _load_model(trial)
    rows = Dataset.from_list([row.to_record() for row in trial.rows])
    if trial.task.data is Data.PAIRS:
        settings = DPOConfig(**options, precompute_ref_log_probs=True)
        trainer = DPOTrainer(model, args=settings, train_dataset=rows)
    else:
        trainer = SFTTrainer(model, args=SFTConfig(**options), train_dataset=rows)
    return model, {"steps": trainer.train().global_step, "learning_rate": side.learning_rate}


def _train_ours(trial: _Trial) -> tuple[Any, Result]:
    """Create a run as a user does, and train its rounds in this process, without a network."""
    data = trial.work / "rows.jsonl"
    data.write_text("".join(json.dumps(row.to_record()) + "\n" for row in trial.rows))
    out = trial.work / "run"
    settings = {"run.seed": trial.seed, "data.shuffle_seed": trial.seed}
    with patch("psyche_p2p.runs.creation.create.measure_model", return_value=_GPU):
        run = create_run(out, model=trial.base, data=data, epochs=EPOCHS, settings=settings)
    config = run.created.config
    setting = PlannedRounds(
        with_changes(config, {"optimizer.bits": config.optimizer.bits or _FIRST_BITS}),
        load_samples(config, out / TOKENS_FOLDER),
        batches=(1, 1),
        pretrained=open_checkpoint(trial.base).read_state(),
    )
    trained = dict(Simulation(setting).run().named_parameters())
    assert config.model.lora.alpha == _ALPHA, "both sides scale their adapters alike"
    model = _load_model(trial)
    naming = find_naming(model.get_base_model())
    _copy_weights({naming.to_native(name): trained[name] for name in trained}, model)
    return model, {
        "steps": count_steps(config),
        "local_steps": config.optimizer.steps_per_round,
        "learning_rate": config.schedule.learning_rate,
        "batch_size": config.rounds.global_batch_size,
        "sequence_length": config.data.sequence_length,
    }


def _copy_weights(trained: dict[str, Any], model: Any) -> None:
    """Overwrite the trainable parameters of a peft model."""
    trainable = {
        name.removeprefix("base_model.model.").replace(".default.", "."): parameter
        for name, parameter in model.named_parameters()
        if parameter.requires_grad
    }
    assert trainable.keys() == trained.keys(), "both sides train the same tensors"
    for name, parameter in trainable.items():
        parameter.data.copy_(trained[name].data)


def _evaluate(model: Any, tokenizer: Any, data: Data, rows: list[Row]) -> Result:
    """Return the `score`: an accuracy in percent if the data has classes, and else the loss."""
    replies = _score_replies(model, tokenizer, rows)
    loss = sum(reply.nats for reply in replies) / sum(reply.tokens for reply in replies)
    if not data.has_classes:
        return {"score": loss}
    if data is not Data.PAIRS:
        return {"score": 100 * fmean(reply.is_greedy for reply in replies), "loss": loss}
    # As in TRL's `rewards/accuracies`, a pair is ranked right if the chosen reply has gained more
    # log-probability over the base model than the rejected one.
    wrong = [Row(row.prompt, row.rejected) for row in rows if row.rejected is not None]
    after = replies + _score_replies(model, tokenizer, wrong)
    with model.disable_adapter():
        before = _score_replies(model, tokenizer, rows + wrong)
    gains = [old.nats - new.nats for old, new in zip(before, after, strict=True)]
    pairs = zip(gains[: len(rows)], gains[len(rows) :], strict=True)
    ranked = 100 * fmean(chosen > rejected for chosen, rejected in pairs)
    return {"score": ranked, "loss": loss}


@torch.no_grad()
def _score_replies(model: Any, tokenizer: Any, rows: list[Row]) -> list[_Reply]:
    end = tokenizer.eos_token
    prompts = tokenizer([f"{row.prompt}\n" for row in rows]).input_ids
    replies = tokenizer([row.reply + end for row in rows]).input_ids
    ids = [torch.tensor(prompt + reply) for prompt, reply in zip(prompts, replies, strict=True)]
    by_length = sorted(range(len(rows)), key=lambda index: len(ids[index]))
    scores = {}
    for first in range(0, len(rows), _EVALUATION_BATCH):
        batch = by_length[first : first + _EVALUATION_BATCH]
        # Causal attention never looks at padding on the right, so there is no mask.
        logits_btv = model(pad_sequence([ids[index] for index in batch], batch_first=True)).logits
        for index, logits_tv in zip(batch, logits_btv, strict=True):
            reply_t = torch.tensor(replies[index])
            reply_tv = logits_tv[len(prompts[index]) - 1 : len(ids[index]) - 1]
            nats = float(F.cross_entropy(reply_tv, reply_t, reduction="sum"))
            scores[index] = _Reply(nats, len(reply_t), torch.equal(reply_tv.argmax(1), reply_t))
    return [scores[index] for index in range(len(rows))]
