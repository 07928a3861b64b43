"""An option has one meaning in all commands, and a guide teaches it."""

import re
from collections import defaultdict
from collections.abc import Iterator

import click
import pytest

from psyche_p2p.cli.main import cli
from tests.support.paths import ROOT
from tests.unit.cli.test_main import peer

pytestmark = pytest.mark.slow  # some commands import transformers

_MEANINGS = {
    "--allow-host": "Allow downloads",
    "--announce": "public (address|multiaddr)",
    "--archive": "archive of|run's log",
    "--base": "base model",
    "--canary": "Out-of-domain text",
    "--dashboard-port": "http://127.0.0.1:PORT",
    "--data": "dataset|data to train on|Text or chats",
    "--data-dir": "local directory of .*data",
    "--device": "auto, cpu, cuda",
    "--diff": "differs? |Compare two",
    "--epochs": "total budget in epochs",
    "--home": "directory",
    "--json": "JSON",
    "--learning-rate": "peak learning rate",
    "--listen": "listen|0.0.0.0",
    "--load-strategy": "slice",
    "--machines": "number of machines that the first (round|step) waits for",
    "--megatron": "Megatron's format",
    "--minutes": "budget",
    "--name": "display name",
    "--out": "directory|write the",
    "--peer": "bootstrap peer|multiaddr of a peer",
    "--quantization": "LoRA",
    "--reward": "Python file .*`reward`",
    "--round": "round",
    "--seed": "seed",
    "--serve": "missed the end",
    "--teacher": "directory.*URL",
    "--threads": "CPU threads",
    "--tier": "sub-model|this tier",
    "--tokenizer": "tokenizer.json",
    "--tokens": "total budget",
    "--upnp": "router",
    "--verify": "Verify|checking",
    "--yes": "without a prompt",
}
"""What every help of an option must say, if commands word it differently."""
_MOST_IN_ONE_LIST = 10


def walk(command: click.Command = cli, path: str = "") -> Iterator[tuple[str, list[click.Option]]]:
    """Yield each command's words, and its visible options."""
    options = [option for option in command.params if isinstance(option, click.Option)]
    yield path, [option for option in options if not option.hidden]
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child is not None
            yield from walk(child, f"{path} {name}".strip())


def test_option_has_one_meaning_in_all_commands() -> None:
    uses: defaultdict[str, dict[str, click.Option]] = defaultdict(dict)
    for command, options in walk():
        for option in options:
            for name in option.opts:
                uses[name][command] = option
    for name, by_command in uses.items():
        assert len({option.is_flag for option in by_command.values()}) == 1, name
        helps = {option.help or "" for option in by_command.values()}
        if len(helps) > 1:
            assert name in _MEANINGS, f"rename {name}, or list what it means in {list(by_command)}"
            assert [text for text in helps if not re.search(_MEANINGS[name], text)] == [], name


def test_every_option_is_in_a_guide() -> None:
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    guides = " ".join(page.read_text() for page in pages if page.parent.name != "reference")
    taught = set(re.findall(r"--[\w-]+", guides))
    # One form of a switch is enough, such as --no-merge for --merge.
    untaught = {
        name
        for _, options in walk()
        for option in options
        for name in option.opts
        if taught.isdisjoint([name, *option.secondary_opts])
    }
    assert untaught == set(), "teach each option that a user needs, and delete the others"


def test_help_leads_with_a_few_options_and_omits_none() -> None:
    for command, options in walk():
        text = peer(*command.split(), "--help").stdout.partition("\nOptions:\n")[2]
        first_group = text.partition("\n\n")[0]
        assert 0 < len(re.findall("(?m)^  -", first_group)) <= _MOST_IN_ONE_LIST, command
        assert {option.opts[0] for option in options} <= set(re.findall(r"(?m)^  (-[\w-]+)", text))


def test_help_shows_only_limits_that_a_user_can_reach() -> None:
    text = peer("run", "create", "--help").stdout
    assert "1000000000" not in text
    for shown in ("[x>0]", "x>=0.001]", "[1<=x<=1024]"):
        assert shown in text


def test_only_a_budget_is_in_epochs() -> None:
    options = [option for _, options in walk() for option in options]
    texts = [option.help or "" for option in options]
    assert [
        text for text in texts if re.search(r"(?<!-)epoch", text) and "budget" not in text
    ] == []


def test_every_inspect_command_takes_a_home() -> None:
    for command, options in walk():
        if command.startswith("inspect "):
            assert ["--home"] in [option.opts for option in options], command
