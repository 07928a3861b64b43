"""`psyche-peer keys`: create and inspect peer identities."""

from __future__ import annotations

from pathlib import Path

import click

from psyche_p2p.cli.options import PATH
from psyche_p2p.files import storage_error
from psyche_p2p.identity import Identity, load_key, save_key


@click.group(epilog="Example: psyche-peer keys new --out peer.key")
def keys() -> None:
    """Create and inspect peer identities.

    An identity is an Ed25519 key in libp2p's file format. Its PeerId identifies the peer in every
    run.
    """


@keys.command("new", epilog="Example: psyche-peer keys new --out peer.key")
@click.option(
    "--out",
    "path",
    type=PATH,
    required=True,
    metavar="FILE",
    help="Where to write the key (mode 0600). An existing file is never overwritten.",
)
def new(path: Path) -> None:
    """Generate a new identity and print its PeerId."""
    identity = Identity.generate()
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise storage_error("cannot create", path.parent, error) from error
    save_key(identity, path)
    click.echo(identity.peer_id)


@keys.command("show", epilog="Example: psyche-peer keys show peer.key")
@click.argument("path", metavar="FILE", type=PATH)
def show(path: Path) -> None:
    """Print the PeerId of the key in FILE."""
    click.echo(load_key(path).peer_id)
