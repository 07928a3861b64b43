"""The `psyche-peer` entry point: the command table and the global options."""

import logging

import click

from psyche_p2p import __version__
from psyche_p2p.cli import LazyCommand, LazyGroup
from psyche_p2p.cli.exit_codes import run_command
from psyche_p2p.common.log import configure_logging
from psyche_p2p.common.version import PROTOCOL_VERSION

_MORE = "More commands"
_COMMANDS = {
    "run": LazyCommand(
        "psyche_p2p.cli.run.group:run", "Create a run, invite machines, and change or continue it."
    ),
    "start": LazyCommand("psyche_p2p.cli.start:start", "Start or resume training on this machine."),
    "join": LazyCommand(
        "psyche_p2p.cli.start:join",
        "Add this machine to a run, over the LAN or with an invite code.",
    ),
    "generate": LazyCommand(
        "psyche_p2p.cli.model.inference:generate_text",
        "Generate text or chat with a model.",
        is_slow=True,
    ),
    "eval": LazyCommand(
        "psyche_p2p.cli.model.inference:evaluate_checkpoint",
        "Evaluate a model, and compare it with its base model.",
        is_slow=True,
    ),
    "verify": LazyCommand(
        "psyche_p2p.cli.verify:verify",
        "Verify how a model was trained, from its run's archive.",
        is_slow=True,
    ),
    "dashboard": LazyCommand(
        "psyche_p2p.cli.inspection.dashboard:dashboard",
        "Show a run in the browser, or write an HTML report.",
    ),
    "doctor": LazyCommand(
        "psyche_p2p.cli.inspection.doctor:doctor", "Check this machine and its connections."
    ),
    "data": LazyCommand(
        "psyche_p2p.cli.data:data", "Tokenize or score a large dataset before training.", _MORE
    ),
    "checkpoint": LazyCommand(
        "psyche_p2p.cli.model.checkpoint:checkpoint",
        "Export, merge or upcycle a model.",
        _MORE,
        is_slow=True,
    ),
    "distill": LazyCommand(
        "psyche_p2p.cli.model.distill:distill",
        "Distill a teacher model into a student, in three stages.",
        _MORE,
        is_slow=True,
    ),
    "witness": LazyCommand(
        "psyche_p2p.cli.start:witness", "Verify a run's updates without training.", _MORE
    ),
    "bootstrap": LazyCommand(
        "psyche_p2p.cli.bootstrap:bootstrap",
        "Run a bootstrap peer, which connects peers behind NAT.",
        _MORE,
    ),
    "inspect": LazyCommand(
        "psyche_p2p.cli.inspection.group:inspect",
        "Inspect run files, models, data, blobs, logs and keys.",
        _MORE,
    ),
}


@click.group(
    cls=LazyGroup,
    lazy=_COMMANDS,
    epilog="Example: psyche-peer run create --from HuggingFaceTB/SmolLM2-135M-Instruct "
    "--data my-data/ --out my-run",
)
@click.version_option(
    f"{__version__} (protocol version {PROTOCOL_VERSION})", prog_name="psyche-peer"
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    show_default=True,
    help="The minimum level of the log lines on standard error.",
)
def cli(log_level: str) -> None:
    """Train a transformer on a peer-to-peer network of ordinary machines, with no server.

    A run is one training job, and a peer is a machine that takes part in it. Create a run with `run
    create`, train it with `start`, and add machines with `join`.
    """
    configure_logging(level=getattr(logging, log_level.upper()))


def main(arguments: list[str] | None = None) -> None:
    """Entry point of `psyche-peer`."""
    run_command(cli, arguments, prog_name="psyche-peer")


if __name__ == "__main__":
    main()
