"""`psyche-peer launch`: run a training script as a peer."""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path
from typing import Any, get_args

import click

from psyche_p2p.cli.command import Command
from psyche_p2p.cli.options import guest_options, with_options
from psyche_p2p.common.errors import ConfigError
from psyche_p2p.node.joining.invite_code import SCHEME, parse_invite_code
from psyche_p2p.node.storage.home_version import open_home
from psyche_p2p.script import launch as launcher
from psyche_p2p.script.environment import (
    EXCHANGE_VARIABLE,
    HASH_SEED_VARIABLE,
    HOST_COMMAND_VARIABLE,
    JOIN_VARIABLE,
    MACHINES_VARIABLE,
    OMITTED_VALUE,
    OPTIONS_VARIABLE,
    OWN_DATA_VARIABLE,
    SEED_VARIABLE,
    ExchangeName,
    parse_code_file,
    parse_home,
)

_NODE_OPTIONS = {
    "--home": ("DIR", "The directory for this peer's key and log. One per peer."),
    "--name": ("TEXT", "A display name for this peer.  [default: the host name]"),
    "--listen": ("HOST[:PORT]", "The listen address.  [default: 0.0.0.0]"),
    "--announce": ("HOST[:PORT]", "The public address that is forwarded to that of --listen."),
}
"""The options that are passed on to the node unchecked, each with its metavar and help. The node
validates them, and takes any other option of `start` from $PSYCHE_OPTIONS.
"""


@click.command(
    context_settings={"allow_interspersed_args": False},
    cls=Command,
    groups={"Options": ("--on", "--join", "--machines", "--exchange", "--own-data", "-m")},
    epilog="Example: psyche-peer launch --on pc2 train.py --output_dir out",
)
@guest_options
@click.option(
    "--join",
    "code",
    metavar="CODE",
    envvar=JOIN_VARIABLE,
    help="The code that the host has printed. Without it, this machine hosts.",
)
@click.option(
    "--machines",
    type=click.IntRange(1, 256),
    default=1,
    show_default=True,
    help="On the host: the number of machines that the first step waits for. With "
    "--exchange weights also the number that train at once, which is at least 2.",
)
@click.option(
    "--exchange",
    type=click.Choice(get_args(ExchangeName)),
    help="On the host of a new run: gradients divide each batch and keep the recipe. With weights, "
    "each machine takes whole steps with the script's optimizer, which suits short steps and slow "
    "links, and costs some quality.  [default: gradients]",
)
@click.option(
    "--own-data",
    is_flag=True,
    help="Join with other rows than the host's, which then come on top of its batches. Every "
    "member can recover a row's tokens from the gradients.",
)
@click.option(
    "--seed",
    type=click.IntRange(0, 2**32 - 1),
    default=0,
    show_default=True,
    help="The seed of random, numpy, torch and string hashes, until the script sets its own. "
    "All machines need the same.",
)
@click.option("-m", "is_module", is_flag=True, help="SCRIPT is a module, as for python -m.")
@with_options(
    *(
        click.option(name, metavar=metavar, help=text)
        for name, (metavar, text) in _NODE_OPTIONS.items()
    )
)
@click.option(
    "--serve",
    is_flag=True,
    help="On the host: serve the result of its finished run to a guest that missed the end, "
    "until Ctrl-C.",
)
@click.argument("script")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def launch(
    script: str, arguments: tuple[str, ...], code: str | None, machines: int, **args: Any
) -> int:
    """Run a training script unchanged, with its work divided among several machines.

    SCRIPT trains a transformers or TRL Trainer, or has a loop with psyche_p2p.Sampler. It gets all
    arguments after its name. This machine, the host, trains at once. --on copies the working
    directory to your other machines, and runs the script there. Others run their own copy with the
    code that the host prints, and join whenever they like. Ctrl-C on the host pauses the run, and
    on a guest leaves it. The same command resumes.

    The exit code is the script's own, or as for `psyche-peer start` if the run refuses it.
    """
    if not (args["is_module"] or Path(script).exists()):
        raise ConfigError(f"there is no script {script!r}", "for a module, write: -m NAME")
    if args["guests"] and (code is not None or args["serve"]):
        cure = f"leave out --join, --serve and ${JOIN_VARIABLE}"
        raise ConfigError("--on is for the host of a run that trains", cure)
    if args["variables"] and not args["guests"]:
        raise click.UsageError("--env is for the machines of --on")
    if code is not None and parse_code_file(code) is None:
        if args["serve"]:
            raise ConfigError(
                "--serve is for the host, which has every result", "leave it out here"
            )
        # Called only to refuse a bad code now, and not after the script has loaded its model.
        parse_invite_code(code)
    options = shlex.split(os.environ.get(OPTIONS_VARIABLE, ""))
    for name in _NODE_OPTIONS:
        if (value := args[name.removeprefix("--")]) is not None:
            options += [name, value]
    if args["serve"]:
        options.append("--serve")
    open_home(parse_home(options))  # like the code, before the script loads its model
    target = ["-m", script] if args["is_module"] else [script]
    environment = os.environ | {
        HOST_COMMAND_VARIABLE: _format_host_command([*target, *arguments], args) or "",
        EXCHANGE_VARIABLE: args["exchange"] or "",
        JOIN_VARIABLE: code or "",
        MACHINES_VARIABLE: str(machines),
        OPTIONS_VARIABLE: shlex.join(options),
        OWN_DATA_VARIABLE: "1" if args["own_data"] else "",
        SEED_VARIABLE: str(args["seed"]),
        HASH_SEED_VARIABLE: str(args["seed"]),  # it orders `list(set(labels))`
    }
    # A new interpreter, so that the script finds none of our imports, handlers and log settings.
    command = [sys.executable, launcher.__file__, *target, *arguments]
    if not args["guests"]:
        os.execve(sys.executable, command, environment)
    from psyche_p2p.cli.guests import host_script  # late, for a quick start without guests

    return host_script(command, environment, [script, *arguments], args)


def _format_host_command(script_words: list[str], args: dict[str, Any]) -> str | None:
    """Return this command as a host would give it, for `run continue` to print.

    Returns None if an invite code remains in it, which is a secret and must not be stored.
    """
    words = ["psyche-peer", "launch"]
    for name in (*_NODE_OPTIONS, "--seed"):
        if value := args[name.removeprefix("--")]:
            words += [name, str(value)]
    for guest in args["guests"]:
        words += ["--on", guest]
    for variable in args["variables"]:
        # The name alone would give guests this machine's value in place of theirs.
        name, equals, _ = variable.partition("=")
        words += ["--env", f"{name}={OMITTED_VALUE}" if equals else name]
    if args["guests"] and args["own_data"]:
        words.append("--own-data")
    command = shlex.join([*words, *script_words])
    if options := os.environ.get(OPTIONS_VARIABLE):
        command = f"{OPTIONS_VARIABLE}={shlex.quote(options)} {command}"
    if os.environ.get(JOIN_VARIABLE):  # the user's shell may still have it
        command = f"{JOIN_VARIABLE}= {command}"
    return None if SCHEME in command else f"cd {shlex.quote(str(Path.cwd()))} && {command}"
