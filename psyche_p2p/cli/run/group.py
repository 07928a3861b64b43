"""`psyche-peer run`: the command group."""

from __future__ import annotations

import click

from psyche_p2p.cli import LazyCommand, LazyGroup

_OWNERS = "Commands of the run's owner"
_LAZY = {
    "create": LazyCommand(
        "psyche_p2p.cli.run.create:create",
        "Create a run from a model and a dataset, or from a run file.",
    ),
    "status": LazyCommand(
        "psyche_p2p.cli.run.control:status", "Show a run's progress and members."
    ),
    "invite": LazyCommand(
        "psyche_p2p.cli.run.invitations:invite",
        "Create, list or revoke invite codes, or admit a machine.",
        _OWNERS,
    ),
    "amend": LazyCommand(
        "psyche_p2p.cli.run.amend:amend",
        "Change a run's budget or learning rate, or pause it.",
        _OWNERS,
    ),
    "continue": LazyCommand(
        "psyche_p2p.cli.run.resume:continue_run",
        "Go on with a stalled, interrupted or finished run.",
        _OWNERS,
    ),
    "ban": LazyCommand("psyche_p2p.cli.run.control:ban", "Ban a peer from a run.", _OWNERS),
    "rewind": LazyCommand(
        "psyche_p2p.cli.run.control:rewind", "Return a run to an earlier state.", _OWNERS
    ),
    "payout": LazyCommand(
        "psyche_p2p.cli.run.payout:payout",
        "Divide an amount among members by their points.",
        _OWNERS,
    ),
}


@click.group(cls=LazyGroup, lazy=_LAZY, epilog="Example: psyche-peer run status")
def run() -> None:
    """Create and administer runs."""
