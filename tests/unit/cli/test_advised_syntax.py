"""Every command and option that a string of the package names exists."""

import ast
import re
from collections.abc import Iterator

import click
import pytest

from psyche_p2p.cli.main import cli
from tests.support.paths import ROOT

pytestmark = pytest.mark.slow
_VALUE = "VALUE"
"""Stands for each field of an f-string."""
_OPTION = re.compile(r"(?<![\w-])--[a-z][a-z-]*(?![\w=-])")
_WORDS = r"((?: (?:--?[a-z-]+|[A-Z\d][\w/.]*|\w+\.py|nf4|\.\.\.)(?![\w-]))*)"
"""Options, numbers and placeholders. Any other word is prose, and ends a command."""
_OF_OTHER_PROGRAMS = {
    *("--max-logprobs", "--max-model-len"),  # vLLM
    "--revision",  # hf
    "--overrides",  # uv
}


def list_commands(group: click.Group, prefix: str = "") -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from list_commands(command, f"{prefix}{name} ")
        else:
            yield prefix + name, command


def list_options(command: click.Command) -> set[str]:
    return {name for each in command.params for name in (*each.opts, *each.secondary_opts)}


def list_strings(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Expr(ast.Constant()) | ast.keyword("epilog"):  # docstrings, and examples
            pass
        case ast.Constant(str(text)):
            yield text
        case ast.JoinedStr(parts):
            yield "".join(str(p.value) if isinstance(p, ast.Constant) else _VALUE for p in parts)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from list_strings(child)


@pytest.fixture(scope="module")
def messages() -> list[str]:
    texts = (path.read_text() for path in (ROOT / "psyche_p2p").rglob("*.py"))
    trees = (ast.parse(text) for text in texts if "--" in text or "psyche-peer" in text)
    return [text for tree in trees for text in list_strings(tree) if " " in text]


def is_complete(command: click.Command, words: list[str]) -> bool:
    """Return whether these words have a value for all that a command requires, and no more."""
    try:
        values, rest, _ = command.make_parser(click.Context(command)).parse_args(words)
    except click.UsageError:
        return False
    required = (values.get(str(each.name)) for each in command.params if each.required)
    return not rest and all(isinstance(value, str | tuple) and value for value in required)


def test_every_named_option_exists(messages: list[str]) -> None:
    known = list_options(cli).union(*(list_options(each) for _, each in list_commands(cli)))
    named = {option for text in messages for option in _OPTION.findall(text)}
    assert named - known == _OF_OTHER_PROGRAMS


def test_every_named_command_parses(messages: list[str]) -> None:
    """A command after a colon is meant to be typed, so it must also be complete."""
    commands = dict(list_commands(cli))
    names = "|".join(commands)
    wrong = []
    count = 0
    for text in messages:
        wrong += re.findall(rf"psyche-peer (?!(?:{names})\b|checkpoint`)[a-z].*", text)
        for before, name, rest in re.findall(rf"((?:: )?psyche-peer |`)({names})\b{_WORDS}", text):
            words = rest.split()
            has_options = set(_OPTION.findall(rest)) <= list_options(commands[name])
            is_typed = before.startswith(":") and "..." not in words
            if not has_options or (is_typed and not is_complete(commands[name], words)):
                wrong.append(text)
            count += 1
    assert count > 50
    assert wrong == []
