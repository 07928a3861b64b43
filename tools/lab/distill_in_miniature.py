"""`tools/distill-in-miniature`: the three-stage distillation recipe with tiny models.

A small GPT-OSS teacher trains on SYNTH-like rows until it answers nearly all questions. A smaller
student then runs the three stages on rows with some wrong answers, as in any synthetic dataset. A
control with the same initial weights trains on those rows with cross-entropy only, and is evaluated
at equal CPU time after each stage.
"""

from __future__ import annotations

import json
import random
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any

import click
import numpy as np
import pyarrow as pa
import torch
from pyarrow import parquet

from lab.bench.report import check_bounds, check_option
from psyche_p2p.annotators.rollouts import generate_rollouts, multinomial_sampler
from psyche_p2p.annotators.teachers import ModelTeacher
from psyche_p2p.cli.exit_codes import run_command
from psyche_p2p.data.prepare.conversations import Conversations, open_conversations
from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.harmony import ANSWER, MODES, START
from psyche_p2p.data.prepare.shards import prepare
from psyche_p2p.data.prepare.synth import plan_synth
from psyche_p2p.errors import ExitCode
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.objectives.cross_entropy import WEIGHTS
from psyche_p2p.offline_distill.batches import BatchSource
from psyche_p2p.offline_distill.config import OnPolicy, Rescored, StagedPlan, WarmStart
from psyche_p2p.offline_distill.rescoring import Scoring, score_conversations
from psyche_p2p.offline_distill.stages import StagedDistiller, open_student
from psyche_p2p.training.state import TrainingState
from psyche_p2p.training.teacher import RolloutModel

_CAPITALS = {
    "France": "Paris",
    "Italy": "Rome",
    "Spain": "Madrid",
    "Poland": "Warsaw",
    "Austria": "Vienna",
    "Norway": "Oslo",
    "Greece": "Athens",
    "Japan": "Tokyo",
}
_NUMBERS = 10
_QUESTIONS = 200
_LONGEST = 48
_ROWS = 8000
_TEACHER_TOKENS = 400_000
_STAGES = (150_000, 100_000, 100_000)


def make_rows(count: int, wrong: float, seed: int) -> Iterator[dict[str, str]]:
    """Yield questions with reasoning and answer; the fraction `wrong` gets a random answer."""
    chance = random.Random(seed)
    for _ in range(count):
        if chance.random() < 0.75:
            a, b = chance.randrange(_NUMBERS), chance.randrange(_NUMBERS)
            query, fact, right = f"What is {a} plus {b}?", f"{a} and {b} more is", str(a + b)
            other = str(chance.randrange(2 * _NUMBERS - 1))
        else:
            country = chance.choice(list(_CAPITALS))
            query, fact = f"What is the capital of {country}?", f"The capital of {country} is"
            right, other = _CAPITALS[country], chance.choice(list(_CAPITALS.values()))
        answer = other if chance.random() < wrong else right
        before = chance.choice(
            ("", "One fact is asked for. ", "One fact is asked for. I know it. ")
        )
        reasoning = f"{before}{fact} {answer}."
        yield {
            "query": query,
            "synthetic_reasoning": reasoning,
            "synthetic_answer": answer,
            "exercise": "memorization",
            "constraints": "",
        }


class SmallConversations(Conversations):
    """Conversations with a compacted vocabulary and no system prompt, to suit tiny models."""

    def __init__(self, whole: Conversations, used: Ids) -> None:
        self._whole = whole
        self.used = used
        self._question = int(np.flatnonzero(whole[0] == ~START)[1])
        self.manifest = whole.manifest
        self.dialect = replace(whole.dialect.renumbered(used), mode_place=0)
        self.starts = whole.starts - np.arange(len(whole) + 1) * (self._question - 1)

    def __getitem__(self, number: int) -> Ids:
        conversation = self._whole[number]
        mode = conversation[self._whole.dialect.mode_place]
        kept = np.concatenate(([mode], conversation[self._question :]))
        small = np.searchsorted(self.used, _read(kept))
        return np.where(kept < 0, ~small, small)


def prepare_rows(folder: Path, *corpora: list[dict[str, str]]) -> list[SmallConversations]:
    """Write each corpus as Parquet, tokenize it, and map all to one compact vocabulary."""
    prepared = []
    for number, rows in enumerate(corpora):
        place = folder / str(number)
        place.mkdir()
        parquet.write_table(pa.Table.from_pylist(rows), place / "synth_001.parquet")
        prepare(plan_synth([place]), place / "tokens")
        prepared.append(open_conversations(place / "tokens"))
    occurring = [_read(corpus[at]) for corpus in prepared for at in range(len(corpus))]
    used = np.unique(np.concatenate([*occurring, list(MODES.values())]))
    return [SmallConversations(corpus, used) for corpus in prepared]


def make_teacher(vocab_size: int) -> Any:
    """Build a tiny MoE model with the GPT-OSS architecture."""
    from transformers import GptOssConfig, GptOssForCausalLM

    config = GptOssConfig(
        vocab_size=vocab_size,
        hidden_size=96,
        intermediate_size=96,
        head_dim=24,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        num_local_experts=4,
        num_experts_per_tok=2,
        max_position_embeddings=256,
        rope_parameters={"rope_type": "default", "rope_theta": 1e4},
        sliding_window=64,
    )
    return GptOssForCausalLM(config)


def train_teacher(teacher: Any, plan: StagedPlan, source: BatchSource) -> None:
    """Train the teacher with AdamW: GPT-OSS is not a family that a run's trainer supports."""
    optimizer = torch.optim.AdamW(teacher.parameters(), betas=(0.9, 0.95), weight_decay=0.0)
    step = done = 0
    while done < _TEACHER_TOKENS:
        batch, step = source.plain(), step + 1
        factor = min(1.0, step / (plan.warmup_steps + 1)) * (1 - 0.9 * done / _TEACHER_TOKENS)
        optimizer.param_groups[0]["lr"] = plan.learning_rate * factor
        log_p_btv = teacher(input_ids=batch.tokens_bt[:, :-1]).logits.log_softmax(-1)
        picked_bt = log_p_btv.gather(2, batch.tokens_bt[:, 1:, None])[..., 0]
        (-picked_bt * batch.columns[WEIGHTS]).sum().backward()
        torch.nn.utils.clip_grad_norm_(teacher.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        done += int((batch.columns[WEIGHTS] > 0).sum())


def load_student(
    model: Any, plan: StagedPlan, stack: ExitStack, device: str = "cpu"
) -> TrainingState:
    """Open a transformers model as `psyche-peer distill` opens its student."""
    model.save_pretrained(folder := stack.enter_context(tempfile.TemporaryDirectory()))
    return open_student(open_checkpoint(Path(folder)), plan, device, stack)


def export_student(student: TrainingState) -> Any:
    """Return a transformers model with the student's weights after its last stage."""
    copy = RolloutModel(student.config.model)
    copy.sync_weights(student.masters, student.device)
    return copy.model


def make_student(vocab_size: int) -> Any:
    """Build a smaller, dense Llama."""
    from transformers import LlamaConfig, LlamaForCausalLM

    config = LlamaConfig(
        vocab_size=vocab_size,
        hidden_size=64,
        intermediate_size=128,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        max_position_embeddings=256,
    )
    return LlamaForCausalLM(config)


@torch.no_grad()
def examine(student: Any, teacher: Any, questions: SmallConversations) -> dict[str, float]:
    """Measure accuracy, well-formed replies, and reverse KL per token of the student's rollouts."""
    dialect = questions.dialect
    heldout = [questions[at] for at in range(len(questions) - _QUESTIONS, len(questions))]
    prompts = [dialect.prompt_of(conversation, "medium") for conversation in heldout]
    replies = [
        rollout.tokens for rollout in generate_rollouts(student, prompts, dialect.stop, _LONGEST)
    ]
    answers = [conversation[dialect.spans_of(conversation) == ANSWER] for conversation in heldout]
    pairs = zip(replies, answers, strict=True)
    right = sum(np.array_equal(reply[-len(answer) :], answer) for reply, answer in pairs)
    generator = torch.Generator().manual_seed(0)
    divergences = []
    for drawn in generate_rollouts(
        student, prompts, dialect.stop, _LONGEST, multinomial_sampler(generator)
    ):
        tokens_bt = torch.from_numpy(drawn.reply.tokens[None, :-1])
        own, wanted = (
            model(input_ids=tokens_bt).logits[0, drawn.reply.start - 1 :].log_softmax(-1)
            for model in (student, teacher)
        )
        divergences.append((own.exp() * (own - wanted)).sum(-1))
    return {
        "right": right / _QUESTIONS,
        "whole": sum(map(dialect.is_whole, replies)) / _QUESTIONS,
        "divergence": round(float(torch.cat(divergences).mean()), 4),
    }


class Miniature:
    """The dataset, and a teacher trained on error-free rows."""

    def __init__(self, folder: Path, wrong: float) -> None:
        right, written = (
            list(make_rows(_ROWS, share, seed)) for seed, share in ((1, 0.0), (2, wrong))
        )
        self._truth, self.data = prepare_rows(folder, right, written)
        self._vocab_size = len(self._truth.used)
        torch.manual_seed(0)
        self.teacher = make_teacher(self._vocab_size)
        train_teacher(self.teacher, _plan(0), BatchSource(_plan(0), self._truth, None))
        self._scorer = ModelTeacher(self.teacher)
        scoring = Scoring("miniature", "medium", self.data.manifest.digest.hex(), _ROWS // 2, 100)
        began_s = time.process_time()
        self._scores = score_conversations(self.data, self._scorer, scoring, folder / "scores")
        self._scoring_s = time.process_time() - began_s

    def examine_teacher(self) -> dict[str, Any]:
        """Evaluate the teacher, the upper bound for a student."""
        return {"after": "teacher", **self.examine(self.teacher)}

    def examine(self, student: Any) -> dict[str, float]:
        """Evaluate a student against the true answers and the teacher."""
        return examine(student.eval(), self.teacher, self._truth)

    def run(self, seed: int, device: str) -> Iterator[dict[str, Any]]:
        """Yield the student's result after each stage, then the control's at equal CPU time.

        The control's learning rate decays once per stage too, so that the evaluations are
        comparable. Teacher scoring counts toward the second stage's time.
        """
        plan = _plan(
            seed,
            warm_start=WarmStart(tokens=_STAGES[0]),
            rescored=Rescored(tokens=_STAGES[1]),
            on_policy=OnPolicy(tokens=_STAGES[2], max_new_tokens=_LONGEST, may_shorten=False),
        )
        spent_s: dict[str, float] = {}
        with ExitStack() as stack:
            student = load_student(self._make_student(seed), plan, stack, device)
            distiller = StagedDistiller(student, plan, BatchSource(plan, self.data, self._scores))
            stages: dict[str, Callable[[], None]] = {
                "warm start": distiller.warm_start,
                "rescored": distiller.train_rescored,
                "on policy": lambda: distiller.train_on_policy(self._scorer),
            }
            for name, learn in stages.items():
                spent_s[name] = _time(learn) + (self._scoring_s if name == "rescored" else 0)
                yield self._result(seed, name, sum(spent_s.values()), student)
        if "," in device:  # the other ranks' CPU time is not counted
            return
        with ExitStack() as stack:
            student = load_student(self._make_student(seed), plan, stack, device)
            batches = BatchSource(plan, self.data, None)
            speed, total_s = _STAGES[0] / spent_s["warm start"], 0.0
            for name, seconds in spent_s.items():
                plan = _plan(seed, warm_start=WarmStart(tokens=round(speed * seconds)))
                total_s += _time(StagedDistiller(student, plan, batches).warm_start)
                yield self._result(seed, f"data alone, beside {name}", total_s, student)

    def _make_student(self, seed: int) -> Any:
        torch.manual_seed(seed)
        return make_student(self._vocab_size)

    def _result(
        self, seed: int, after: str, seconds: float, student: TrainingState
    ) -> dict[str, Any]:
        figures = self.examine(export_student(student))
        return {"seed": seed, "after": after, "cpu_s": round(seconds), **figures}


def _plan(seed: int, **stages: Any) -> StagedPlan:
    return StagedPlan(
        seed=seed,
        learning_rate=3e-3,
        warmup_steps=30,
        batch_conversations=32,
        micro_batch_size=32,
        heldout_conversations=_QUESTIONS,
        **stages,
    )


def _time(work: Callable[[], None]) -> float:
    """Return the CPU seconds of `work` over all threads, which other load does not affect."""
    began_s = time.process_time()
    work()
    return time.process_time() - began_s


def _read(conversation: Ids) -> Ids:
    return np.where(conversation < 0, ~conversation, conversation)


@click.command(epilog="Example: tools/distill-in-miniature --seeds 3")
@click.option("--seeds", type=click.IntRange(1, 100), default=1, show_default=True)
@click.option(
    "--wrong",
    type=click.FloatRange(0, 1),
    default=0.2,
    show_default=True,
    help="Fraction of rows with a random answer.",
)
@click.option(
    "--device", default="cpu", show_default=True, help="cpu,cpu for two ranks, without a control."
)
@click.option("--json", "as_json", is_flag=True, help="A line of JSON for every result.")
@check_option
def distill_in_miniature(
    seeds: int, wrong: float, device: str, as_json: bool, check: bool
) -> ExitCode:
    """Distill a tiny model in three stages, and evaluate it after each.

    right: fraction of correct answers; whole: fraction of well-formed replies; divergence: reverse
    KL to the teacher in nats per token. Takes a few minutes on one core.

    The bound of --check: the last stage ends below 0.9 of the first stage's divergence.
    """
    torch.set_num_threads(1)
    results = []
    with tempfile.TemporaryDirectory() as folder:
        miniature = Miniature(Path(folder), wrong)
        runs = (miniature.run(seed, device) for seed in range(seeds))
        for result in chain([miniature.examine_teacher()], chain.from_iterable(runs)):
            show_result(result, as_json=as_json)
            results.append(result)
    return check_bounds({"divergence": has_converged(results, "warm start", "on policy")}, check)


def has_converged(results: Sequence[Mapping[str, Any]], first: str, last: str) -> bool:
    """Return True if every seed's divergence fell by a tenth between these two stages."""
    before, after = (
        [row["divergence"] for row in results if row["after"] == stage] for stage in (first, last)
    )
    return all(end < 0.9 * start for start, end in zip(before, after, strict=True))


def show_result(result: Mapping[str, Any], *, as_json: bool) -> None:
    line = "  ".join(f"{name} {value}" for name, value in result.items())
    click.echo(json.dumps(result) if as_json else line)


if __name__ == "__main__":
    run_command(distill_in_miniature)
