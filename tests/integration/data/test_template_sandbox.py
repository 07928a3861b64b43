"""Chat templates render as in transformers, within limits on memory, time and output."""

import json
from pathlib import Path

import pytest

from psyche_p2p.common.errors import DataError
from psyche_p2p.data.prepare.encoders import ChatTemplate
from psyche_p2p.data.prepare.template_sandbox import Conversation
from tests.unit.data.test_encoders import CHAT, PLAIN, write_chat_model

QUESTION = [{"role": "user", "content": "a"}]
DOUBLING = (
    "{% set box = namespace(text='ab') %}"
    "{% for _ in range(30) %}{% set box.text = box.text ~ box.text %}{% endfor %}"
)
LOOPS = "{% for _ in range(99999) %}{% for _ in range(99999) %}{% endfor %}{% endfor %}"


def make_template(directory: Path, source: str) -> ChatTemplate:
    return ChatTemplate(write_chat_model(directory, source).parent)


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("{{ 'a' * 2 * 10**8 }}", "more than 64 MiB of memory"),
        ("{{ 'a' | center(500000000) | length }}", "more than 64 MiB of memory"),
        ("{{ ('%500000000d' % 1) | length }}", "more than 64 MiB of memory"),
        ("{{ '{:500000000}'.format(1) | length }}", "more than 64 MiB of memory"),
        (DOUBLING, "more than 64 MiB of memory"),
        ("{{ 'a' * 10**6 }}", r"writes more than \d+ characters"),
        ("{{ 9 ** (9 ** 8) > 0 }}", "takes more than 2 s"),  # within one operation
        (LOOPS, "takes more than 2 s"),
        ("{% macro again() %}{{ again() }}{% endmacro %}{{ again() }}", "recursion"),
        ("{{ cycler.__init__.__globals__.os.getpid() }}", "unsafe"),
        ("{% include '/etc/passwd' %}", "no loader"),
        ("{{ raise_exception('\x1b[2J' ~ 'a' * 10**6) }}", r": \[2Jaaa"),
    ],
)
def test_hostile_template_is_stopped(tmp_path: Path, source: str, reason: str) -> None:
    with pytest.raises(DataError, match=reason) as caught:
        make_template(tmp_path / "hostile", source).ask(QUESTION)
    assert str(caught.value).isprintable()
    assert make_template(tmp_path / "plain", PLAIN).ask(QUESTION) == "<user>a</>\n<assistant>"


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("{{ 'a' * 10**6 if messages[0].content == '7' }}", r"'7'.*writes more than \d+ char"),
        ("{{ 'a' * 10**8 if messages[0].content == '7' }}", r"'7'.*more than \d+ MiB of memory"),
        # Each rendering alone is within the limits.
        (
            "{{ messages | length }}{{ '\N{GRINNING FACE}' * 60000 }}",
            r"more than \d+ MiB of memory",
        ),
        (
            "{{ 9 ** (10**6 + messages | length) > 0 }}",
            "the 32 chats from .*'0'.* on: it takes more than 2 s",
        ),
    ],
)
def test_limits_hold_for_a_batch(tmp_path: Path, source: str, message: str) -> None:
    batch = [
        Conversation([{"role": "user", "content": str(number)}, *CHAT * 8], first_answer=0)
        for number in range(32)
    ]
    with pytest.raises(DataError, match=message):
        make_template(tmp_path, source).write(batch)


def test_limits_grow_with_the_chat(tmp_path: Path) -> None:
    content = "ü" * 3_000_000
    assert content in make_template(tmp_path, PLAIN).ask([{"role": "user", "content": content}])


def test_output_equals_that_of_transformers(tmp_path: Path) -> None:
    from transformers import AutoTokenizer

    source = "{{ bos_token }}{{ eos_token }}{{ unk_token }}{{ messages[0] | tojson }}" + PLAIN
    write_chat_model(tmp_path, "")
    named = [{"name": "tool_use", "template": "tools"}, {"name": "default", "template": source}]
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "chat_template": named}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings | {"bos_token": "<s>"}))
    (tmp_path / "special_tokens_map.json").write_text('{"eos_token": {"content": "</s>"}}')
    theirs = AutoTokenizer.from_pretrained(tmp_path)
    expected = theirs.apply_chat_template(CHAT, tokenize=False, add_generation_prompt=True)
    assert str(expected).startswith("<s></s>{")
    assert ChatTemplate(tmp_path).ask(CHAT) == expected


def test_tokenizer_code_is_neither_offered_nor_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_chat_model(tmp_path, "")
    (tmp_path / "theirs.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    settings = {"tokenizer_class": "Theirs", "auto_map": {"AutoTokenizer": ["theirs.Theirs", None]}}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings | {"chat_template": "a"}))
    monkeypatch.setattr("builtins.input", lambda _: "y")
    assert ChatTemplate(tmp_path).ask(QUESTION) == "a"
    assert not (tmp_path / "ran").exists()
