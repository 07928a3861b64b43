"""What a virtual machine's screens show."""

import io

from lab.virtual.machine import Machine
from lab.virtual.world import World
from rich.console import Console

from psyche_p2p.api.status import fetch_report
from psyche_p2p.cli.peer_view import render_status
from psyche_p2p.cli.run.report import run_sheets
from psyche_p2p.observe.event_log import follow_events
from psyche_p2p.observe.run_history import PeerHistory
from psyche_p2p.observe.summary import summarize


def read_screens(world: World, machine: Machine) -> dict[str, str]:
    """Return the text of the panel, the dashboard's view model, and `run status`."""
    history, panel = PeerHistory(), io.StringIO()
    for recorded in follow_events(machine.options.event_log):
        history.on_event(recorded)
    Console(file=panel, width=400).print(render_status(history, None, "", 400, 100))
    page = summarize([history], history.seen_ms)
    report = world.visit(lambda client: fetch_report(client, machine.options.home))
    return {
        "panel": panel.getvalue(),
        "page": f"{page.phase} {page.figures}",
        "status": str(run_sheets(report)[0].rows),
    }
