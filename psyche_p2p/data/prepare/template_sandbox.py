"""Rendering of chat templates in child processes with limits on memory, CPU time and output.

A chat template is a Jinja program from a model's publisher or a run's founder. Jinja's sandbox
keeps it away from Python's internals but not from `'a' * 10**10` or an endless loop, and there are
too many such operators to bound each. So the kernel bounds the process that runs them.

A request is a batch of conversations, since a round trip costs more than a rendering. The limits on
memory and time hold for the batch, and the one on output for each rendering.
"""

import json
import os
import re
import resource
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from queue import LifoQueue
from typing import Any, NamedTuple

from psyche_p2p.common.child import limit_memory
from psyche_p2p.common.sandbox import Worker, WorkerEnded, serve
from psyche_p2p.data.prepare.records import Messages, count_common_prefix

_CPU_S = 2.0
_REFILL_S = 0.1
"""The time that a batch gets back for each rendering, up to `_CPU_S`. So a long batch of a usual
template, which takes a millisecond, never runs out, and a template that is always slow soon does.
"""
_MEMORY_BYTES = 64 << 20
_OUTPUT_CHARACTERS = 1 << 16
_GROWTH = 32
"""The extra bytes of memory, and characters of output, allowed per byte of a chat's JSON."""
_REASON_CHARACTERS = 200
_CORES_PER_WORKER = 4
"""Rendering is about a quarter of the work on a chat, and a worker takes two seconds to start."""
_MAX_WORKERS = 4
_END_MARK = "59362714082"
_TEXT_MARK = "80417263950"
"""Marks are digits, which no template trims, escapes or capitalizes."""
_FIELDS = ("content", "reasoning_content", "reasoning", "thinking", "tool_calls")
"""The fields of a message that a model is meant to see, unlike an id or a date."""
_TEXT_KEYS = (*_FIELDS, "text", "name", "arguments")
"""The keys of texts within those fields, and within tools."""
_TAG = re.compile(r"</?\w+>")


class Conversation(NamedTuple):
    """Messages to render."""

    messages: Messages
    first_answer: int | None = None
    """The number of the message from which on the assistant's turns are trained. With None, the
    messages are a prompt, and the template's generation prompt follows them.
    """
    tools: Any = None
    kwargs: Mapping[str, Any] | None = None
    """Further variables of the template, from `read_template_kwargs`."""


class Chat(NamedTuple):
    """A rendered conversation, and the character spans of the assistant's turns."""

    text: str
    answers: Sequence[Sequence[int]] = ()
    is_plain: bool = False
    """No template has written the text, so it still lacks the tokenizer's special tokens."""
    dropped: Sequence[str] = ()
    """The parts of the whole conversation that the template leaves out."""


class TemplateFailed(Exception):
    """A template raised an error or exceeded a limit."""

    def __init__(self, reason: str, number: int | None) -> None:
        super().__init__(reason)
        self.number = number
        """The conversation's place in its batch; None if the process ended without naming it."""


def _make_workers() -> LifoQueue[Worker]:
    """Make the pool. A worker starts on its first use, and the one used last is taken first."""
    workers: LifoQueue[Worker] = LifoQueue()
    wanted = (os.cpu_count() or 1) // _CORES_PER_WORKER
    for _ in range(max(1, min(wanted, _MAX_WORKERS))):
        workers.put(Worker(__name__))
    return workers


_idle_workers = _make_workers()


def render_chats(
    template: str, tokens: Mapping[str, str], conversations: Sequence[Conversation]
) -> list[list[Chat]]:
    """Render conversations as `transformers` would, within the limits. Any thread may call this.

    `tokens` are the special tokens that the template can name. A prompt gives one `Chat`; for the
    other conversations, see `_write`.

    Raises:
        TemplateFailed: The template raised an error, exceeded a limit, or failed `_check`.
    """
    request = {"template": template, "tokens": tokens, "conversations": conversations}
    worker = _idle_workers.get()
    try:
        reply = worker.call(request)
    except WorkerEnded as error:
        is_slow = error.returncode == -signal.SIGPROF
        reason = f"it takes more than {_CPU_S:g} s" if is_slow else str(error)
        raise TemplateFailed(reason, None) from error
    finally:
        _idle_workers.put(worker)
    if "error" in reply:
        raise TemplateFailed(reply["error"], reply["number"])
    return [[Chat(*chat) for chat in chats] for chats in reply["chats"]]


def _respond(request: dict[str, Any]) -> dict[str, Any]:
    """Answer one request in the child process.

    The limits depend on the size of the request, so they are set here and lifted afterwards.
    """
    from transformers.utils.chat_template_utils import render_jinja_template

    run: Any = render_jinja_template
    run([[]], chat_template="")  # its imports do not count against a template's limits
    run = partial(run, chat_template=request["template"], **request["tokens"])
    conversations = [Conversation(*values) for values in request["conversations"]]
    extras = [_GROWTH * len(json.dumps(conversation)) for conversation in conversations]
    memory_bytes = _MEMORY_BYTES + sum(extras)
    unlimited = resource.getrlimit(resource.RLIMIT_AS)
    limit_memory(memory_bytes)
    # SIGPROF has no handler, so it kills the process even inside a loop in C.
    signal.setitimer(signal.ITIMER_PROF, _CPU_S)
    chats: list[list[Chat]] = []
    checked: dict[str, list[str]] = {}  # most rows have the same probe
    reason = None
    try:
        for conversation, extra in zip(conversations, extras, strict=True):
            render = partial(_render, run, _OUTPUT_CHARACTERS + extra)
            written = list(_write(conversation, render))
            probe, parts = _make_probe(conversation, request["template"])
            key = json.dumps(probe)
            if key not in checked:
                checked[key] = _check(list(_write(probe, render)), parts)
            chats.append([chat._replace(dropped=checked[key]) for chat in written])
    except MemoryError:
        reason = f"it takes more than {memory_bytes >> 20} MiB of memory"
    except Exception as error:  # noqa: BLE001 - a template can raise anything
        reason = str(error)[:_REASON_CHARACTERS].strip() or type(error).__name__
    signal.setitimer(signal.ITIMER_PROF, 0)
    resource.setrlimit(resource.RLIMIT_AS, unlimited)
    return {"chats": chats} if reason is None else {"error": reason, "number": len(chats)}


def _render(run: Any, most_characters: int, messages: Messages, /, **variables: Any) -> str:
    if not messages:  # the model speaks first
        return ""
    (text,), _ = run([messages], **variables)
    if len(text) > most_characters:
        raise ValueError(f"it writes more than {most_characters} characters")
    left_s, _ = signal.getitimer(signal.ITIMER_PROF)
    signal.setitimer(signal.ITIMER_PROF, min(left_s + _REFILL_S, _CPU_S))
    return str(text)


def _write(conversation: Conversation, render: Callable[..., str]) -> Iterator[Chat]:
    """Render a prompt, or a conversation up to its last assistant turn.

    Some templates render earlier turns differently from the last: without their reasoning, or
    without the system message. Each such turn then ends its own `Chat`, so that training matches
    inference.
    """
    messages = conversation.messages
    render = partial(render, tools=conversation.tools, **(conversation.kwargs or {}))
    if conversation.first_answer is None:
        yield Chat(render(messages, add_generation_prompt=True))
        return
    done = ""  # the text up to the end of the last answer
    answers: list[tuple[int, int]] = []
    for number in range(conversation.first_answer, len(messages)):
        if messages[number]["role"] != "assistant":
            continue
        prompt, reply = _write_turn(messages[:number], messages[number], render)
        answered = prompt + reply
        if not answered.startswith(done):
            yield Chat(done, answers)
            answers = []
        answers.append((len(prompt), len(answered)))
        done = answered
    if done:
        yield Chat(done, answers)


def _write_turn(
    history: Messages, answer: dict[str, Any], render: Callable[..., str]
) -> tuple[str, str]:
    """Return the prompt that the model gets at inference, and the reply that it is to write."""
    prompt = render(history, add_generation_prompt=True)
    answered = render([*history, answer], add_generation_prompt=False)
    shared = count_common_prefix(prompt, answered)
    # The rest of the prompt is left out if it only opens what the reply lacks, such as `<think>`.
    rest = prompt[shared:]
    last = str(history[-1].get("content")).strip() if rest else ""
    if not rest or last[-1:] not in rest:
        return prompt[:shared], answered[shared:]
    # The rest may reach into the history: Mistral writes the system message only in a prompt. So
    # the two are compared from the end of the last message on, which a mark shows.
    marked = [*history[:-1], history[-1] | {"content": last + _END_MARK}]
    opening = render(marked, add_generation_prompt=True).split(_END_MARK, 1)[-1]
    turn = render([*marked, answer], add_generation_prompt=False).split(_END_MARK, 1)[-1]
    shared = count_common_prefix(opening, turn)
    return prompt.removesuffix(opening[shared:]), turn[shared:]


class _Part(NamedTuple):
    """The place of a text in a conversation."""

    field: str
    label: str
    is_answer: bool = False


def _make_probe(conversation: Conversation, template: str) -> tuple[Conversation, dict[str, _Part]]:
    """Replace each text by a unique mark; return that conversation, and the part of each mark.

    The texts themselves cannot be traced: a template may escape them, and an answer may quote the
    question. A tag that the template names stays, since it may cut texts there, as at `</think>`.
    """
    parts: dict[str, _Part] = {}

    def replace_text(text: str, part: _Part) -> str:
        for tag in _TAG.finditer(text):
            if tag[0] in template:
                return tag[0].join(replace_text(piece, part) for piece in text.split(tag[0]))
        if not text.strip():
            return text
        mark = f"{_TEXT_MARK}{len(parts):07}"
        parts[mark] = part
        return mark

    def replace_texts(value: Any, key: str, part: _Part) -> Any:
        if isinstance(value, dict):
            return {name: replace_texts(item, name, part) for name, item in value.items()}
        if isinstance(value, list):
            return [replace_texts(item, key, part) for item in value]
        is_text = isinstance(value, str) and key in _TEXT_KEYS
        return replace_text(value, part) if is_text else value

    first_answer = conversation.first_answer
    messages = [dict(message) for message in conversation.messages]
    while first_answer is not None and messages and messages[-1]["role"] != "assistant":
        messages.pop()  # as `_write` does
    for number, message in enumerate(messages):
        role = message.get("role")
        is_answer = role == "assistant" and first_answer is not None and number >= first_answer
        replaced: dict[str, Any] = {}  # some datasets give the reasoning under two names
        for field in filter(message.get, _FIELDS):
            part = _Part(field, f"the {role!s:.20}'s `{field}`", is_answer)
            original = str(message[field])
            if original not in replaced:
                replaced[original] = replace_texts(message[field], field, part)
            message[field] = replaced[original]
    tools = replace_texts(conversation.tools, "tools", _Part("tools", "the `tools`"))
    return conversation._replace(messages=messages, tools=tools), parts


def _check(chats: Sequence[Chat], parts: Mapping[str, _Part]) -> list[str]:
    """Return the parts that a probe's chats lack. An answer that is not trained counts as lacking.

    Raises:
        ValueError: Anything but an answer is trained, or tools or tool calls are lacking.
    """
    if not chats:  # the row has no answer, and is skipped
        return []
    find_marks = re.compile(rf"{_TEXT_MARK}\d{{7}}").findall
    written = {mark for chat in chats for mark in find_marks(chat.text)}
    answers = (chat.text[begin:end] for chat in chats for begin, end in chat.answers)
    trained = set(find_marks("".join(answers)))
    dropped = set()
    for mark, part in parts.items():
        if mark in trained and not part.is_answer:
            raise ValueError(f"{part.label} would be trained")
        if mark not in (trained if part.is_answer else written):
            if part.field in ("tools", "tool_calls"):  # the rest of such a chat makes no sense
                raise ValueError(f"it drops {part.label}")
            dropped.add(part.label)
    return sorted(dropped)


if __name__ == "__main__":
    serve(_respond)
