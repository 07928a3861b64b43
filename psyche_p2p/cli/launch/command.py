"""`psyche-peer launch`: run a training script as a host or as a worker."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import shutil
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, fields
from functools import partial
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from psyche_p2p.cli.command import Command
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.errors import ConfigError
from psyche_p2p.launch.launcher.admission import load_machine_key, lock_state
from psyche_p2p.launch.launcher.codes import parse_code
from psyche_p2p.launch.launcher.host import Host, Reachability
from psyche_p2p.launch.launcher.interpreter import find_interpreter, prepare_injection
from psyche_p2p.launch.launcher.process import ChildScript, ParentScript, Script, end_like_script
from psyche_p2p.launch.launcher.worker import Worker
from psyche_p2p.launch.remote.snapshot import remove_abandoned_snapshots
from psyche_p2p.launch.script.environment import (
    HOST_OPTIONS_VARIABLE,
    JOIN_VARIABLE,
    PYTHON_VARIABLE,
    RESUME_COMMAND_VARIABLE,
    SEED_VARIABLE,
    parse_code_file,
)
from psyche_p2p.launch.script.session import HostOptions, say
from psyche_p2p.node.options import PeerOptions, find_host_name, parse_listen, parse_name
from psyche_p2p.node.storage.home import DEFAULT_HOME
from psyche_p2p.node.storage.home_version import open_home

_SECRET = re.compile(r"(token|key|secret|password)(=|$)|^hf_\w{20}", re.IGNORECASE)
"""Matches arguments such as --hub_token, whose values must not be repeated into a log."""


@click.command(
    context_settings={"allow_interspersed_args": False},
    cls=Command,
    groups={
        "Options": ("--on", "--dry-run", "--join", "--resume", "--local-sgd", "--python", "-m")
    },
    epilog="Example: psyche-peer launch --on pc2 train.py --output_dir out",
)
@click.option(
    "--on",
    "workers",
    multiple=True,
    metavar="MACHINE",
    help="Also train on another machine or device. For a remote machine, give "
    "[USER@]HOST[:PORT][:PATH], which is reached over ssh; PATH is its Python environment, if "
    "that is not found automatically. For another local device, give its name, such as cuda:1 "
    "or cpu. Repeatable.",
)
@click.option(
    "--env",
    "variables",
    multiple=True,
    metavar="NAME[=VALUE]",
    help="Pass this environment variable, such as HF_TOKEN, to the machines of --on. No other "
    "variables are forwarded. Repeatable.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="List the files that --on would copy and those that it would exclude, and exit without "
    "connecting.",
)
@click.option(
    "--join",
    "code",
    metavar="CODE",
    envvar=JOIN_VARIABLE,
    show_envvar=True,
    help="Run as a worker of the host that printed this join code. Without this option, this "
    "machine is the host.",
)
@click.option(
    "--resume",
    is_flag=True,
    help="Resume from the Trainer's newest complete checkpoint. The join code stays valid.",
)
@click.option(
    "--local-sgd",
    is_flag=True,
    help="Use Local SGD: each machine takes several optimizer steps, and the weights are then "
    "averaged. This reduces the communication overhead of short steps and slow connections, at "
    "some cost in quality.",
)
@click.option(
    "--python",
    metavar="PATH",
    envvar=PYTHON_VARIABLE,
    help="The Python interpreter or environment that runs the script. psyche-p2p does not have to "
    "be installed there.  [default: the active environment if it has torch, otherwise the "
    "environment of psyche-peer]",
)
@click.option("-m", "is_module", is_flag=True, help="SCRIPT is a module, as for python -m.")
@click.option(
    "--machines",
    type=click.IntRange(1, 256),
    default=1,
    show_default=True,
    help="The number of machines that the first step waits for, the host included.",
)
@click.option(
    "--bits",
    type=click.Choice(["4", "8", "32"]),
    callback=lambda _context, _option, text: None if text is None else int(text),
    help="Gradient and weight compression, in bits per transferred value; 32 is lossless.  "
    "[default: 8 or 4, depending on the bandwidth]",
)
@click.option(
    "--allow-divergence",
    is_flag=True,
    help="Keep using workers even if their gradients may differ from those that the host would "
    "compute.",
)
@click.option(
    "--seed",
    type=click.IntRange(0, 2**32 - 1),
    default=0,
    show_default=True,
    help="The seed of random, numpy, torch and string hashes, until the script sets its own. All "
    "machines must use the same seed.",
)
@click.option(
    "--name", help="A worker's display name in the host's output.  [default: its host name]"
)
@click.option(
    "--listen",
    metavar="HOST[:PORT]",
    default="0.0.0.0",
    show_default=True,
    help="The host's listen address, with one port for TCP and QUIC.",
)
@click.option(
    "--announce",
    metavar="HOST[:PORT]",
    help="The host's public address, if a port is forwarded to the port of --listen. Forwarding "
    "TCP is enough.",
)
@click.option(
    "--upnp/--no-upnp",
    default=None,
    envvar="PSYCHE_UPNP",
    help="Ask the router to forward the host's port (UPnP or NAT-PMP).  [default: on, unless --on "
    "is given]",
)
@click.option(
    "--home",
    type=PATH,
    default=DEFAULT_HOME,
    show_default=True,
    help="The state directory, which stores keys and join codes. Several launches can share it.",
)
@click.option(
    "--notebook",
    is_flag=True,
    help="Print a line of Python that makes psyche_p2p importable in a notebook with another "
    "environment, and exit.",
)
@click.option("--channel", type=int, hidden=True, help="The socket to a caller of `attach`.")
@click.argument("script", required=False, metavar="SCRIPT")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def launch(script: str | None, arguments: tuple[str, ...], **args: Any) -> int:
    """Run an unmodified training script with data parallelism across machines that you trust.

    SCRIPT must use a transformers or TRL Trainer, or call psyche_p2p.distribute. All arguments
    after its name are passed to the script.

    This machine is the host: it runs the script's training loop, and starts immediately. The other
    machines are workers, which compute gradients and can join or leave at any time. --on copies the
    working directory to a machine, and starts a worker there. To add a worker without ssh, run a
    copy of the script with --join and the code that the host prints.

    With a Trainer, Ctrl-C on the host saves a checkpoint, and --resume continues from that
    checkpoint.

    The exit code is the script's own. A worker exits with 3 if the host refuses it, and with 6 if
    the host finishes without it.
    """
    args["home"] = open_home(args["home"]).path
    if args["notebook"]:
        click.echo(f"import sys; sys.path.insert(0, {str(prepare_injection(args['home']))!r})")
        return 0
    if script is None:
        raise click.UsageError("Missing argument 'SCRIPT'.")
    if not (args["is_module"] or args["channel"] or Path(script).exists()):
        raise ConfigError(f"there is no script {script!r}", "for a module, write: -m NAME")
    if args["workers"] and args["code"] is not None:
        raise ConfigError("--on is for the host", f"leave out --join and ${JOIN_VARIABLE}")
    if args["variables"] and not args["workers"]:
        raise click.UsageError("--env is for the machines of --on")
    if args["dry_run"]:
        from psyche_p2p.cli.launch.remote import show_files  # late, for a quick start

        show_files([script, *arguments], args["home"])
        return 0
    remove_abandoned_snapshots()
    words = ["-m", script, *arguments] if args["is_module"] else [script, *arguments]
    options = HostOptions(**{field.name: args[field.name] for field in fields(HostOptions)})
    run = _run_host if args["code"] is None else _run_worker
    try:
        code = run(words, options, args)
    except KeyboardInterrupt:  # before the script's start, or after its end
        code = -signal.SIGINT
    return end_like_script(code)


def _run_worker(words: Sequence[str], options: HostOptions, args: Mapping[str, Any]) -> int:
    code = parse_code_file(args["code"]) or parse_code(args["code"])
    name = parse_name(args["name"] or find_host_name())
    if options != HostOptions():  # no error, so that the host's command also works with --join
        say("a worker follows the host's options for training, and ignores its own")
    worker = Worker(_make_script(words, {}, args), name, load_machine_key(args["home"]))
    return asyncio.run(worker.run(code))


def _run_host(words: Sequence[str], options: HostOptions, args: Mapping[str, Any]) -> int:
    listen = parse_listen(args["listen"])
    announced = PeerOptions(listen=listen, announce=args["announce"]).announced
    uses_upnp = not args["workers"] if args["upnp"] is None else args["upnp"]
    reachability = Reachability(listen.multiaddrs, announced, uses_upnp and not listen.is_loopback)
    variables = {
        HOST_OPTIONS_VARIABLE: json.dumps(asdict(options)),
        RESUME_COMMAND_VARIABLE: _advise_resuming(words, args),
    }
    script = _make_script(words, variables, args)
    with lock_state(args["home"], words) as file:
        host = Host(script, options, file, partial(_advise_joining, words, args))
        if not args["workers"]:
            return asyncio.run(host.run(reachability))
        if not isinstance(script, ChildScript):
            raise ConfigError("--on needs a script to copy", "use it with: psyche-peer launch")
        from psyche_p2p.cli.launch.remote import host_script  # late, for a quick start

        return host_script(host, script, reachability, args)


def _make_script(
    words: Sequence[str], variables: Mapping[str, str], args: Mapping[str, Any]
) -> Script:
    if args["channel"]:
        return ParentScript(socket.socket(fileno=args["channel"]))
    python = find_interpreter(args["python"])
    say(f"the script runs in {python}")
    # The hash seed decides the order of `list(set(labels))`.
    seeds = dict.fromkeys((SEED_VARIABLE, "PYTHONHASHSEED"), str(args["seed"]))
    return ChildScript(python, words, {**variables, **seeds}, args["home"])


def _advise_joining(words: Sequence[str], args: Mapping[str, Any], code: str) -> str:
    if args["channel"]:
        return f'psyche_p2p.attach(trainer, join="{code}")'
    seed = ["--seed", str(args["seed"])] if args["seed"] else []
    if any(map(_SECRET.search, words)):
        words = ["SCRIPT", "ARGUMENTS"]
    return shlex.join(["psyche-peer", "launch", "--join", code, *seed, *words])


def _advise_resuming(words: Sequence[str], args: Mapping[str, Any]) -> str:
    if any(map(_SECRET.search, words)) or any("=" in text for text in args["variables"]):
        return "the same command, and --resume after the word launch"
    context = click.get_current_context()
    command = [_name_program(), "launch", "--resume"]
    for option in context.command.params:
        name = str(option.name)
        is_typed = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        if not is_typed or not isinstance(option, click.Option) or name in ("resume", "is_module"):
            continue
        if option.is_flag:
            command += option.opts if args[name] else option.secondary_opts
        else:
            for value in args[name] if option.multiple else [args[name]]:
                command += [option.opts[0], str(value)]
    return shlex.join([*command, *words])


def _name_program() -> str:
    """Return how the user's shell reaches this command, which may be outside its environment."""
    path = sys.argv[0]
    is_called_by_path = Path(path).name == "psyche-peer" and shutil.which("psyche-peer") != path
    return path if is_called_by_path else "psyche-peer"
