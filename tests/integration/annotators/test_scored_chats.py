"""Ordinary chats, from `data prepare` over a teacher's scores to what a student learns of them."""

import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import torch
from pyarrow import parquet

from psyche_p2p.annotators.scores import Scores, Scoring, score_conversations, write_weighted
from psyche_p2p.annotators.teachers import Logprobs, Reply
from psyche_p2p.cli.exit_codes import _exit_code
from psyche_p2p.cli.main import cli
from psyche_p2p.common.errors import DataError, ExitCode, ModelError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import DataConfig
from psyche_p2p.data.prepare.conversations import Conversations, open_conversations
from psyche_p2p.data.prepare.metadata import METADATA
from psyche_p2p.data.samples import TokenSamples
from psyche_p2p.data.tokens import open_token_files
from psyche_p2p.model.spec.packing import find_begins
from psyche_p2p.objectives.cross_entropy import CrossEntropy
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.runs.stages import STAGES, StagedPlan, configure_stage
from tests.support.model.chat_model import turn, write_chat_model, write_rows
from tests.unit.objectives.test_token_losses import VOCAB, Student, accumulate_batch

LENGTH = 16
END, USER, ASSISTANT, THOUGHT, LIKELY, UNLIKELY = range(1, 7)
"""Token ids. The words of all others are their numbers."""
TEMPLATE = (
    "{% for m in messages %}{{ m.role }} {{ m.content }} </s> {% endfor %}"
    "{% if add_generation_prompt %}assistant{% endif %}"
)


class Teacher:
    """A teacher that finds one token four times as likely as another, and the rest in between."""

    def score(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
        probabilities_v = np.full(VOCAB, 0.4, np.float32)
        probabilities_v[[LIKELY, UNLIKELY]] = 0.8, 0.2
        no_ids, no_logprobs = np.empty((0, top), np.int64), np.empty((0, top), np.float32)
        return [
            Logprobs(np.log(probabilities_v[reply.tokens[reply.start :]]), no_ids, no_logprobs)
            for reply in replies
        ]


def prepare_chats(folder: Path, rows: list[dict[str, Any]], suffix: str = "jsonl") -> Conversations:
    from tokenizers import Tokenizer, models, pre_tokenizers

    named = {END: "</s>", USER: "user", ASSISTANT: "assistant", THOUGHT: "</think>"}
    words = {named.get(token, str(token)): token for token in range(VOCAB)}
    tokenizer = Tokenizer(models.WordLevel(words))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "chat_template.jinja").write_text(TEMPLATE)
    file = folder / f"rows.{suffix}"
    if suffix == "parquet":
        parquet.write_table(pa.Table.from_pylist(rows), file)
    else:
        write_rows(file, rows)
    command = ["data", "prepare", str(file), "--tokenizer", str(folder), "--sample-tokens"]
    assert _exit_code(cli, [*command, str(LENGTH), "--out", str(folder / "out")]) == ExitCode.OK
    return open_conversations(folder / "out")


def make_chat(*texts: object) -> dict[str, Any]:
    roles = ("user", "assistant")
    return {"messages": [turn(roles[at % 2], str(text))[0] for at, text in enumerate(texts)]}


def score_all(chats: Conversations, folder: Path) -> Scores:
    scoring = Scoring("tiny", None, chats.manifest.digest.hex(), len(chats), LENGTH)
    return score_conversations(chats, Teacher(), scoring, folder / "scores")


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_metadata_follows_its_chat_past_skipped_rows_and_the_shuffle(
    tmp_path: Path, suffix: str
) -> None:
    def make_row(number: int) -> dict[str, Any]:
        prompt = f"{number} " * (LENGTH if number % 7 == 0 else 1 + number % 5)
        return make_chat(prompt, number) | {"id": number, "source": "long " * 99, "tags": ["a"]}

    chats = prepare_chats(tmp_path, [make_row(number) for number in range(10, VOCAB)], suffix)
    lines = [json.loads(line) for line in (chats.folder / METADATA).read_text().splitlines()]
    numbers = [line["id"] for line in lines]
    assert numbers == [chats[at][-2] for at in range(len(chats))]
    assert numbers != sorted(numbers) == [n for n in range(10, VOCAB) if n % 7]
    assert set(lines[0]) == {"id", "read_from"}


def test_only_the_assistants_turns_are_scored(tmp_path: Path) -> None:
    chats = prepare_chats(tmp_path, [make_chat(UNLIKELY, LIKELY, UNLIKELY, LIKELY)] * 3)
    scores = score_all(chats, tmp_path)
    assert (chats.answer_token, chats.dialect) == (0, None)
    for number in range(3):
        assert chats[number][np.isfinite(scores[number])].tolist() == [LIKELY, END] * 2
    assert scores.scoring.means == pytest.approx({"answer": np.log(0.8 * 0.4) / 2}, abs=1e-6)


@pytest.mark.parametrize(("reasoned", "answer_token"), [(1, 0), (3, THOUGHT)])
def test_replies_have_two_spans_if_most_of_them_reason(
    tmp_path: Path, reasoned: int, answer_token: int
) -> None:
    rows = [make_chat(9, f"{UNLIKELY} </think> {LIKELY}")] * reasoned + [make_chat(9, 9)] * 2
    chats = prepare_chats(tmp_path, rows)
    assert chats.answer_token == answer_token
    assert ("reasoning" in score_all(chats, tmp_path).scoring.means) == bool(answer_token)


def test_student_with_another_tokenizer_is_refused(tmp_path: Path) -> None:
    chats = prepare_chats(tmp_path, [make_chat(9, 9)] * 40)
    student = write_chat_model(tmp_path / "student")
    plan = StagedPlan(conversations=chats, out=tmp_path, tokens=dict.fromkeys(STAGES, 10_000))
    with pytest.raises(ModelError, match=r"has another tokenizer.*`data prepare --tokenizer`"):
        configure_stage(plan, STAGES[0], str(student))
    shutil.copy(chats.folder / "tokenizer.json", student)
    assert configure_stage(plan, STAGES[0], str(student)).model.vocab_size > VOCAB, "with padding"


def test_preference_pairs_are_refused(tmp_path: Path) -> None:
    """Their rejected replies would be learned like the chosen ones."""
    with pytest.raises(DataError, match="does not contain packed conversations"):
        prepare_chats(tmp_path, [{"prompt": "9 ", "chosen": "10 ", "rejected": "11 "}])


@pytest.mark.parametrize(("is_weighted", "odds"), [(False, 1), (True, 4)])
def test_weights_make_the_student_prefer_what_the_teacher_prefers(
    tmp_path: Path, is_weighted: bool, odds: float
) -> None:
    """The data has both replies equally often, so any preference comes from the teacher."""
    chats = prepare_chats(tmp_path, [make_chat(9, LIKELY), make_chat(9, UNLIKELY)] * 4)
    data = DataConfig(sequence_length=LENGTH, heldout_fraction=0)
    write_weighted(score_all(chats, tmp_path), data, tmp_path / "weighted.bin")
    files = open_token_files(tmp_path if is_weighted else chats.folder, ["*.bin"], 4, VOCAB)
    samples = TokenSamples(*files, data)
    tokens_bt = torch.from_numpy(samples.train_samples(BatchInterval(0, samples.train_count)))
    batch = Batch(CrossEntropy(), torch.where(find_begins(tokens_bt), ~USER, tokens_bt))

    student = Student()
    optimizer = torch.optim.Adam(student.parameters(), lr=0.05)
    for _ in range(150):
        optimizer.zero_grad()
        accumulate_batch(student, batch, len(batch))
        optimizer.step()
    probabilities_v = student.logprobs(torch.tensor(ASSISTANT)).exp()
    assert probabilities_v[LIKELY] / probabilities_v[UNLIKELY] == pytest.approx(odds, rel=0.05)
