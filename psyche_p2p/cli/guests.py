"""The host's side of `launch --on` and `start --on`."""

from __future__ import annotations

import argparse
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.activity import CLEAR_LINE, show_activity
from psyche_p2p.common.log import get_logger
from psyche_p2p.common.text import make_printable
from psyche_p2p.config import load_run_config
from psyche_p2p.net.libp2p.launch import with_parent_death_signal
from psyche_p2p.node.founding import let_owner_decide, records_founding
from psyche_p2p.node.options import Listen, PeerOptions, parse_listen
from psyche_p2p.remote.fleet import Fleet
from psyche_p2p.remote.host import HostNode
from psyche_p2p.remote.jobs import Plan, choose_hosts_card, plan_peer, plan_script, read_variables
from psyche_p2p.remote.machines import Remote, parse_machines
from psyche_p2p.runs.request import OWNER_DECIDES_KEY, OWNER_DECIDES_PRICE
from psyche_p2p.script.environment import OPTIONS_VARIABLE, parse_home

_ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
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
            f"this run has no {OWNER_DECIDES_KEY}, so the machines of --on vote: Ctrl-C lets "
            "them leave first, but after a crash the run may need them to go on"
        )


def _find_listen(options: Sequence[str]) -> Listen:
    """Return the address on which a script's node will listen, given its arguments."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--listen", default="0.0.0.0")
    return parse_listen(parser.parse_known_args(options)[0].listen)


def host_script(
    command: list[str], environment: dict[str, str], words: Sequence[str], args: Mapping[str, Any]
) -> int:
    """Run the host's script beside its guests, and end as the script has ended.

    Args:
        command: With `environment`, what `launch` would become without guests.
        words: The script's name and arguments.
        args: The options of `launch`.
    """
    machines = parse_machines(args["guests"])
    options = ["--with-guests", "--no-upnp", *shlex.split(environment[OPTIONS_VARIABLE])]
    environment = environment | choose_hosts_card(machines)
    environment[OPTIONS_VARIABLE] = shlex.join(options)
    home = parse_home(options)
    listen = _find_listen(options)
    shared = [f"--seed={args['seed']}", *(["-m"] if args["is_module"] else [])]
    if args["own_data"]:  # a path outside the working directory may hold other rows there
        shared.append("--own-data")
    with show_activity("listing this directory"):
        plan = plan_script(machines, shared, words, read_variables(args["variables"]), home, listen)
    host = HostNode(home, listen)
    with host.home.locked():  # refuse a busy home now, and not once all machines have loaded
        pass
    _tell_of_files(plan)
    try:
        with Fleet(plan, host, _say):
            code = _run_child(command, environment)
    except KeyboardInterrupt:
        code = -signal.SIGINT
    if -code in _ENDING_SIGNALS:  # a shell's loop stops only if its command dies of the signal
        signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    return code if code >= 0 else 128 - code


def _tell_of_files(plan: Plan) -> None:
    job = next((job for machine, job in plan.jobs.items() if isinstance(machine, Remote)), None)
    if job is None:
        return
    for notice in plan.selection.list_notices():
        _say(notice)
    if job.required:
        _say(f"outside this directory, so each machine needs its own: {', '.join(job.required)}")


def _run_child(command: list[str], environment: Mapping[str, str]) -> int:
    """Run a command that gets each of this process's signals once: a second Ctrl-C means more."""
    shares_terminal = _is_in_foreground()
    child = subprocess.Popen(
        with_parent_death_signal(command), env=environment, start_new_session=not shares_terminal
    )

    def pass_on(number: int, _frame: object) -> None:
        if not (shares_terminal and number == signal.SIGINT):
            child.send_signal(number)

    former = {number: signal.signal(number, pass_on) for number in _ENDING_SIGNALS}
    try:
        return child.wait()
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)


def _is_in_foreground() -> bool:
    """Return True if a terminal sends Ctrl-C to this job, whatever is redirected."""
    with suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


def _say(line: str) -> None:
    # The script's progress bar may be on this line, and draws itself again on the next.
    erase = CLEAR_LINE if sys.stderr.isatty() else ""
    with suppress(OSError):  # the terminal is closed
        click.echo(f"{erase}psyche: {make_printable(line)}", err=True)
