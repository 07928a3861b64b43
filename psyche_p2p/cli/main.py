"""The `psyche-peer` entry point: the command table and the global options."""

from __future__ import annotations

import logging

import click

from psyche_p2p import __version__
from psyche_p2p.cli import LazyCommand, LazyGroup
from psyche_p2p.cli.exit_codes import run_command
from psyche_p2p.log import configure_logging
from psyche_p2p.version import PROTOCOL_VERSION

_COMMANDS = {
    "start": LazyCommand("psyche_p2p.cli.start:start", "Start or join a run as a trainer."),
    "join": LazyCommand(
        "psyche_p2p.cli.start:join", "Join a run with an invite code, or over the LAN."
    ),
    "witness": LazyCommand(
        "psyche_p2p.cli.start:witness", "Verify a run's contributions without training."
    ),
    "dashboard": LazyCommand(
        "psyche_p2p.cli.inspection.dashboard:dashboard",
        "Show a finished or running run in the browser, or write its report.",
    ),
    "inspect-blob": LazyCommand(
        "psyche_p2p.cli.inspection.blob:inspect_blob",
        "Show and validate the content of a blob.",
    ),
    "audit": LazyCommand(
        "psyche_p2p.cli.inspection.audit:audit",
        "Re-execute trainers' rounds and compare their updates.",
    ),
    "keys": LazyCommand("psyche_p2p.cli.keys:keys", "Create and inspect peer identities."),
    "log": LazyCommand(
        "psyche_p2p.cli.inspection.log:log",
        "Show a run's block log, or verify it from genesis.",
    ),
    "run": LazyCommand(
        "psyche_p2p.cli.run.group:run",
        "Create, inspect and administer runs.",
    ),
    "store": LazyCommand(
        "psyche_p2p.cli.inspection.store:store", "Check and repair a peer's blob store."
    ),
    "checkpoint": LazyCommand(
        "psyche_p2p.cli.model.checkpoint:checkpoint",
        "Create, slice, merge, export and verify checkpoints.",
        is_slow=True,
    ),
    "print-schema-hash": LazyCommand(
        "psyche_p2p.cli.model.checkpoint:print_schema_hash",
        "Print the model schema hash that peers must agree on.",
    ),
    "schema-diff": LazyCommand(
        "psyche_p2p.cli.model.checkpoint:schema_diff",
        "List the fields in which two model schemas differ.",
    ),
    "eval": LazyCommand(
        "psyche_p2p.cli.model.inference:evaluate_checkpoint",
        "Measure a model's loss, beside that of its base model.",
        is_slow=True,
    ),
    "generate": LazyCommand(
        "psyche_p2p.cli.model.inference:generate_text",
        "Generate text or chat with a model.",
        is_slow=True,
    ),
    "data": LazyCommand("psyche_p2p.cli.data:data", "Tokenize, inspect and compare training data."),
    "teacher": LazyCommand(
        "psyche_p2p.cli.model.teacher:teacher",
        "Score a dataset with a teacher model, for distillation.",
    ),
    "distill": LazyCommand(
        "psyche_p2p.cli.model.distill:distill", "Distill a teacher into a student, in three runs."
    ),
    "bootstrap": LazyCommand(
        "psyche_p2p.cli.bootstrap:bootstrap",
        "Run a bootstrap peer, which connects peers behind NAT.",
    ),
    "doctor": LazyCommand(
        "psyche_p2p.cli.inspection.doctor:doctor", "Check this machine and its connections."
    ),
    "observe": LazyCommand(
        "psyche_p2p.cli.inspection.observe:observe",
        "Print a run's gossip messages without joining it.",
    ),
}


@click.group(
    cls=LazyGroup,
    lazy=_COMMANDS,
    epilog="Example: psyche-peer keys new --out peer.key",
)
@click.version_option(
    f"{__version__} (protocol version {PROTOCOL_VERSION})", prog_name="psyche-peer"
)
@click.option("--log-json", is_flag=True, help="Write log lines as JSON.")
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    show_default=True,
    help="The minimum level of the log lines on standard error.",
)
def cli(log_json: bool, log_level: str) -> None:
    """Decentralized LLM training among untrusted peers, with no server and no blockchain."""
    configure_logging(level=getattr(logging, log_level.upper()), as_json=log_json)


def main(arguments: list[str] | None = None) -> None:
    """Entry point of `psyche-peer`."""
    run_command(cli, arguments)


if __name__ == "__main__":
    main()
