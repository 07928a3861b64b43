"""`tools/bench wan`: run commands behind slow links, or measure the links."""

import contextlib
import json
import signal
import subprocess
import time
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import click

from lab.report import check_bounds, check_option
from lab.wan import probe
from lab.wan.links import DEFAULT_QUEUE_MS, PathProfile, parse_loss, parse_profile
from lab.wan.network import DEFAULT_MTU, Wan
from psyche_p2p.cli.exit_codes import run_command
from psyche_p2p.cli.options import with_options
from psyche_p2p.common.errors import ExitCode

_GRACE_S = 5.0


@click.group(
    epilog="Example: tools/bench wan run --peers 3 --delay-ms 25 -- sh -c 'echo {address}'"
)
def wan() -> None:
    """A wide-area network on this machine: delay, jitter, loss, rate and queues.

    This needs root on Linux, and /dev/net/tun.
    """


path_options = with_options(
    click.option("--delay-ms", type=float, default=25.0, show_default=True, help="One way."),
    click.option("--jitter-ms", type=float, default=0.0, help="Delay varies by up to this much."),
    click.option("--loss", default="0", metavar="SHARE", help="One way, like 0.005 or 0.5%."),
    click.option("--rate-mbit", type=float, help="Bandwidth of each peer's link, up and down."),
    click.option("--up-mbit", type=float, help="Bandwidth of each peer's uplink."),
    click.option(
        "--queue-ms",
        type=float,
        default=DEFAULT_QUEUE_MS,
        show_default=True,
        help="Queue length of a link, in ms at its rate.",
    ),
    click.option("--mtu", type=click.IntRange(576, 65000), default=DEFAULT_MTU, show_default=True),
    click.option("--seed", type=int, default=0, help="Seed of jitter and loss."),
)
"""The options that describe the path between two peers."""


@wan.command(
    context_settings={"ignore_unknown_options": True},
    epilog="Example: tools/bench wan run --peers 2 --peer 1:200ms,1%,20mbit -- ./app {peer}",
)
@click.option("--peers", type=click.IntRange(1, 200), default=2, show_default=True)
@click.option(
    "--peer",
    "others",
    multiple=True,
    metavar="N:DELAY,LOSS,RATE",
    help="A peer unlike the rest. Delay and loss between unlike peers are the mean of the two.",
)
@path_options
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
def run(peers: int, others: tuple[str, ...], command: tuple[str, ...], **path: Any) -> int:
    """Run COMMAND once per peer, each in its own network namespace.

    {peer}, {address}, {first} and {addresses} in COMMAND become the peer's number, its address,
    peer 0's, and all of them with commas. The exit code is the first that is not zero. When this
    ends, however it ends, so does everything that was started in the network.
    """
    profiles = [_profile(**path)] * peers
    for text in others:
        number, profile = _parse_other(text, peers, path["queue_ms"])
        profiles[number] = profile
    with Wan(profiles, mtu=path["mtu"], seed=path["seed"]) as network:
        commands = [network.command(i, _filled(command, i, network)) for i in range(peers)]
        code = _run_all(commands)
    if network.counters is not None:
        click.echo(f"packets: {json.dumps(asdict(network.counters))}", err=True)
    return code


@wan.command(epilog="Example: tools/bench wan measure --delay-ms 50 --loss 1% --rate-mbit 100")
@path_options
@click.option("--datagrams", type=click.IntRange(10), default=1000, show_default=True)
@click.option("--mebibytes", type=click.IntRange(1), default=16, show_default=True)
@check_option
def measure(datagrams: int, mebibytes: int, check: bool, **path: Any) -> ExitCode:
    """Measure a path with plain sockets; print the requested and measured values as JSON.

    With --check, the path may have neither less delay nor more bandwidth than was requested.
    """
    profile = _profile(**path)
    click.echo("measuring, some seconds ...", err=True)
    with Wan([profile] * 2, mtu=path["mtu"], seed=path["seed"]) as network:
        measured = probe.measure(network, datagrams, mebibytes)
    click.echo(json.dumps({"requested": asdict(profile), "measured": asdict(measured)}))
    # After a loss, TCP holds back a round trip of data, which may then count in the timed half.
    held_mbit = (profile.up_mbit or 0) * measured.rtt_p50_ms / 1000 if profile.loss else 0
    timed_mbit = mebibytes * (1 << 20) * 8 / 1e6 / 2
    least_mbit = measured.tcp_mbit * (1 - held_mbit / timed_mbit)
    is_met = {
        "delay": measured.rtt_p50_ms >= 2 * (profile.delay_ms - profile.jitter_ms),
        "bandwidth": profile.up_mbit is None or least_mbit <= profile.up_mbit,
    }
    return check_bounds(is_met, check)


def _profile(
    *,
    delay_ms: float,
    jitter_ms: float,
    loss: str,
    rate_mbit: float | None,
    up_mbit: float | None,
    queue_ms: float,
    **_rest: Any,
) -> PathProfile:
    try:
        return PathProfile(
            delay_ms=delay_ms,
            jitter_ms=jitter_ms,
            loss=parse_loss(loss),
            up_mbit=up_mbit if up_mbit is not None else rate_mbit,
            down_mbit=rate_mbit,
            queue_ms=queue_ms,
        )
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _parse_other(text: str, peers: int, queue_ms: float) -> tuple[int, PathProfile]:
    number, separator, profile = text.partition(":")
    if not separator or not number.isdigit() or int(number) >= peers:
        message = f"{text!r} is not N:DELAY,LOSS,RATE with N below {peers}"
        raise click.BadParameter(message, param_hint="--peer")
    try:
        return int(number), parse_profile(profile, queue_ms)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--peer") from None


def _filled(command: Sequence[str], peer: int, network: Wan) -> list[str]:
    values = {
        "{peer}": str(peer),
        "{address}": network.addresses[peer],
        "{first}": network.addresses[0],
        "{addresses}": ",".join(network.addresses),
    }
    arguments = list(command)
    for placeholder, value in values.items():
        arguments = [word.replace(placeholder, value) for word in arguments]
    return arguments


def _run_all(commands: Sequence[Sequence[str]]) -> int:
    """Run all commands concurrently; after an interrupt they get a grace period to exit."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    running = [subprocess.Popen(command) for command in commands]
    try:
        codes = [process.wait() for process in running]
    except KeyboardInterrupt:
        _end(running)
        raise
    return next((code for code in codes if code != 0), 0)


def _end(running: Sequence[subprocess.Popen[bytes]]) -> None:
    for process in running:
        process.terminate()
    deadline_s = time.monotonic() + _GRACE_S
    for process in running:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(max(0.0, deadline_s - time.monotonic()))


if __name__ == "__main__":
    run_command(wan)
