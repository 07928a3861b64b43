"""The command-line interface: options, environment variables, output and exit codes."""

import importlib
from collections.abc import Mapping
from contextlib import nullcontext
from typing import Any, NamedTuple

import click

from psyche_p2p.cli.activity import show_activity


class LazyCommand(NamedTuple):
    """A command's import path, `package.module:name`, and its summary in the group's help."""

    import_path: str
    summary: str
    section: str = "Commands"
    is_slow: bool = False
    """True if its import loads torch, which takes long enough to be announced."""


class LazyGroup(click.Group):
    """A group that imports commands on first use, so that its `--help` does not load torch."""

    def __init__(self, *arguments: Any, lazy: Mapping[str, LazyCommand], **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self._lazy = lazy

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*self._lazy, *super().list_commands(ctx)]

    def get_command(self, ctx: click.Context, name: str) -> click.Command | None:
        if name not in self._lazy:
            return super().get_command(ctx, name)
        module, _, attribute = self._lazy[name].import_path.partition(":")
        with show_activity("loading PyTorch") if self._lazy[name].is_slow else nullcontext():
            command: click.Command = getattr(importlib.import_module(module), attribute)
        return command

    def format_commands(self, _ctx: click.Context, formatter: click.HelpFormatter) -> None:
        sections: dict[str, list[tuple[str, str]]] = {"Commands": []}
        for name, command in self.commands.items():
            sections["Commands"].append((name, command.get_short_help_str(200)))
        for name, lazy in self._lazy.items():
            sections.setdefault(lazy.section, []).append((name, lazy.summary))
        for title, rows in sections.items():
            with formatter.section(title):
                formatter.write_dl(rows)
