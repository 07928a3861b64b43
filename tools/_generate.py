"""`tools/generate`: the commands that write generated files."""

import click

from psyche_p2p.cli import LazyCommand, LazyGroup
from psyche_p2p.cli.exit_codes import run_command


@click.group(
    cls=LazyGroup,
    lazy={
        "lock": LazyCommand("_lock:main", "constraints.txt and requirements.txt, from setup.cfg."),
        "proto": LazyCommand("_generate_proto:main", "psyche_p2p/wire/generated, from proto/."),
        "reference": LazyCommand("_reference:main", "docs/reference, from the code."),
    },
    epilog="Example: tools/generate reference",
)
def generate() -> None:
    """Write generated files. They are committed, and tests check that they are current."""


if __name__ == "__main__":
    run_command(generate)
