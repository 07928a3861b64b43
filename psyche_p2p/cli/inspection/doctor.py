"""`psyche-peer doctor`: check this machine and its connections."""

from __future__ import annotations

import asyncio
import json
from dataclasses import asdict
from pathlib import Path

import click

from psyche_p2p.cli.network import home_option


@click.command(epilog="Example: psyche-peer doctor psyche:...")
@click.argument("code", required=False)
@home_option("The directory whose disk is checked.")
@click.option(
    "--upnp/--no-upnp",
    default=True,
    show_default=True,
    envvar="PSYCHE_UPNP",
    show_envvar=True,
    help="Look for a router that offers UPnP or NAT-PMP.",
)
@click.option("--gpu", is_flag=True, help="Check only the GPU, by training on it.")
@click.option("--json", "as_json", is_flag=True, help="Print each finding as a line of JSON.")
def doctor(code: str | None, home: Path, upnp: bool, gpu: bool, as_json: bool) -> None:
    """Check this machine's device, memory, disk and router, and name a remedy for each problem.

    With an invite code, also check the clock, the kind of NAT, and the path to the run's peers.
    Bandwidth is measured by an echo, so it is the slower direction's. Nothing is joined or changed.
    The exit code is 0 even if there are problems.

    With --gpu, train for up to about two minutes, audit against the CPU, and compare speed with
    peft and memory with the plan. Paste the output into a bug report.
    """
    from psyche_p2p.api import doctor as checks  # torch is slow to load

    def show(finding: checks.Finding) -> None:
        remedy = f"\n{'':18}-> {finding.remedy}" if finding.remedy else ""
        line = f"{'!' if remedy else ' '} {finding.subject:15} {finding.detail}{remedy}"
        click.echo(json.dumps(asdict(finding)) if as_json else line)

    async def examine() -> None:
        if upnp:
            show(await checks.examine_upnp())
        if code is None:
            show(checks.Finding("network", "not checked: give an invite code"))
            return
        async for finding in checks.examine_network(code):
            show(finding)

    if gpu:
        from psyche_p2p.api.doctor_gpu import examine_gpu

        for finding in examine_gpu():
            show(finding)
        return
    for finding in checks.examine_machine(home.expanduser().absolute()):
        show(finding)
    asyncio.run(examine())
