"""Options that several commands share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias

import click

PATH = click.Path(path_type=Path)
Option: TypeAlias = Callable[[Callable[..., Any]], Callable[..., Any]]
"""A click option decorator."""
allow_host_option = click.option(
    "--allow-host",
    "allowed_hosts",
    multiple=True,
    metavar="HOST[:PORT]",
    callback=lambda _ctx, _param, hosts: tuple(host.lower() for host in hosts),
    help="Allow downloads from this host even if its address is private or it is only the target "
    "of a redirect. Repeatable.",
)


changes_option = click.option(
    "--set",
    "changes",
    multiple=True,
    metavar="SECTION.KEY=VALUE",
    help="Override a key of the run configuration. Repeatable.",
)
open_option = click.option(
    "--open",
    "is_open",
    is_flag=True,
    help="Admit any peer without an invitation. Its updates are aggregated once it has passed an "
    "audit.",
)


def with_options(*options: Option) -> Option:
    """Combine option decorators into one, keeping their order in `--help`."""

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate
