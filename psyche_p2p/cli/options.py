"""Options that several commands share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias

import click

PATH = click.Path(path_type=Path)
Option: TypeAlias = Callable[[Callable[..., Any]], Callable[..., Any]]
"""A decorator of a command."""
allow_host_option = click.option(
    "--allow-host",
    "allowed_hosts",
    multiple=True,
    metavar="HOST[:PORT]",
    callback=lambda _ctx, _param, hosts: tuple(host.lower() for host in hosts),
    help="Let downloads reach this host although its address is private, or although only a "
    "redirect names it; may be given several times.",
)


open_option = click.option(
    "--open",
    "is_open",
    is_flag=True,
    help="Admit any machine, without an invitation. Its updates count once it has passed an audit.",
)


def with_options(*options: Option) -> Option:
    """Several as one, in the order in which `--help` has them."""

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate
