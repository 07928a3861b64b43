"""TRL's column conventions, and the count of what is cut or skipped."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.common.errors import DataError
from psyche_p2p.data.prepare.encoders import load_encoder
from psyche_p2p.data.prepare.preparation import plan_preparation, prepare
from psyche_p2p.data.prepare.records import Example, read_record
from psyche_p2p.data.prepare.template_sandbox import Conversation
from psyche_p2p.data.tokens import describe_skipped, read_dataset_info
from psyche_p2p.model.spec.packing import find_begins, to_ids
from tests.support.model.chat_model import turn, write_rows
from tests.unit.data.test_documents import pieces_of
from tests.unit.data.test_encoders import PLAIN, read_whole, write_chat_model

ASKED, YES, NO = turn("user", "Well?"), turn("assistant", "Yes."), turn("assistant", "No.")
CALL = {"role": "assistant", "content": None, "tool_calls": [{"function": {"name": "look"}}]}


def show(folder: Path, rows: list[Any], template: str = PLAIN, length: int = 0) -> str:
    """Prepare rows, and return their text with | before a document and trained parts in [ ]."""
    encoder = load_encoder(write_chat_model(folder / "model", template), None)
    plan = plan_preparation([write_rows(folder / "a.jsonl", rows)], encoder)
    prepare(replace(plan, sample_tokens=length), folder / "out")
    text = ""
    for token in read_whole(folder / "out"):
        word = encoder._tokenizer.decode([to_ids(token)], skip_special_tokens=token < 0)
        if token >= 0:
            text += f"[{word}]"
        else:
            text += f"|{word}" if find_begins(token) else word
    return text.replace("][", "")


@pytest.mark.parametrize(
    ("record", "example"),
    [
        ({"prompt": ASKED, "chosen": YES, "rejected": NO}, Example(ASKED, [YES, NO])),
        ({"chosen": ASKED + YES, "rejected": ASKED + NO}, Example(ASKED, [YES, NO])),
        (
            {"prompt": "Well?", "chosen": ASKED + YES, "rejected": ASKED + NO, "messages": YES},
            Example(ASKED, [YES, NO]),
        ),
        ({"prompt": "Well?", "chosen": YES, "rejected": NO}, Example(ASKED, [YES, NO])),
        ({"question": "Well?", "chosen": "Yes.", "rejected": "No."}, Example(ASKED, [YES, NO])),
        ({"chosen": "It is blue", "rejected": "It is red"}, Example("It is", [" blue", " red"])),
        ({"prompt": "It is", "completion": " blue"}, Example("It is", [" blue"])),
        ({"messages": [YES[0] | {"tool_calls": None}]}, Example([], [YES])),
        (
            {"question": "Sodium?", "answer": "[1]"},
            Example(turn("user", "Sodium?"), [turn("assistant", "[1]")]),
        ),
    ],
)
def test_columns_have_their_usual_meaning(record: dict[str, Any], example: Example) -> None:
    assert read_record(record, "here", "text") == example


@pytest.mark.parametrize(
    ("record", "message"),
    [
        ({"prompt": "Well?", "completion": "No.", "label": False}, "as for KTO"),
        ({"prompt": ASKED, "completion": YES, "label": True}, "as for KTO"),
        ({"prompt": ASKED}, "has no 'text'; found 'prompt'"),
        ({"chosen": "Yes.", "rejected": "No."}, "'chosen' or 'rejected' is not text"),
        ({"prompt": "Well?", "completion": YES}, "is not text"),
    ],
)
def test_what_is_not_understood_is_refused(record: dict[str, Any], message: str) -> None:
    with pytest.raises(DataError, match=message):
        read_record(record, "here", "text")


def test_label_is_seen_in_parquet_too(tmp_path: Path) -> None:
    import pyarrow as pa
    from pyarrow import parquet

    rows = [{"prompt": "Well?", "completion": "No.", "label": False}]
    parquet.write_table(pa.Table.from_pylist(rows), tmp_path / "a.parquet")
    with pytest.raises(DataError, match=r"a\.parquet row 0: `label` marks"):
        pieces_of(tmp_path / "a.parquet")


def test_cells_are_not_guessed_to_be_numbers_or_dates(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("text\nNA\n007\n")
    write_rows(tmp_path / "b.jsonl", [{"text": "2020-01-01"}])
    assert [piece.data for piece in pieces_of(tmp_path)] == [b"NA", b"007", b"2020-01-01"]


def test_only_the_completion_is_trained(tmp_path: Path) -> None:
    rows = [
        {"prompt": ASKED + NO + ASKED, "completion": YES},
        {"prompt": "It is", "completion": " blue"},
    ]
    assert show(tmp_path, rows) == (
        "|<user>Well?</>\n<assistant>No.</>\n<user>Well?</>\n<assistant>[Yes.</>\n]"
        "|It is[ blue<|endoftext|>]"
    )


@pytest.mark.slow
def test_pairs_and_prompts_of_text_and_of_messages_keep_their_order(tmp_path: Path) -> None:
    pairs = [
        {"prompt": "It is", "chosen": " blue", "rejected": " red"},
        {"prompt": ASKED, "chosen": ASKED, "rejected": NO},  # one reply is missing
        {"prompt": ASKED, "chosen": YES, "rejected": NO},
    ]
    assert show(tmp_path, pairs) == (
        "|It is[ blue<|endoftext|>]|It is[ red<|endoftext|>]"
        "|<user>Well?</>\n<assistant>[Yes.</>\n]|<user>Well?</>\n<assistant>[No.</>\n]"
    )
    encoder = load_encoder(tmp_path / "model" / "tokenizer.json", None)
    prompts: list[str | Conversation] = [
        Conversation(ASKED),
        "It is",
        Conversation(turn("user", "So?")),
    ]
    rows = encoder.encode_prompts(prompts * 20)
    texts = [encoder._tokenizer.decode(row.chats[0].tolist()) for row in rows]
    assert texts == ["<user>Well?</>\n<assistant>", "It is", "<user>So?</>\n<assistant>"] * 20


def test_tool_calls_need_a_template_that_writes_them(tmp_path: Path) -> None:
    rows = [{"messages": [*ASKED, CALL]}]
    with pytest.raises(DataError, match=r"cannot render .*: it drops the assistant's `tool_calls`"):
        show(tmp_path, rows)
    able = PLAIN.replace("m.content", "m.content or m.tool_calls[0].function.name")
    assert show(tmp_path, rows, able).endswith("<assistant>[look</>\n]")


def test_long_chats_are_cut_or_skipped_and_counted(tmp_path: Path) -> None:
    long = "qz" * 99
    chats = [ASKED + YES, ASKED + turn("assistant", long), turn("user", long) + YES, ASKED]
    text = show(tmp_path, [{"messages": chat} for chat in chats * 2], length=64)
    assert text.count("|<user>Well?") == text.count("|") == 4
    lines = list(describe_skipped(read_dataset_info(tmp_path / "out").skipped))
    assert [line.partition(", the first is a.jsonl before byte")[0] for line in lines] == [
        "truncated 2 rows that exceed the sequence length",
        "skipped 2 rows that exceed the sequence length",
        "skipped 2 rows without an answer",
    ]
