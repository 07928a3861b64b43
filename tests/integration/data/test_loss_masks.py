"""With the published chat templates that TRL ships, each chat is right, refused or reported."""

import re
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.common.errors import DataError
from psyche_p2p.data.prepare.encoders import ChatTemplate, load_encoder
from psyche_p2p.data.prepare.preparation import plan_prompts
from psyche_p2p.data.prepare.template_sandbox import Conversation
from psyche_p2p.data.tokens import describe_skipped, read_dataset_info
from psyche_p2p.runs.creation.datasets import tokenize_dataset
from psyche_p2p.runs.progress import Progress
from tests.support.model.chat_model import turn, write_rows
from tests.unit.data.test_encoders import PLAIN, write_chat_model
from tests.unit.data.test_records import ASKED, NO, YES, show

TEMPLATES = (
    *("deepseek_r1_distill", "gemma3", "gemma4_v5", "gemma4_v10", "llama3_2", "minicpm5"),
    *("mistral_7b_v0_3", "mistral_medium_3_5_v2", "mistral_nemo", "phi4_mini"),
    *("phi4_mini_reasoning", "qwen2_5", "qwen3", "qwen3_5_nothink", "qwen3_5_think", "qwen3_6_v2"),
    *("qwen3_8_v2", "qwen3_instruct_2507", "qwen3_thinking_2507", "smollm3_v2"),
)
WITHOUT_TOOLS = ("deepseek_r1_distill", "gemma3", "phi4_mini", "phi4_mini_reasoning", "smollm3_v2")
PARAMETERS = {"type": "object", "properties": {"city": {"type": "string", "description": "Where."}}}
FORECAST = {"name": "forecast", "description": "Tell the weather.", "parameters": PARAMETERS}
TOOLS = [{"type": "function", "function": FORECAST}]


def read_template(name: str) -> str:
    return distribution("trl").locate_file(f"trl/chat_templates/{name}.jinja").read_text()


def use_tool(number: int, text: str = "") -> list[dict[str, Any]]:
    """Return a tool call and its result."""
    call_id = str(number) * 9  # Mistral's templates insist on this length
    function = {"name": "forecast", "arguments": {"city": f"@call{number}"}}
    calls = [{"id": call_id, "type": "function", "function": function}]
    return [
        {"role": "assistant", "content": text, "tool_calls": calls},
        {
            "role": "tool",
            "content": f"@result{number}",
            "tool_call_id": call_id,
            "name": "forecast",
        },
    ]


def ask(number: int) -> list[dict[str, Any]]:
    return turn("user", f"@question{number}")


def reply(number: int, before: str = "", **fields: str) -> list[dict[str, Any]]:
    return [{"role": "assistant", "content": f"{before}@reply{number}", **fields}]


CHATS: dict[str, list[Any]] = {
    "system message": turn("system", "@system1") + ask(1) + reply(1) + ask(2) + reply(2),
    "reasoning in tags": [
        *ask(1),
        *reply(1, "<think>\n@thought1\n</think>\n\n"),
        *ask(2),
        *reply(2, "<think>\n@thought2\n</think>\n\n"),
    ],
    "reasoning in a field": ask(1) + reply(1, reasoning_content="@reasoning1"),
    "tool": ask(1) + use_tool(1) + reply(1),
    "tool after text": ask(1) + use_tool(1, "@remark1") + reply(1),
    "tool twice": ask(1) + use_tool(1) + use_tool(2) + reply(1) + ask(2) + reply(2),
}
ASSISTANTS_FIELDS = {
    "reply": "content",
    "thought": "content",
    "remark": "content",
    "reasoning": "reasoning_content",
    "call": "tool_calls",
}


def find_words(text: str) -> list[tuple[str, str]]:
    """Return the kind and the number of each word that begins with @."""
    return re.findall(r"@([a-z]+)(\d)", text)


@pytest.mark.parametrize("case", CHATS)
@pytest.mark.parametrize("name", TEMPLATES)
def test_chat_is_right_refused_or_reported(tmp_path: Path, name: str, case: str) -> None:
    (tmp_path / "tokenizer_config.json").write_text('{"bos_token": "<s>", "eos_token": "</s>"}')
    template = ChatTemplate(tmp_path, read_template(name))
    conversation = Conversation(CHATS[case], 0, TOOLS if "tool" in case else None)
    if conversation.tools and name in WITHOUT_TOOLS:
        with pytest.raises(DataError, match=r"`tool_calls`|roles must alternate"):
            template.write([conversation])
        return
    (chats,) = template.write([conversation])
    trained = find_words("".join(c.text[begin:end] for c in chats for begin, end in c.answers))
    written = find_words("".join(chat.text for chat in chats))
    lost = set()
    for word in find_words(str(CHATS[case])):
        field = ASSISTANTS_FIELDS.get(word[0])
        if field is None:
            assert word in written
            assert word not in trained
        elif word in trained:
            assert trained.count(word) == 1
        else:
            lost.add(f"the assistant's `{field}`")
    assert set(chats[0].dropped) == lost


@pytest.mark.parametrize("name", ["mistral_7b_v0_3", "mistral_nemo"])
@pytest.mark.parametrize("system", ["Be brief.", "Is it?", "Is it? Say so."])
def test_reply_follows_the_prompt_of_inference(tmp_path: Path, name: str, system: str) -> None:
    """These templates write the system message only if the user's message is the last one."""
    from transformers import AutoTokenizer

    write_chat_model(tmp_path, read_template(name))
    (tmp_path / "special_tokens_map.json").write_text('{"eos_token": "<|endoftext|>"}')
    theirs = AutoTokenizer.from_pretrained(tmp_path)
    messages = turn("system", system) + (turn("user", "Is it?") + turn("assistant", "Is it?")) * 2
    (chats,) = ChatTemplate(tmp_path).write([Conversation(messages, first_answer=0)])
    for chat, history in zip(chats, (messages[:2], messages[:4]), strict=True):
        ((begin, end),) = chat.answers
        prompt = theirs.apply_chat_template(history, tokenize=False, add_generation_prompt=True)
        assert chat.text[:begin] == prompt
        assert f"{system}\n\nIs it?[/INST]" in chat.text[:begin]
        assert chat.text[begin:end].strip() == "Is it?<|endoftext|>"


@pytest.mark.parametrize("role", ["system", "user", "tool"])
def test_template_that_puts_other_text_into_a_reply_is_refused(tmp_path: Path, role: str) -> None:
    echo = f"{{{{ (messages | selectattr('role', 'eq', '{role}') | first).content }}}}"
    template = PLAIN.replace("</>", "{% if m.role == 'assistant' %}" + echo + "{% endif %}</>")
    messages = turn("system", "Be brief.") + ASKED + turn("tool", "Rain.") + YES
    with pytest.raises(DataError, match=f"the {role}'s `content` would be trained"):
        show(tmp_path, [{"messages": messages}], template)


def test_tools_that_the_template_ignores_are_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="it drops the `tools`"):
        show(tmp_path, [{"messages": ASKED + YES, "tools": TOOLS}], "{# no tools #}" + PLAIN)


def test_harmless_rows_are_not_reported(tmp_path: Path) -> None:
    chats = [
        turn("user", "end") + turn("assistant", "end"),
        turn("user", '  "a" <b>\n') + turn("assistant", "\n x < y \n") + turn("user", "Thanks."),
        ask(1) + reply(1, reasoning="Well.", reasoning_content="Well.", name="Ann", date="today"),
    ]
    show(tmp_path, [{"messages": chat} for chat in chats], read_template("qwen3"))
    assert read_dataset_info(tmp_path / "out").skipped == {}


NO_SYSTEM = PLAIN.replace("in messages", "in messages if m.role != 'system'")
INSTRUCTED = turn("system", "Yes.") + ASKED
WARNING = "warning: the chat template drops the system's `content`, or a part of it, in 2 rows"


@pytest.mark.parametrize(
    ("replies", "length"),
    [({"completion": YES}, 0), ({"completion": YES}, 128), ({"chosen": YES, "rejected": NO}, 128)],
)
def test_dropped_text_is_counted(tmp_path: Path, replies: dict[str, Any], length: int) -> None:
    rows = [{"prompt": prompt, **replies} for prompt in (ASKED, INSTRUCTED, ASKED, INSTRUCTED)]
    show(tmp_path, rows, NO_SYSTEM, length)
    (line,) = describe_skipped(read_dataset_info(tmp_path / "out").skipped)
    assert line.startswith(f"{WARNING}, the first is a.jsonl")


def test_dropped_text_of_prompts_is_counted(tmp_path: Path) -> None:
    rows = [{"prompt": prompt} for prompt in (ASKED, INSTRUCTED, ASKED, INSTRUCTED)]
    encoder = load_encoder(write_chat_model(tmp_path / "model", NO_SYSTEM), None)
    plan = plan_prompts([write_rows(tmp_path / "a.jsonl", rows)], encoder)
    lines: list[str] = []
    tokenize_dataset(plan, tmp_path / "out", 64, 128, seed=0, progress=Progress(lines.append))
    assert [line.partition(", the first")[0] for line in lines] == [WARNING]
