"""`psyche-peer run`: the command group."""

import click

from psyche_p2p.cli import LazyCommand, LazyGroup

_OWNERS = "Commands for the run's owner"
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
        "Continue a stalled, interrupted or finished run.",
        _OWNERS,
        is_slow=True,
    ),
    "ban": LazyCommand("psyche_p2p.cli.run.control:ban", "Ban a peer from a run.", _OWNERS),
    "rewind": LazyCommand(
        "psyche_p2p.cli.run.control:rewind", "Roll a run back to an earlier state.", _OWNERS
    ),
    "payout": LazyCommand(
        "psyche_p2p.cli.run.payout:payout",
        "Calculate each member's share of a payment.",
        _OWNERS,
    ),
}


@click.group(cls=LazyGroup, lazy=_LAZY, epilog="Example: psyche-peer run status")
def run() -> None:
    """Create and administer runs."""
