"""What the FAQ says about Qwen3's thinking, with the published template that TRL ships."""

from importlib.metadata import distribution
from itertools import groupby
from pathlib import Path

from psyche_p2p.data.prepare.documents import find_sources
from psyche_p2p.data.prepare.encoders import load_encoder, load_tokenizer
from psyche_p2p.data.prepare.preparation import Preparation, prepare
from psyche_p2p.data.prepare.records import Content
from tests.unit.data.test_encoders import read_whole, write_chat_model, write_chats


def test_each_reply_is_trained_with_its_reasoning_or_an_empty_block(tmp_path: Path) -> None:
    template = distribution("trl").locate_file("trl/chat_templates/qwen3.jinja").read_text()
    tokenizer = write_chat_model(tmp_path / "model", template)
    question = {"role": "user", "content": "Who?"}
    chat = [
        question,
        {"role": "assistant", "reasoning_content": "It jumps.", "content": "The fox."},
        question,
        {"role": "assistant", "content": "<think>It is lazy.</think>The dog."},
        question,
        {"role": "assistant", "content": "Nobody."},
    ]
    sources = find_sources([write_chats(tmp_path / "chats.jsonl", [chat])]).sources
    encoder = load_encoder(tokenizer, separator=None)
    prepare(Preparation(sources, "text", encoder, content=Content.CHAT), tmp_path / "out")
    spans = groupby(read_whole(tmp_path / "out"), key=lambda token: token >= 0)
    decode = load_tokenizer(tokenizer).decode
    assert [decode(list(tokens)) for is_trained, tokens in spans if is_trained] == [
        "<think>\nIt jumps.\n</think>\n\nThe fox.<|im_end|>\n",
        "<think>\nIt is lazy.\n</think>\n\nThe dog.<|im_end|>\n",
        "<think>\n\n</think>\n\nNobody.<|im_end|>\n",
    ]
