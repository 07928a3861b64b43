"""The rewards and the prompts of a new GRPO run."""

import ast
import inspect
import textwrap
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, NamedTuple, TypeAlias

from psyche_p2p.annotators.rewards import ANSWERS, BUILT_IN, OWN, Completion, read_reward_file
from psyche_p2p.common.errors import ConfigError, DataError
from psyche_p2p.config.fields import MAX_ROW_BYTES
from psyche_p2p.config.schema import RunConfig
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.data.prepare.documents import Cursor
from psyche_p2p.data.prepare.encoders import ChatTemplate, load_tokenizer
from psyche_p2p.data.prepare.preparation import Preparation, group_pieces
from psyche_p2p.data.prepare.prompts import PromptRow, read_prompts
from psyche_p2p.data.tokens import TOKENIZER
from psyche_p2p.model.spec.tokenizer_files import read_eos_tokens, read_tokenizer_files

Reward: TypeAlias = str | Path | Callable[..., Any]
"""A built-in reward's name, a file that defines `reward`, or a function with TRL's signature."""
REWARD_FILE = "reward.py"
_PACKED_TOKENS = 256
"""The length, in tokens, up to which a sample is extended to hold a whole group of short rollouts.
A micro-batch has at most as many samples as the round has prompts, and would otherwise be tiny.
"""


def describe_rewards(rewards: Sequence[Reward]) -> tuple[dict[str, Any], bytes]:
    """Return the configuration keys for these rewards, and the source of the user's own one.

    The source is empty if all rewards are built in.
    """
    names = [
        reward if isinstance(reward, str) and reward in BUILT_IN else OWN for reward in rewards
    ]
    own = [reward for reward, name in zip(rewards, names, strict=True) if name == OWN]
    for reward in own:
        if not callable(reward) and not Path(reward).is_file():
            cause = f"the reward {str(reward)!r} is neither built in nor a file"
            raise ConfigError(cause, f"choose from {', '.join(BUILT_IN)}")
    if len(own) > 1:
        raise ConfigError(
            "a run can have only one custom reward", "sum your rewards in one function"
        )
    if not names:
        return {}, b""
    keys = {"objective.name": "grpo", "objective.rewards": tuple(names)}
    source = read_source(own[0]) if own else b""
    if source:
        keys["objective.reward_hash"] = hash_bytes(source).hex()
    return keys, source


def read_source(reward: Reward) -> bytes:
    """Return a reward file, or make one of a function and of the globals that it uses."""
    if not callable(reward):
        return read_reward_file(Path(reward))
    name = getattr(reward, "__name__", "")
    lines = [
        "from __future__ import annotations",
        *_define(name, reward, set()),
        f"reward = {name}",
    ]
    return ("\n".join(lines) + "\n").encode()


def _define(name: str, value: Any, done: set[str], module: str | None = None) -> Iterator[str]:
    """Yield statements that give `name` this value, after those of the names that it uses.

    Functions of the reward's own module are copied, since a trainer could not import a script or a
    notebook. Other modules and their callables are imported, and anything else must be a literal.

    Args:
        done: The names that are defined already; this one is added.
        module: The name of the reward's module; None for the reward itself.
    """
    done.add(name)
    home = getattr(value, "__module__", None)
    try:
        if isinstance(value, ModuleType):
            yield f"import {value.__name__} as {name}"
        elif isinstance(value, FunctionType) and module in (None, home):
            source = _read_definition(name, value)
            known = value.__globals__ | dict(inspect.getclosurevars(value).nonlocals)
            used = {node.id for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Name)}
            outer = used - set(value.__code__.co_varnames)
            for other in sorted(outer & known.keys()):
                if other not in done:
                    yield from _define(other, known[other], done, str(home))
            yield source
        elif callable(value) and module is not None and home != module:
            yield f"from {home} import {value.__name__} as {name}"
        else:
            yield f"{name} = {ast.literal_eval(repr(value))!r}"
    except (OSError, ValueError, SyntaxError, AttributeError) as error:
        cause = f"the reward needs {name or value!r:.60}, which cannot be copied to a trainer"
        raise ConfigError(cause, "define `reward` in a file, and pass its path") from error


def _read_definition(name: str, function: FunctionType) -> str:
    source = textwrap.dedent(inspect.getsource(function))
    if not source.startswith(f"def {name}("):
        raise ValueError("a lambda, an alias or a decorated function")
    return source


def find_stop_tokens(model: Path, answer_end: int | None) -> tuple[int, ...]:
    """Return the tokens with which a model ends a reply; `answer_end` is its chat template's."""
    files = read_tokenizer_files(model)
    path = model / TOKENIZER
    eos_id = load_tokenizer(path).token_to_id(ChatTemplate(model).eos_token)
    ends = {*read_eos_tokens(files), eos_id, answer_end}
    return tuple(sorted(token for token in ends if token is not None))


class PromptSizes(NamedTuple):
    """The values of `[data]` that a dataset of prompts needs."""

    sequence_length: int
    row_bytes: int


def measure_prompts(plan: Preparation, config: RunConfig, most_tokens: int) -> PromptSizes:
    """Read the prompts of a plan, and return the sequence length and row size that they need.

    A prompt and its longest completion may together have at most `most_tokens` tokens.

    Raises:
        DataError: A row is unusable.
    """
    objective = config.objective
    longest = 0
    row_bytes = 0
    prompts = 0
    for pieces, _ in group_pieces(plan, Cursor(0, 0)):
        for piece, row in zip(pieces, read_prompts(pieces, plan.encoder), strict=True):
            longest = max(longest, len(row.tokens) + objective.max_completion_length)
            if longest > most_tokens:
                is_models = most_tokens == config.model.max_seq_len
                whose = "the model's" if is_models else "the sequence length of"
                cause = f"a prompt of {len(row.tokens)} tokens and its completion exceed {whose}"
                remedy = "shorten or remove it, or lower --max-completion-length"
                raise DataError(f"{piece.place}: {cause} {most_tokens} positions", remedy)
            row_bytes = max(row_bytes, len(row.encode()) - len(row.tokens))
            if row_bytes > MAX_ROW_BYTES:
                cause = f"the row has {row_bytes} bytes, and may have {MAX_ROW_BYTES}"
                remedy = "remove the columns that no reward needs"
                raise DataError(f"{piece.place}: {cause}", remedy)
            _require_answer(row, objective.rewards, piece.place)
        prompts += len(pieces)
        # A sample has at least `longest` tokens, so tokenizing stops at this batch or before it.
        if plan.is_enough(prompts * longest):
            break
    group_tokens = min(objective.num_generations * longest, _PACKED_TOKENS, most_tokens)
    return PromptSizes(max(longest, group_tokens), row_bytes)


def _require_answer(row: PromptRow, rewards: Sequence[str], place: str) -> None:
    """Raise DataError unless the row's own answer would earn each reward that compares with it."""
    for name in ANSWERS.keys() & set(rewards):
        if not row.answer or not BUILT_IN[name](Completion(row.answer, 0, row.answer)):
            cause = f"{place}: the reward {name} needs an answer that is {ANSWERS[name]}"
            raise DataError(cause, "give it in a column `answer` or `solution`")
