"""The host's side of `launch --on`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.activity import show_activity
from psyche_p2p.common.text import make_printable
from psyche_p2p.launch.launcher.host import Host, Reachability
from psyche_p2p.launch.launcher.process import ChildScript
from psyche_p2p.launch.remote.arguments import read_arguments
from psyche_p2p.launch.remote.fleet import Fleet
from psyche_p2p.launch.remote.host import HostView
from psyche_p2p.launch.remote.jobs import Plan, choose_hosts_card, plan_script, read_variables
from psyche_p2p.launch.remote.machines import Remote, parse_machines
from psyche_p2p.launch.remote.selection import select_files
from psyche_p2p.launch.script.session import say
from psyche_p2p.net.libp2p.daemon import Daemon


def host_script(
    host: Host, script: ChildScript, reachability: Reachability, args: Mapping[str, Any]
) -> int:
    """Run the host's script beside the workers of `--on`, given the options of `launch`."""
    machines = parse_machines(args["workers"])
    variables = read_variables(args["variables"])
    script.variables |= choose_hosts_card(machines)
    shared = [f"--seed={args['seed']}"]
    words = list(script.words)
    if args["is_module"]:
        shared.append(words.pop(0))
    with show_activity("listing this directory"):
        plan = plan_script(machines, shared, words, variables, args["home"], script.python)
    _tell_of_files(plan)
    # The fleet needs the launcher's port, and outlasts its network while workers save the result.
    with ExitStack() as stack:

        def start_fleet(daemon: Daemon) -> None:
            stack.enter_context(Fleet(plan, HostView(args["home"], host, script, daemon)))

        return asyncio.run(host.run(reachability, start_fleet))


def show_files(words: Sequence[str], home: Path) -> None:
    """Print what another machine would get for a script with its arguments."""
    arguments = read_arguments(words, Path.cwd())
    with show_activity("listing this directory"):
        selection = select_files(Path.cwd(), arguments, home)
    for line in selection.list_decisions():
        click.echo(make_printable(line))
    _say_notices(selection.list_notices(is_dry_run=True), arguments.outside)
    say(f"--on would copy {selection.describe(selection.listing.files)}")


def _tell_of_files(plan: Plan) -> None:
    job = next((job for machine, job in plan.jobs.items() if isinstance(machine, Remote)), None)
    if job is not None:
        _say_notices(plan.selection.list_notices(), job.required)


def _say_notices(notices: Sequence[str], outside: Sequence[str]) -> None:
    for notice in notices:
        say(notice)
    if outside:
        say(
            "these paths are outside this directory, so each machine needs its own copy: "
            f"{', '.join(outside)}"
        )
