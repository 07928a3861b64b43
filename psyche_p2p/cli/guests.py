"""The host's side of `launch --on` and `start --on`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.activity import show_activity
from psyche_p2p.common.log import get_logger
from psyche_p2p.common.text import make_printable
from psyche_p2p.config import load_run_config
from psyche_p2p.launcher.host import Host, Reachability
from psyche_p2p.launcher.process import ChildScript
from psyche_p2p.net.libp2p.daemon import Daemon
from psyche_p2p.node.founding import let_owner_decide, records_founding
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.remote.arguments import read_arguments
from psyche_p2p.remote.fleet import Fleet
from psyche_p2p.remote.host import HostNode, HostScript
from psyche_p2p.remote.jobs import Plan, choose_hosts_card, plan_peer, plan_script, read_variables
from psyche_p2p.remote.machines import Remote, parse_machines
from psyche_p2p.remote.selection import select_files
from psyche_p2p.runs.creation.request import OWNER_DECIDES_KEY, OWNER_DECIDES_PRICE
from psyche_p2p.script.session import say

_log = get_logger(__name__)


def make_peers_fleet(
    guests: Sequence[str], variables: Sequence[str], options: PeerOptions
) -> Fleet:
    """Return the guests of `start`, and let their host decide a run that it is about to found."""
    plan = plan_peer(parse_machines(guests), options, read_variables(variables))
    _tell_of_files(plan)
    if options.run_file is not None:
        _claim_new_run(options.run_file)
    return Fleet(plan, HostNode(options.home, options.listen), _log.info)


def _claim_new_run(run_file: Path) -> None:
    """Guests vanish with their host, so a run that needed their votes would be stuck."""
    config = load_run_config(run_file)
    if config.committee.owner_decides:
        return
    is_possible = not (config.members.open or config.committee.authorities)
    if config.is_template and is_possible and records_founding(run_file):
        let_owner_decide(run_file)
        _log.info(f"with --on, {OWNER_DECIDES_PRICE}")
    else:
        _log.info(
            f"this run has no {OWNER_DECIDES_KEY}, so the machines of --on vote in consensus. "
            "After Ctrl-C they leave gracefully, but after a crash the run may stall until they "
            "return"
        )


def host_script(
    host: Host, script: ChildScript, reachability: Reachability, args: Mapping[str, Any]
) -> int:
    """Run the host's script beside the workers of `--on`, given the options of `launch`."""
    machines = parse_machines(args["guests"])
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
            stack.enter_context(Fleet(plan, HostScript(args["home"], host, script, daemon), say))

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
