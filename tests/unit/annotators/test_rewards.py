"""The built-in rewards, and a user's own in its process."""

import math
import re
from pathlib import Path
from statistics import fmean
from typing import Any, get_args

import pytest

from psyche_p2p.annotators.rewards import BUILT_IN, OWN, Completion, OwnReward, RewardFailed
from psyche_p2p.common.errors import ConfigError
from psyche_p2p.config.fields import RewardName
from psyche_p2p.runs.creation.rewards import read_source
from tests.support.paths import ROOT

WORD = "fox"
COMPILED = re.compile("fox")


@pytest.mark.parametrize(
    ("name", "text", "answer", "expected"),
    [
        ("exact-match", " Paris\n", "Paris", 1),
        ("exact-match", "paris", "Paris", 0),
        ("last-number", "3 or 4? It is 1,250.0.", "It costs 5.\n#### 1250", 1),
        ("last-number", "10-3", "3", 1),
        ("last-number", "It is -3", "3", 0),
        ("last-number", "1,2,3", "3", 1),
        ("last-number", "none", "none", 0),
        ("last-number", "\N{ARABIC-INDIC DIGIT THREE}", "3", 0),
        ("choice", "A cat? No: (C), I think.", "C", 1),
        ("choice", "C or D", "C", 0),
        ("tags", "<think>so</think> 4", "", 1),
        ("tags", "<think>so</think>", "", 0),
        ("tags", "4 <think>so</think> 4", "", 0),
        ("tags", "<think><think>so</think> 4", "", 0),
        ("json", ' {"a": [1, 2.5]} ', "", 1),
        ("json", "[NaN]", "", 0),
        ("json", "4", "", 0),
        ("length", "anything", "", 0.75),
    ],
)
def test_built_in_reward(name: str, text: str, answer: str, expected: float) -> None:
    assert BUILT_IN[name](Completion(text, 0.25, answer)) == expected


def test_a_run_can_name_exactly_these() -> None:
    assert set(get_args(RewardName)) == {*BUILT_IN, OWN}


@pytest.mark.slow
def test_hostile_answers_touch_nothing(tmp_path: Path) -> None:
    code = f"__import__('pathlib').Path({str(tmp_path / 'ran')!r}).touch()"
    huge = ["9" * 100_000, "9**9**9**9", "[" * 100_000, f"[{'9' * 50_000}]", "1," * 50_000]
    for text in (code, "\x1b]0;x\x07", "<script>alert(1)</script>", *huge):
        assert all(0 <= reward(Completion(text, 1, text)) <= 1 for reward in BUILT_IN.values())
    assert not list(tmp_path.iterdir())


def has_word(text: str) -> bool:
    return re.search(WORD, text) is not None


def uses_globals(completions: list[Any], level: list[int], **rest: Any) -> list[Any]:
    print("this is no reply")  # noqa: T201
    assert rest["prompts"][0][0]["role"] == "user"
    found = [has_word(reply[0]["content"]) for reply in completions]
    return [found[0] * level[0] + fmean(rest["completion_ids"][0]) + math.floor(0.5), None]


@pytest.mark.slow
def test_function_is_copied_with_its_globals_and_gets_trls_arguments() -> None:
    columns = {"prompt": [{"role": "user", "content": "Who?"}], "level": 10}
    assert OwnReward(read_source(uses_globals)).score(columns, ["a fox", ""], [[1, 2], []]) == [
        11.5,
        0,
    ]


def uses_an_object(completions: list[str], **_: Any) -> list[bool]:
    return [bool(COMPILED.search(text)) for text in completions]


@pytest.mark.parametrize("function", [uses_an_object, lambda **_: [0.0]])
def test_function_that_cannot_be_copied_is_refused(function: Any) -> None:
    with pytest.raises(ConfigError, match="define `reward` in a file"):
        read_source(function)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("1 / 0", "raises ZeroDivisionError"),
        ("9**9**9**9", "takes over 0.2 s"),
        ("__import__('os')._exit(3)", "it exits"),
        ("[float('inf')]", r"returns \[inf\]"),
        ("[1, 2]", "for 1 completions"),
    ],
)
def test_failed_call_is_reported_and_the_next_one_works(body: str, message: str) -> None:
    source = f"def reward(completions, **_): return [1] if completions[0] else {body}"
    own = OwnReward(source.encode(), timeout_s=0.2)
    with pytest.raises(RewardFailed, match=message):
        own.score({}, [""], [[]])
    assert own.score({}, ["fine"], [[]]) == [1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "prompt", ["max(3, 47) = ", [{"role": "user", "content": "3 or 47?"}]], ids=["text", "chat"]
)
def test_reward_of_the_tutorial_tells_right_from_wrong(prompt: object) -> None:
    tutorial = (ROOT / "docs" / "tutorials" / "grpo.md").read_text()
    (source,) = re.findall(r"```python\n(def reward.*?)```", tutorial, re.DOTALL)
    own = OwnReward(source.encode())
    assert own.score({"prompt": prompt, "answer": 47}, ["It is 47.", "3"], [[], []]) == [1, 0]
