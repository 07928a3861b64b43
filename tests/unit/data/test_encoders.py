"""Chat encoding: the completion-only loss mask, with different chat templates."""

import gzip
import json
import shutil
from pathlib import Path
from typing import Any

import fsspec
import pytest

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import DataConfig, load_run_config
from psyche_p2p.data.load import load_samples
from psyche_p2p.data.prepare.documents import find_sources, read_first
from psyche_p2p.data.prepare.encoders import (
    ByteEncoder,
    find_answer_end,
    load_encoder,
    load_tokenizer,
)
from psyche_p2p.data.prepare.preparation import Preparation, prepare
from psyche_p2p.data.prepare.records import Content
from psyche_p2p.data.tokens import read_dataset_info
from psyche_p2p.model.spec.packing import to_ids
from tests.support.data.tokenizers_here import write_tokenizer
from tests.support.paths import ROOT

NANO = ROOT / "configs" / "nano.toml"
PLAIN = (
    "{% for m in messages %}<{{ m.role }}>{{ m.content }}</>\n{% endfor %}"
    "{% if add_generation_prompt %}<assistant>{% endif %}"
)
THINKING = PLAIN.replace(
    "{{ m.content }}", "{{ '(so)' if loop.last and m.role == 'assistant' }}{{ m.content }}"
)
"""Only the last assistant turn includes its reasoning, as with Qwen3."""
CHAT = [
    {"role": "user", "content": "Who jumps?"},
    {"role": "assistant", "content": "The fox."},
    {"role": "user", "content": "Over whom?"},
    {"role": "assistant", "content": "The dog."},
]


def write_chat_model(folder: Path, template: str) -> Path:
    """Write a tokenizer and a chat template; return the path of tokenizer.json."""
    folder.mkdir(exist_ok=True)
    path = write_tokenizer(folder / "tokenizer.json")
    config = {"tokenizer_class": "PreTrainedTokenizerFast", "chat_template": template}
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    return path


def write_chats(path: Path, chats: list[Any]) -> Path:
    path.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    return path


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (
            PLAIN,
            "<user>Who jumps?</>\n<assistant>[The fox.</>\n]"
            "<user>Over whom?</>\n<assistant>[The dog.</>\n]",
        ),
        (
            THINKING,
            "<user>Who jumps?</>\n<assistant>[(so)The fox.</>\n]"
            "<user>Who jumps?</>\n<assistant>The fox.</>\n<user>Over whom?</>\n"
            "<assistant>[(so)The dog.</>\n]",
        ),
    ],
)
def test_loss_mask_covers_exactly_the_assistant_turns(
    tmp_path: Path, template: str, expected: str
) -> None:
    """The mask must be exact: trainers and auditors compute gradients from these samples."""
    encoder = load_encoder(write_chat_model(tmp_path / "model", template), None)
    sources = find_sources([write_chats(tmp_path / "a.jsonl", [CHAT])]).sources
    assert read_first(sources, "text").content is Content.CHAT
    prepare(Preparation(sources, "text", encoder, content=Content.CHAT), tmp_path / "out")
    row = read_whole(tmp_path / "out")
    shown, was_answer = "", False
    for token in row:
        if (token >= 0) is not was_answer:
            shown += "]" if was_answer else "["
            was_answer = not was_answer
        shown += encoder._tokenizer.decode([to_ids(token)])
    assert shown + "]" == expected


def read_whole(folder: Path) -> list[int]:
    """Return all tokens of a prepared directory, loaded as a run's only sample."""
    data = DataConfig(
        provider="tokens",
        files=("*.bin",),
        token_bytes=4,
        sequence_length=read_dataset_info(folder).tokens - 1,
        heldout_fraction=0,
    )
    nano = load_run_config(NANO)
    model = nano.model.model_copy(update={"vocab_size": 300})
    # Beside their about.json, packed tokens would be refused at this length.
    plain = folder.with_name(f"{folder.name}-plain")
    shutil.copytree(folder, plain, ignore=shutil.ignore_patterns("about.json"), dirs_exist_ok=True)
    samples = load_samples(nano.model_copy(update={"data": data, "model": model}), plain)
    (row,) = samples.train_samples(BatchInterval(0, 1)).tolist()
    return list(map(int, row))


@pytest.mark.slow
def test_chats_from_parquet_and_remote_files_give_the_same_tokens(tmp_path: Path) -> None:
    """Through fsspec, which reads `hf://` and the like the same way."""
    pyarrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    encoder = load_encoder(write_chat_model(tmp_path / "model", PLAIN), None)
    lines = write_chats(tmp_path / "a.jsonl", [CHAT] * 3).read_bytes()
    parquet.write_table(
        pyarrow.table({"messages": [CHAT] * 3, "n": [1] * 3}), tmp_path / "a.parquet"
    )
    remote = fsspec.filesystem("memory")
    remote.pipe({"/chats/README": b"no text", "/chats/a.jsonl.gz": gzip.compress(lines)})
    digests = []
    places: tuple[Path | str, ...] = (
        tmp_path / "a.jsonl",
        tmp_path / "a.parquet",
        "memory://chats",
    )
    for number, place in enumerate(places):
        plan = Preparation(find_sources([place]).sources, "text", encoder, content=Content.CHAT)
        digests.append(prepare(plan, tmp_path / str(number)).digest)
    remote.rm("/chats", recursive=True)
    assert digests == digests[:1] * 3


USER_TURN = {"role": "user", "content": "Who jumps?\n\nA fox."}
ASSISTANT_TURN = {"role": "assistant", "content": "The fox."}


@pytest.mark.slow
@pytest.mark.parametrize(
    "record",
    [
        {"instruction": "Who jumps?", "input": "A fox.", "output": "The fox.", "text_length": 4},
        {"question": "Who jumps?\n\nA fox.", "answer": "The fox."},
        {"instruction": "Who jumps?", "context": "A fox.", "response": "The fox."},
        {"prompt": "Who jumps?\n\nA fox.", "response": "The fox."},
        {"prompt": [USER_TURN], "completion": [ASSISTANT_TURN]},
        {
            "conversations": [
                {"from": "human", "value": USER_TURN["content"]},
                {"from": "gpt", "value": ASSISTANT_TURN["content"]},
            ]
        },
    ],
)
def test_questions_and_answers_under_the_usual_keys_are_chats(
    tmp_path: Path, record: dict[str, Any]
) -> None:
    encoder = load_encoder(write_chat_model(tmp_path / "model", PLAIN), None)
    write_chats(tmp_path / "chat.jsonl", [[USER_TURN, ASSISTANT_TURN]])
    (tmp_path / "record.jsonl").write_text(json.dumps(record))
    digests = {
        prepare(
            Preparation(
                find_sources([tmp_path / f"{name}.jsonl"]).sources,
                "text",
                encoder,
                content=Content.CHAT,
            ),
            tmp_path / name,
        ).digest
        for name in ("chat", "record")
    }
    assert len(digests) == 1


def test_end_of_turn_token_comes_from_the_template(tmp_path: Path) -> None:
    assert find_answer_end(write_chat_model(tmp_path / "plain", PLAIN)) is None
    marked = PLAIN.replace("</>", "<|endoftext|>")
    path = write_chat_model(tmp_path / "marked", marked)
    assert find_answer_end(path) == load_tokenizer(path).token_to_id("<|endoftext|>")


@pytest.mark.parametrize(
    ("place", "message"),
    [
        (
            "memory://nothing",
            "'memory://nothing' contains no supported files; files in a directory must end in",
        ),
        (
            "nowhere://x",
            "cannot read 'nowhere://x': Protocol not known: nowhere; check the address",
        ),
    ],
)
def test_url_without_text_is_named(place: str, message: str) -> None:
    with pytest.raises(DataError) as caught:
        find_sources([place])
    assert message in str(caught.value)


def test_chats_that_cannot_be_rendered_are_refused(tmp_path: Path) -> None:
    stubborn = "{{ raise_exception('say system first') }}"
    encoder = load_encoder(write_chat_model(tmp_path / "model", stubborn), None)
    chats = find_sources([write_chats(tmp_path / "a.jsonl", [CHAT])]).sources
    with pytest.raises(DataError, match=r"template cannot render .*Who jumps.*: say system first"):
        prepare(Preparation(chats, "text", encoder, content=Content.CHAT), tmp_path / "out")
    with pytest.raises(DataError, match="chats need a tokenizer with a chat template"):
        prepare(Preparation(chats, "text", ByteEncoder(), content=Content.CHAT), tmp_path / "bytes")
    (tmp_path / "b.jsonl").write_text('{"text": "a"}')
    encoder = load_encoder(write_chat_model(tmp_path / "model", PLAIN), None)
    mixed = Preparation(
        find_sources([tmp_path / "b.jsonl", tmp_path / "a.jsonl"]).sources, "text", encoder
    )
    with pytest.raises(DataError, match="mixes plain text and chats; prepare them separately"):
        prepare(mixed, tmp_path / "mixed")
