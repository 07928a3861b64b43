"""The teacher, the warm start, both baselines and the test, without any code of psyche-p2p.

Shape suffixes: b row, t position of an answer, v vocabulary.
"""

import json
import sys
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import torch
import torch.nn.functional as F
from peft import LoraConfig, get_peft_model
from torch import Tensor
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    get_linear_schedule_with_warmup,
    set_seed,
)

from lab.bench.distill.months import (
    BATCH_SIZE,
    MAX_COMPLETION_TOKENS,
    MONTHS,
    Case,
    Row,
    draw_test_prompts,
    is_right,
    list_batches,
)
from lab.bench.figures import Result
from psyche_p2p.common.files import new_folder

_STUDENT = "EleutherAI/pythia-14m"
_TEACHER = "EleutherAI/pythia-70m"
_VOCABULARY = 5120
"""The tokens that both models keep. With all 50,304, the LM head would take most of the time."""
_ANSWER_TOKENS = MONTHS + 1
_TEACHER_CASE = Case("teacher", rows=400 * BATCH_SIZE, steps=400, warm_steps=0)
_TEACHER_SEED = 1_000_000  # no student has its rows
_TEACHER_RATE = 1e-3
_WARM_RATE = 2e-3
_WARMUP_STEPS = 5
_BETAS = (0.9, 0.95)
_Loss = Callable[[Tensor, Tensor], Tensor]
"""A loss of the logits at an answer's positions, and of its tokens."""


class Models:
    """The models of the benchmark. Those that several trainings share are kept in a directory."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def find_teacher(self) -> Path:
        """Return Pythia-70M, fine-tuned on the exact distribution of all right answers."""
        out = self._folder / "teacher"
        if not out.exists():
            base = self._find_reduced(_TEACHER)
            model = _add_lora(load_model(base), rank=16, seed=0)
            batches = list_batches(_TEACHER_CASE, _TEACHER_SEED)
            _train(model, base, batches, _TEACHER_RATE, _compute_exact_loss)
            _save(model.merge_and_unload(), base, out)
        return out

    def find_warm_start(self, case: Case, seed: int) -> Path:
        """Return Pythia-14M after the supervised steps that precede distillation."""
        out = self._folder / f"{case.name}.warm-start.seed{seed}"
        if not out.exists():
            model = self._fine_tune(list_batches(case, seed)[: case.warm_steps], _WARM_RATE, seed)
            _save(model, self._find_reduced(_STUDENT), out)
        return out

    def train_sft(self, case: Case, rate: float, seed: int) -> Any:
        """Train LoRA on the answers for all steps, with one schedule."""
        return self._fine_tune(list_batches(case, seed), rate, seed)

    def continue_sft(self, case: Case, rate: float, seed: int) -> Any:
        """Train all weights of the warm start on the answers, as distillation does on prompts."""
        start = self.find_warm_start(case, seed)
        model = load_model(start)
        _train(model, start, list_batches(case, seed)[case.warm_steps :], rate, _compute_loss)
        return model

    def distill_with_trl(self, case: Case, rate: float, seed: int) -> Any:
        """Train all weights of the warm start with TRL, on the exact reverse KL divergence."""
        from datasets import Dataset
        from trl import DistillationConfig, DistillationTrainer

        start = self.find_warm_start(case, seed)
        model = load_model(start)
        batches = list_batches(case, seed)[case.warm_steps :]
        prompts = Dataset.from_dict({"prompt": [row.prompt for rows in batches for row in rows]})
        # TRL prints its logs, and stdout is for the figures.
        with TemporaryDirectory() as work, redirect_stdout(sys.stderr):
            config = DistillationConfig(
                work,
                per_device_train_batch_size=BATCH_SIZE,
                num_train_epochs=1,
                shuffle_dataset=False,
                learning_rate=rate,
                lr_scheduler_type="linear",
                warmup_steps=_WARMUP_STEPS,
                adam_beta2=_BETAS[1],
                max_completion_length=MAX_COMPLETION_TOKENS,
                beta=1.0,
                seed=seed,
                use_cpu=True,
                bf16=False,
                gradient_checkpointing=False,
                save_strategy="no",
                report_to="none",
                logging_strategy="no",
                disable_tqdm=True,
            )
            DistillationTrainer(
                model=model,
                teacher_model=load_model(self.find_teacher()),
                args=config,
                train_dataset=prompts,
                processing_class=AutoTokenizer.from_pretrained(start, pad_token="<|padding|>"),
            ).train()
        return model

    @torch.no_grad()
    def test(self, model: Any) -> Result:
        """Return the percentage of right answers: the `score` if greedy, and if `sampled`."""
        tokenizer = AutoTokenizer.from_pretrained(self._find_reduced(_STUDENT))
        end = tokenizer.eos_token
        prompts = draw_test_prompts()
        prompts_bt = torch.tensor(tokenizer(prompts).input_ids)
        generate = partial(
            model.eval().generate,
            prompts_bt,
            attention_mask=torch.ones_like(prompts_bt),
            max_new_tokens=MAX_COMPLETION_TOKENS,
            pad_token_id=tokenizer.eos_token_id,
        )

        def measure(tokens_bt: Tensor) -> float:
            texts = tokenizer.batch_decode(tokens_bt[:, prompts_bt.shape[1] :])
            right = (
                end in text and is_right(prompt, text.partition(end)[0])
                for prompt, text in zip(prompts, texts, strict=True)
            )
            return round(100 * fmean(right), 1)

        set_seed(0)
        greedy_bt = generate(do_sample=False)
        sampled_bt = generate(do_sample=True, top_k=0)
        return {"score": measure(greedy_bt), "sampled": measure(sampled_bt)}

    def _fine_tune(self, batches: Sequence[Sequence[Row]], rate: float, seed: int) -> Any:
        base = self._find_reduced(_STUDENT)
        model = _add_lora(load_model(base), rank=8, seed=seed)
        _train(model, base, batches, rate, _compute_loss)
        return model.merge_and_unload()

    def _find_reduced(self, name: str) -> Path:
        """Return a model of the Hub with only the first tokens of its vocabulary."""
        out = self._folder / name.rpartition("/")[2]
        if out.exists():
            return out
        model = load_model(name)
        model.resize_token_embeddings(_VOCABULARY)
        with new_folder(out) as partial_out:
            model.save_pretrained(partial_out)
            AutoTokenizer.from_pretrained(name).save_pretrained(partial_out)
            _reduce_tokenizer(partial_out / "tokenizer.json")
        return out


def open_models(folder: Path) -> Models:
    """Set torch up for repeatable and fast training on a CPU, and return the models in `folder`."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Pythia's sharp softmaxes yield many, and they are slow
    folder.mkdir(parents=True, exist_ok=True)
    return Models(folder)


def load_model(name: str | Path) -> Any:
    return AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)


def _reduce_tokenizer(path: Path) -> None:
    """Drop the later merges of a BPE tokenizer. Its ids are in the order of the merges."""
    values = json.loads(path.read_text())
    bpe = values["model"]
    bpe["vocab"] = {text: token for text, token in bpe["vocab"].items() if token < _VOCABULARY}
    bpe["merges"] = [pair for pair in bpe["merges"] if "".join(pair) in bpe["vocab"]]
    values["added_tokens"] = [each for each in values["added_tokens"] if each["id"] < _VOCABULARY]
    path.write_text(json.dumps(values))


def _save(model: Any, tokenizer_from: Path, out: Path) -> None:
    with new_folder(out) as partial_out:
        model.save_pretrained(partial_out)
        AutoTokenizer.from_pretrained(tokenizer_from).save_pretrained(partial_out)


def _add_lora(model: Any, rank: int, seed: int) -> Any:
    set_seed(seed)
    adapters = LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear")
    return get_peft_model(model, adapters)


def _train(
    model: Any, base: Path, batches: Sequence[Sequence[Row]], rate: float, loss: _Loss
) -> None:
    """Train with AdamW, clipping and a linear schedule, as transformers' Trainer does."""
    tokenizer = AutoTokenizer.from_pretrained(base)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, rate, _BETAS, weight_decay=0.0, fused=True)
    schedule = get_linear_schedule_with_warmup(optimizer, _WARMUP_STEPS, len(batches))
    for rows in batches:
        texts = [row.prompt + row.completion + tokenizer.eos_token for row in rows]
        tokens_bt = torch.tensor(tokenizer(texts).input_ids)  # all rows are equally long
        output = model(input_ids=tokens_bt[:, :-1], logits_to_keep=_ANSWER_TOKENS, use_cache=False)
        loss(output.logits, tokens_bt[:, -_ANSWER_TOKENS:]).backward()  # type: ignore[no-untyped-call]
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()


def _compute_loss(logits_btv: Tensor, answers_bt: Tensor) -> Tensor:
    return F.cross_entropy(logits_btv.flatten(0, 1), answers_bt.flatten())


def _compute_exact_loss(logits_btv: Tensor, answers_bt: Tensor) -> Tensor:
    """Return the cross-entropy against a uniform choice among the months that are left."""
    logprobs_btv = logits_btv.log_softmax(dim=2)
    losses = [
        -logprobs_btv[:, at].gather(1, answers_bt[:, at:MONTHS]).mean() for at in range(MONTHS)
    ]
    losses.append(-logprobs_btv[:, MONTHS].gather(1, answers_bt[:, MONTHS:]).mean())
    return torch.stack(losses).mean()
