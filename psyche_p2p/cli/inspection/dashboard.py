"""`psyche-peer dashboard`: show a run from its peers' event logs, without a running peer."""

import signal
import time
from contextlib import suppress
from pathlib import Path

import click

from psyche_p2p.cli.network import home_option
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.errors import StorageError
from psyche_p2p.node.storage.home import EVENTS
from psyche_p2p.node.storage.home_version import open_home
from psyche_p2p.observe.dashboard import Dashboard, write_report

_REWRITE_S = 60.0


@click.command(epilog="Example: psyche-peer dashboard --report report.html")
@click.argument("place", metavar="[PATH]", type=PATH, required=False)
@home_option("Without PATH: the state directory whose last run is shown.")
@click.option(
    "--dashboard-port",
    "port",
    type=click.IntRange(0, 65535),
    default=0,
    metavar="PORT",
    help="Serve at http://127.0.0.1:PORT.  [default: a free port]",
)
@click.option(
    "--report", type=PATH, metavar="FILE", help="Write the page as one HTML file, and exit."
)
@click.option("--follow", is_flag=True, help="With --report, rewrite it every minute until Ctrl-C.")
def dashboard(place: Path | None, home: Path, port: int, report: Path | None, follow: bool) -> None:
    """Serve the dashboard of a peer's last run until Ctrl-C. The peer need not be running.

    PATH is a peer's state directory, an event log, or the directory of `tools/localnet --keep`.

    Exit codes: 3: PATH was written by another release. 5: there is no event log. 10: the port is in
    use.
    """
    place = open_home(place or home).path
    paths = [path for path in (place, place / EVENTS) if path.is_file()]
    # A local network's directory holds one home for each peer.
    paths = paths or sorted(place.glob(f"*/{EVENTS}"))
    if not paths:
        raise StorageError(
            f"there is no {EVENTS} in {str(place)!r}",
            "name the state directory of a peer that has run: psyche-peer dashboard --home DIR",
        )
    if report is not None:
        write_report(paths, report)
        click.echo(f"wrote {report}")
        with suppress(KeyboardInterrupt):
            while follow:
                time.sleep(_REWRITE_S)
                write_report(paths, report)
        return
    with Dashboard(paths, port) as served, suppress(KeyboardInterrupt):
        click.echo(f"dashboard: {served.address} (Ctrl-C ends it)")
        signal.pause()
