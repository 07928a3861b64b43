"""`tools/bench distill`: the three runs of `psyche-peer distill` with tiny models and real peers.

A small GPT-OSS teacher trains on SYNTH-like rows until it answers nearly all questions. A smaller
student then runs the three stages on rows with some wrong answers, as in any synthetic dataset. A
control with the same initial weights trains on those rows alone, for as many rounds.
"""

from __future__ import annotations

import random
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any

import click
import numpy as np
import pyarrow as pa
import torch
from pyarrow import parquet

from lab.bench.report import check_bounds, check_option, report
from psyche_p2p.annotators.model_teacher import ModelTeacher
from psyche_p2p.annotators.scores import Scoring, score_conversations
from psyche_p2p.api.stages import train_stages
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.data.prepare.conversations import Conversations, open_conversations
from psyche_p2p.data.prepare.encoders import Ids
from psyche_p2p.data.prepare.harmony import ANSWER, MODES, START, Dialect
from psyche_p2p.data.prepare.preparation import prepare
from psyche_p2p.data.prepare.synth import plan_synth
from psyche_p2p.data.samples import PADDING
from psyche_p2p.data.tokens import READ_ONLY, open_token_files, read_dataset_info, write_corpus
from psyche_p2p.model.spec.packing import mark_begin, to_ids
from psyche_p2p.node.options import Listen, PeerOptions
from psyche_p2p.objectives.cross_entropy import find_spans, span_shares
from psyche_p2p.runs.creation.request import BATCH_KEY
from psyche_p2p.runs.stages import STAGES, StagedPlan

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
_LENGTH, _BATCH, _RATE = 48, 32, 3e-3
_ROWS, _TEACHER_STEPS = 8000, 650
_ROUNDS = (250, 165, 165)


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


def prepare_rows(folder: Path, *corpora: list[dict[str, str]]) -> list[Conversations]:
    """Tokenize each corpus into FOLDER/N, without system prompts and in one compact vocabulary."""
    whole = []
    for number, rows in enumerate(corpora):
        (place := folder / f"rows-{number}").mkdir()
        parquet.write_table(pa.Table.from_pylist(rows), place / "synth_001.parquet")
        prepare(plan_synth([place]), place / "tokens")
        whole.append(open_conversations(place / "tokens"))
    dialect, question = whole[0].dialect, int(np.flatnonzero(whole[0][0] == ~START)[1])
    shortened = [
        [np.r_[corpus[at][dialect.mode_place], corpus[at][question:]] for at in range(len(corpus))]
        for corpus in whole
    ]
    used = np.unique(np.r_[[*MODES.values()], to_ids(np.concatenate([*chain(*shortened)]))])
    modes = {mode: int(np.searchsorted(used, token)) for mode, token in MODES.items()}
    stop = int(np.searchsorted(used, dialect.stop))
    small = Dialect(np.searchsorted(used, dialect.conclude), stop, modes, mode_place=1)
    info = replace(
        read_dataset_info(folder / "rows-0" / "tokens"), vocab_size=len(used), sample_tokens=_LENGTH
    )
    prepared = []
    for number, conversations in enumerate(shortened):
        samples = [_make_sample(conversation, used) for conversation in conversations]
        tokens = np.r_[np.concatenate(samples), PADDING]
        (place := folder / str(number)).mkdir()
        np.where(tokens < 0, ~tokens + READ_ONLY, tokens).astype("<u4").tofile(
            place / "shard-0.bin"
        )
        manifest, stored = open_token_files(place, ("*.bin",), 4, len(used))
        write_corpus(place, manifest, replace(info, tokens=len(tokens)))
        prepared.append(Conversations(manifest, stored, small))
    return prepared


def _make_sample(conversation: Ids, used: Ids) -> Ids:
    ids = np.searchsorted(used, to_ids(conversation))
    marked = np.r_[mark_begin(1), np.where(conversation < 0, ~ids, ids)]
    return np.pad(marked, (0, _LENGTH - len(marked)), constant_values=PADDING)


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


def train_teacher(teacher: Any, data: Conversations) -> None:
    """Train the teacher with AdamW: GPT-OSS is not a family that a run's trainer supports."""
    optimizer = torch.optim.AdamW(teacher.parameters(), betas=(0.9, 0.95), weight_decay=0.0)
    rows = [torch.from_numpy(data[at]) for at in range(len(data) - _QUESTIONS)]
    for step in range(_TEACHER_STEPS):
        factor = min(1.0, (step + 1) / 30) * (1 - 0.9 * step / _TEACHER_STEPS)
        optimizer.param_groups[0]["lr"] = _RATE * factor
        drawn = [rows[at] for at in torch.randint(len(rows), (_BATCH,))]
        tokens_bt = torch.nn.utils.rnn.pad_sequence(drawn, True, PADDING)
        shares_bt = span_shares(find_spans(tokens_bt, data.dialect.answer_token), (1, 1))
        log_p_btv = teacher(input_ids=to_ids(tokens_bt[:, :-1])).logits.log_softmax(-1)
        picked_bt = log_p_btv.gather(2, to_ids(tokens_bt[:, 1:, None]))[..., 0]
        (-picked_bt * shares_bt[:, 1:]).sum().backward()
        torch.nn.utils.clip_grad_norm_(teacher.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()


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
def examine(student: Any, teacher: Any, questions: Conversations) -> tuple[float, float]:
    """Return the reverse KL per token of the student's rollouts, and its share of right answers."""
    dialect, right, divergences = questions.dialect, 0, []
    torch.manual_seed(0)
    for number in range(len(questions) - _QUESTIONS, len(questions)):
        conversation = questions[number]
        prompt_1t = torch.from_numpy(dialect.prompt_of(conversation, "medium"))[None]
        settings = {"max_length": _LENGTH, "eos_token_id": dialect.stop, "pad_token_id": 0}
        answer = conversation[dialect.spans_of(conversation) == ANSWER].tolist()
        right += student.generate(prompt_1t, **settings)[0, -len(answer) :].tolist() == answer
        drawn_1t = student.generate(prompt_1t, do_sample=True, top_k=0, **settings)[:, :-1]
        own, wanted = (
            model(input_ids=drawn_1t).logits[0, prompt_1t.shape[1] - 1 :].log_softmax(-1)
            for model in (student, teacher)
        )
        divergences.append((own.exp() * (own - wanted)).sum(-1))
    return round(float(torch.cat(divergences).mean()), 4), right / _QUESTIONS


@click.command(epilog="Example: tools/bench distill --seeds 3")
@click.option(
    "--seeds",
    type=click.IntRange(1, 100),
    default=1,
    show_default=True,
    help="The number of seeds.",
)
@click.option(
    "--device",
    default="cpu",
    show_default=True,
    help="The device to train on. Use cpu,cpu for two ranks.",
)
@check_option
def bench(seeds: int, device: str, check: bool) -> ExitCode:
    """Distill a tiny model in three stages, and evaluate it after each.

    Each figure is the reverse KL divergence to the teacher. With --check, the last stage must end
    below a quarter of the KL of a control that trains only on the data.
    """
    from transformers import AutoModelForCausalLM

    torch.set_num_threads(1)
    torch.manual_seed(0)
    options = PeerOptions(device=device, threads=1, listen=Listen("127.0.0.1", 0))
    last: dict[tuple[int, bool], float] = {}
    with tempfile.TemporaryDirectory(prefix="psyche-distill-") as name:
        folder = Path(name)
        truth, data = prepare_rows(folder, [*make_rows(_ROWS, 0, 1)], [*make_rows(_ROWS, 0.2, 2)])
        vocab_size = read_dataset_info(folder / "1").vocab_size
        train_teacher(teacher := make_teacher(vocab_size), truth)
        teacher.eval().save_pretrained(folder / "teacher")
        scoring = Scoring("miniature", "medium", data.manifest.digest.hex(), _ROWS // 2, _LENGTH)
        scores = score_conversations(data, ModelTeacher(teacher), scoring, folder / "scores")
        flags = ("--teacher", str(folder / "teacher"), "--device", "cpu", "--threads", "1")
        for seed, is_taught in ((seed, kind) for seed in range(seeds) for kind in (True, False)):
            torch.manual_seed(seed)
            make_student(vocab_size).save_pretrained(student := folder / f"student-{seed}")
            rounds = dict(zip(STAGES, _ROUNDS if is_taught else (sum(_ROUNDS), 0, 0), strict=True))
            plan = StagedPlan(
                data=folder / "1",
                dialect=data.dialect,
                out=folder / f"out-{seed}-{is_taught}",
                tokens={stage: count * _BATCH * _LENGTH for stage, count in rounds.items()},
                scores=scores,
                changes={
                    BATCH_KEY: _BATCH,
                    "schedule.learning_rate": _RATE,
                    "data.shuffle_seed": seed,
                },
            )
            for path in train_stages(plan, student, options, flags, verbose=False):
                model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
                last[seed, is_taught], right = examine(model, teacher, truth)
                after = path.parent.name if is_taught else "data alone"
                report(after, last[seed, is_taught], "nats per token", seed=seed, right=right)
    is_close = all(last[seed, True] < last[seed, False] / 4 for seed in range(seeds))
    return check_bounds({"divergence": is_close}, check)
