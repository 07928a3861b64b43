"""The rewards of GRPO: pure built-in functions, and one function from a file of the operator's.

An answer is hostile text, since a run's founder chooses the model and the prompts. No built-in
reward evaluates it, each takes linear time, and none depends on Python's Unicode tables. A run
names an operator's file only by its hash. Its function has TRL's signature, and runs in a child
process, which ends if it hangs.
"""

import faulthandler
import json
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from functools import cache, partial
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from psyche_p2p.common.files import translate_os_errors
from psyche_p2p.common.sandbox import Worker, WorkerEnded, serve
from psyche_p2p.common.text import make_printable

OWN = "own"
"""The name of the reward that is the function in the operator's file."""
MAX_REWARD = 1e6
"""The largest absolute value that an operator's function may return."""
TIMEOUT_S = 20.0
"""The seconds that an operator's function may take for one group of rollouts."""
_IMPORT_S = 300.0
"""The seconds that importing the operator's file may take."""
# A minus after a digit is no sign, and a comma counts only before exactly three digits.
_NUMBER = re.compile(r"(?:(?<![0-9])-)?[0-9]+(?:,[0-9]{3}(?![0-9]))*(?:\.[0-9]+)?")
_CHOICE = re.compile(r"\b[A-H]\b", re.ASCII)
_MAX_BRACKETS = 200  # how deep JSON may nest depends on Python's version


class Completion(NamedTuple):
    """A rollout's text, its share of the longest allowed length, and the expected answer."""

    text: str
    length: float
    answer: str


class RewardFailed(Exception):
    """An operator's function raised an error, hung, or returned something else than rewards."""


def _match_exactly(completion: Completion) -> float:
    return completion.text.strip() == completion.answer


def _match_last_number(completion: Completion) -> float:
    given = _find_last_number(completion.text)
    return given is not None and given == _find_last_number(completion.answer)


def _find_last_number(text: str) -> Decimal | None:
    numbers = _NUMBER.findall(text)
    return Decimal(numbers[-1].replace(",", "")) if numbers else None


def _match_choice(completion: Completion) -> float:
    return _CHOICE.findall(completion.text)[-1:] == [completion.answer]


def _check_tags(completion: Completion) -> float:
    """Return whether the text is one thought in tags, and then a reply."""
    thought, _, reply = completion.text.strip().partition("</think>")
    return thought.rfind("<think>") == 0 and bool(reply) and "think>" not in reply


def _check_json(completion: Completion) -> float:
    text = completion.text
    if text.count("[") + text.count("{") > _MAX_BRACKETS:
        return False
    try:
        # Numbers stay text, since Python limits their digits. `int` refuses NaN and Infinity.
        value = json.loads(text, parse_int=str, parse_float=str, parse_constant=int)
    except ValueError:
        return False
    return isinstance(value, dict | list)


BUILT_IN: Mapping[str, Callable[[Completion], float]] = {
    "exact-match": _match_exactly,
    "last-number": _match_last_number,
    "choice": _match_choice,
    "tags": _check_tags,
    "length": lambda completion: 1 - completion.length,
    "json": _check_json,
}
ANSWERS: Mapping[str, str] = {
    "exact-match": "a text",
    "last-number": "a number",
    "choice": "A to H",
}
"""The rewards that compare with an expected answer, each with the form of that answer."""


class OwnReward:
    """The function `reward` of an operator's file."""

    def __init__(self, source: bytes, timeout_s: float = TIMEOUT_S) -> None:
        greeting = json.dumps([source.decode(errors="replace"), timeout_s])
        self._worker = Worker(__name__, greeting.encode() + b"\n")
        self._timeout_s = timeout_s

    def score(
        self, columns: Mapping[str, Any], texts: Sequence[str], ids: Sequence[Sequence[int]]
    ) -> list[float]:
        """Return the rewards of one group, or raise RewardFailed."""
        prompt = columns.get("prompt")
        arguments = {key: [value] * len(texts) for key, value in columns.items() if key != "prompt"}
        chats = [[{"role": "assistant", "content": text}] for text in texts]
        completions = chats if isinstance(prompt, list) else texts
        own = {"prompts": [prompt] * len(texts), "completions": completions, "completion_ids": ids}
        try:
            reply = self._worker.call(arguments | own)
        except WorkerEnded as error:
            raise RewardFailed(f"it exits, or takes over {self._timeout_s:g} s") from error
        if isinstance(reply, str):
            raise RewardFailed(make_printable(reply[:200]))
        are_in_range = all(abs(value) <= MAX_REWARD for value in reply)  # NaN is not
        if len(reply) != len(texts) or not are_in_range:
            raise RewardFailed(f"it returns {reply!r:.80} for {len(texts)} completions")
        return list(reply)


def read_reward_file(path: Path | None) -> bytes:
    """Return the source of an operator's reward; empty if there is none."""
    if path is None:
        return b""
    with translate_os_errors("cannot read the reward", path):
        return path.read_bytes()


@cache
def _load(source: str) -> Any:
    module = sys.modules["reward"] = ModuleType("reward")
    exec(compile(source, "reward.py", "exec"), vars(module))
    return module.reward


def _respond(source: str, timeout_s: float, arguments: dict[str, Any]) -> list[float] | str:
    """In the child process: return the rewards, or else a description of the error."""
    try:
        # A watchdog rather than an alarm signal, which the operator's code may use itself.
        faulthandler.dump_traceback_later(_IMPORT_S, exit=True)
        reward = _load(source)
        faulthandler.dump_traceback_later(timeout_s, exit=True)
        return [0.0 if value is None else float(value) for value in reward(**arguments)]
    except Exception as error:  # noqa: BLE001 - the function can raise anything
        return f"it raises {type(error).__name__}: {error}"
    finally:
        faulthandler.cancel_dump_traceback_later()


if __name__ == "__main__":
    serve(partial(_respond, *json.loads(sys.stdin.buffer.readline())))
