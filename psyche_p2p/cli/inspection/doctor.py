"""`psyche-peer doctor`: check this machine and its connections."""

import asyncio
import json
from dataclasses import asdict
from pathlib import Path

import click

from psyche_p2p.cli.network import home_option
from psyche_p2p.cli.options import allow_host_option
from psyche_p2p.data.hosts import find_hub
from psyche_p2p.node.options import PeerOptions


@click.command(epilog="Example: psyche-peer doctor psyche:...")
@click.argument("code", required=False)
@home_option("The state directory to check for free disk space and compatibility.")
@click.option(
    "--upnp/--no-upnp",
    default=True,
    show_default=True,
    envvar="PSYCHE_UPNP",
    show_envvar=True,
    help="Look for a router that offers UPnP or NAT-PMP.",
)
@allow_host_option
@click.option("--gpu", is_flag=True, help="Check only the GPU, by training on it.")
@click.option("--json", "as_json", is_flag=True, help="Print each finding as a line of JSON.")
def doctor(
    code: str | None,
    home: Path,
    upnp: bool,
    allowed_hosts: tuple[str, ...],
    gpu: bool,
    as_json: bool,
) -> None:
    """Check this machine's device, memory, disk and router, and suggest a fix for each problem.

    With an invite code, the command also shows what this machine would train in that run, and
    whether the disk suffices. It checks the clock, the NAT type, and the connections to the run's
    peers and to the servers of its data. Bandwidth is measured by echoing data, so the result is
    that of the slower direction. The command does not join the run or change anything. The exit
    code is 0 even if it finds problems.

    With --gpu, the command trains for about three minutes. It compares the GPU's updates with
    the CPU's, the throughput with peft's, and the peak memory with the estimate. Include the output
    in bug reports.
    """
    from psyche_p2p.api import doctor as checks  # torch is slow to load

    home = home.expanduser().absolute()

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
        hub, allowed = find_hub(allowed_hosts)
        options = PeerOptions(home=home, hub=hub, allowed_hosts=allowed)
        async for finding in checks.examine_network(code, options):
            show(finding)

    if gpu:
        from psyche_p2p.api.doctor_gpu import examine_gpu

        for finding in examine_gpu():
            show(finding)
        return
    for finding in checks.examine_machine(home):
        show(finding)
    asyncio.run(examine())
