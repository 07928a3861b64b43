"""`psyche-peer start`, `join` and `witness`: take part in a run."""

from __future__ import annotations

import asyncio
import math
import os
import shlex
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.network import (
    bootstrap_option,
    find_near_run,
    home_option,
    parse_bootstrap,
    run_option,
    until_stopped_twice,
)
from psyche_p2p.cli.options import PATH, allow_host_option, with_options
from psyche_p2p.cli.terminal import confirm, has_terminal
from psyche_p2p.clock import SystemClock
from psyche_p2p.config import load_run_config
from psyche_p2p.data.hosts import host_of
from psyche_p2p.errors import ConfigError, ExitCode, PsycheError
from psyche_p2p.events import Event, Restarted, Stopped
from psyche_p2p.ids import MAX_TIER
from psyche_p2p.log import get_logger
from psyche_p2p.model.spec.lora import BasePrecision
from psyche_p2p.node.network.invite_code import (
    SCHEME,
    addresses_of,
    parse_invite_code,
    trusted_block_of,
)
from psyche_p2p.node.options import (
    BASE_FOLDER,
    CHECKPOINT_FOLDER,
    TOKENS_FOLDER,
    PeerOptions,
    Reached,
    parse_listen,
    parse_name,
    parse_reach,
    parse_trusted_block,
)
from psyche_p2p.node.storage.home import EVENTS, Home
from psyche_p2p.observe.dashboard import Dashboard
from psyche_p2p.observe.event_log import EventLog, follow_events
from psyche_p2p.observe.tracking import Tracking, find_tracker


class _PagePort(click.IntRange):
    """A port, 0 for any that is free; None for no page at all."""

    name = "port"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return None if value == "off" else super().convert(value, param, ctx)


_log = get_logger(__name__)
_PLACE = (
    bootstrap_option,
    run_option,
    click.option(
        "--trusted-block",
        metavar="HEIGHT:HASH",
        help="A block of the run, from somebody in it whom you trust: another log is refused.",
    ),
    click.option(
        "--run-file",
        type=PATH,
        metavar="FILE",
        help="The run's configuration, for whoever begins it.",
    ),
)
"""Which run, and where it is."""
_SHARED = (
    home_option("Where the key, the log, blobs and checkpoints are kept. One peer a folder."),
    click.option(
        "--yes",
        "assume_yes",
        is_flag=True,
        help="Accept the run's hosts, downloads and disk use without asking: for scripts and "
        "services.",
    ),
    click.option(
        "--name",
        default="",
        help="What others see this peer called; say your own, or your machine's.",
    ),
    click.option(
        "--listen",
        default="0.0.0.0",
        show_default=True,
        metavar="HOST[:PORT]",
        help="Where to listen: PORT for libp2p, the two after it for blobs, and with --relay the "
        "third for that. Default: free ones.",
    ),
    click.option(
        "--announce",
        metavar="HOST",
        help="The address others should use, when it is not the machine's own (behind a router): "
        "with the ports of --listen, which the router has to forward.",
    ),
    click.option(
        "--reach",
        default="auto",
        show_default=True,
        metavar="HOW",
        help="How others reach this machine: direct; relay, if nobody can dial it; auto asks two "
        "peers to try. relay/HOST:PORT/PEER_ID names the relay to use.",
    ),
    click.option(
        "--relay", is_flag=True, help="Also carry traffic between peers that nobody can dial."
    ),
    click.option(
        "--lan/--no-lan",
        default=True,
        show_default=True,
        help="Whether others on the same local network find the run with `psyche-peer join` alone.",
    ),
    click.option(
        "--store-gb",
        type=click.FloatRange(min=0.01),
        help="How much disk updates and parameters may take; with little, old work cannot be "
        "audited.  [default: 17, or 39 for each billion parameters, but at most three quarters of "
        "the free disk]",
    ),
    click.option(
        "--max-sync-upload-mbit",
        type=click.FloatRange(min=8),
        metavar="MBIT",
        help="How fast newcomers may take the parameters from here.  [default: no limit]",
    ),
    click.option(
        "--events",
        type=PATH,
        metavar="FILE",
        help="Write what happens as JSON lines.  [default: HOME/events.jsonl]",
    ),
    click.option(
        "--dashboard-port",
        type=_PagePort(0, 65535),
        default=0,
        metavar="PORT|off",
        help="Where a browser on this machine sees how the run is doing, and Prometheus finds "
        "/metrics: http://127.0.0.1:PORT.  [default: a free one]",
    ),
    click.option(
        "--track",
        type=click.Choice(("wandb", "trackio", "tensorboard")),
        help="Also write the curves there, as this machine sees them; for tensorboard, into "
        "HOME/tensorboard.",
    ),
)


_TRAINER = (
    click.option(
        "--tier",
        type=click.IntRange(0, MAX_TIER),
        default=0,
        show_default=True,
        help="How much of the model: 0 all of it, 1 half of each FFN, 2 a quarter, ...",
    ),
    click.option(
        "--device",
        default="auto",
        show_default=True,
        help="auto, cpu, cuda, cuda:N or mps. Several, like cuda:0,cuda:1, share this peer's "
        "batches: a process each, one contribution.",
    ),
    click.option(
        "--threads",
        type=click.IntRange(min=0),
        default=0,
        help="Processor threads for training.  [default: three in four cores]",
    ),
    click.option(
        "--micro-batch",
        type=click.IntRange(min=0),
        default=0,
        help="Samples at once.  [default: as many as fit]",
    ),
    click.option(
        "--data-dir",
        type=PATH,
        metavar="DIR",
        help="Where the run's data is on this machine. It is never written to: downloads go into "
        "the run's directory in HOME.",
    ),
    click.option(
        "--share-data",
        is_flag=True,
        help="Serve the run's files in --data-dir to machines that may join, if the run has "
        "data.serve_to_peers.",
    ),
    allow_host_option,
    click.option(
        "--upload",
        metavar="REPO",
        help="Also put checkpoints onto a Hugging Face hub, into this repository (private if it is "
        "new). Needs HF_TOKEN or `hf auth login`.",
    ),
    click.option("--compile", is_flag=True, help="Use torch.compile."),
    click.option(
        "--base",
        default="",
        metavar="MODEL",
        help="The base model of a LoRA run: its directory, or its name in the local Hugging Face "
        "cache.  [default: download it from the hub, or else from the run's peers]",
    ),
    click.option("--share-base", is_flag=True, help="Like --share-data, for the model in --base."),
    click.option(
        "--base-precision",
        type=click.Choice(["auto", *(one.value for one in BasePrecision)]),
        default="auto",
        show_default=True,
        help="What to hold that model in; less takes less memory. auto: the most exact that fits.",
    ),
    click.option(
        "--offload",
        type=click.Choice(["auto", "on", "off"]),
        default="auto",
        show_default=True,
        help="Have only the model on the graphics card, and its optimizer in main memory. auto: if "
        "there is no room for both. Several cards then share the model.",
    ),
    click.option(
        "--teacher",
        default="",
        metavar="PLACE",
        help="For a peer that the run has among its teachers: the model it teaches with, as a "
        "folder or the address of a server that runs it (http://...).",
    ),
    click.option(
        "--teacher-api",
        type=click.Choice(["vllm", "sglang"]),
        default="vllm",
        show_default=True,
        help="What kind of server that is.",
    ),
    click.option(
        "--trainer-command",
        callback=lambda _ctx, _param, text: tuple(shlex.split(text)),
        envvar="PSYCHE_TRAINER_COMMAND",
        default="",
        hidden=True,
        help="A stand-in for the trainer process, for tests and benchmarks.",
    ),
)
_AS_GIVEN = (
    "tier", "device", "threads", "micro_batch", "data_dir", "checkpoint", "upload", "compile",
    "base", "base_precision", "offload", "teacher", "teacher_api", "trainer_command",
    "share_data", "share_base", "assume_yes",
)  # fmt: skip


@click.command(
    epilog="Example: psyche-peer start --tier 0 --bootstrap "
    "/ip4/203.0.113.7/tcp/4001/p2p/12D3KooW..."
)
@with_options(*_PLACE, *_SHARED, *_TRAINER)
@click.option(
    "--checkpoint",
    type=PATH,
    metavar="DIR",
    help="What the run begins with, for the first peers of one that goes on from another run, or "
    "from a trained model.",
)
def start(**given: Any) -> int:
    """Train in a run, until it is finished or you press Ctrl-C.

    Whoever begins a run gives --run-file, with the model and the data that `run create` put beside
    it. Others need only the address of a peer, or take the line that it prints (`psyche-peer
    join`): the run's configuration, log and parameters come from its peers, and are checked. Ctrl-C
    leaves in order; a second one at once.

    Exit code 0: finished, or left in order. 3: an option or configuration that means nothing.
    4: the key. 5: the disk. 6: the network, or no such run. 7: the run will never have this peer,
    which is blocked, not invited or ejected. 8: another model. 9: other training data. 10: memory,
    device, port, clock, or a home or identity already in use. 12: its parameters diverged from the
    run's three times in a row. 130: second Ctrl-C.
    """
    options = _options(given, _parse_place(given))
    if options.run_file is not None:
        options = _add_files_beside(options, options.run_file)
    return _run(options, given["dashboard_port"], given["track"])


@click.command(epilog="Example: psyche-peer join psyche:... --tier 1")
@click.argument("invitation", metavar="[psyche:...]", required=False)
@with_options(*_SHARED, *_TRAINER)
@click.option("--witness", is_flag=True, help="Only check what others do: no model, no GPU.")
def join(invitation: str | None, witness: bool, **given: Any) -> int:
    """Train in a run, with the invite code that its owner gave you.

    Without a code, join the only run on this LAN: its owner is asked once whether to admit this
    machine. Any machine on the LAN can announce a run, so use a code where you do not trust them.
    If the LAN has no run, rejoin the last one.

    The code names the run, peers to ask for it and a block of its log, and holds your invitation.
    Configuration, log and parameters come from the run's peers, and are checked. The same command
    later resumes, also after the invitation has expired.

    Before the first download it shows the run's owner, model, hosts and resource use, and asks.

    Exit codes as for `psyche-peer start`; 3 also: the line is damaged, or consent was not given.
    """
    invited = find_near_run(given["home"]) if invitation is None else parse_invite_code(invitation)
    place = {
        "bootstrap": addresses_of(invited),
        "run": invited.run_id.hex(),
        "run_file": None,
        "trusted_block": trusted_block_of(invited),
        "invite_code": invited,
    }
    role = {"tier": None} if witness else {}
    return _run(_options(given | role, place), given["dashboard_port"], given["track"])


@click.command(
    epilog="Example: psyche-peer witness --bootstrap /ip4/203.0.113.7/tcp/4001/p2p/12D3KooW..."
)
@with_options(*_PLACE, *_SHARED)
def witness(**given: Any) -> int:
    """Check what others contribute to a run without training: no model, no GPU.

    It votes if the owner invited it, or members.allowlist or committee.authorities name it.

    Exit codes as for `psyche-peer start`.
    """
    options = _options(given | {"tier": None, "data_dir": None}, _parse_place(given))
    return _run(options, given["dashboard_port"], given["track"])


def _add_files_beside(options: PeerOptions, run_file: Path) -> PeerOptions:
    """Default to the files that `run create` put beside the run file, and offer to share those.

    The initial weights of a new model are not looked for: every peer computes them.
    """
    config = load_run_config(run_file)
    checkpoint, tokens, base = map(
        run_file.with_name, (CHECKPOINT_FOLDER, TOKENS_FOLDER, BASE_FOLDER)
    )
    if config.resume.param_root and options.checkpoint is None and checkpoint.is_dir():
        options = replace(options, checkpoint=checkpoint)
    if config.data.provider == "tokens" and options.data_dir is None and tokens.is_dir():
        options = replace(options, data_dir=tokens, share_data=True)
    if config.model.lora.rank and not options.base and base.is_dir():
        options = replace(options, base=str(base), share_base=True)
    return options


def _parse_place(given: dict[str, Any]) -> dict[str, Any]:
    """Which run, and where it is, from the options that say so."""
    if not given["bootstrap"] and given["run_file"] is None:
        raise ConfigError(
            "neither --bootstrap nor --run-file is given",
            "join a run with: psyche-peer join, or begin one with --run-file FILE",
        )
    trusted_block: str | None = given["trusted_block"]
    codes = [parse_invite_code(text) for text in given["bootstrap"] if text.startswith(SCHEME)]
    return {
        "bootstrap": parse_bootstrap(given["bootstrap"]),
        "run": given["run"],
        "run_file": given["run_file"],
        "trusted_block": None if trusted_block is None else parse_trusted_block(trusted_block),
        "invite_code": next((code for code in codes if code.voucher), None),
    }


def _options(given: dict[str, Any], place: dict[str, Any]) -> PeerOptions:
    reach = parse_reach(given["reach"])
    if given["relay"] and reach.how is Reached.RELAY:
        raise ConfigError(
            "--relay and --reach relay contradict each other",
            "a machine that nobody can dial cannot relay: leave out one of them",
        )
    listen = parse_listen(given["listen"])
    if given["announce"] and not listen.port and reach.how is not Reached.RELAY:
        raise ConfigError(
            f"--announce {given['announce']} without a port in --listen: nobody could dial it",
            f"forward a port and its neighbours, and give it: --listen {listen.host}:4001",
        )
    if given.get("upload"):
        _require_login(given["upload"])
    home: Path = given["home"].expanduser()
    return PeerOptions(
        home=home,
        name=parse_name(given["name"]),
        listen=listen,
        announce=given["announce"],
        events=given["events"] or home / EVENTS,
        store_bytes=int((given["store_gb"] or 0) * 1e9),
        relay=given["relay"],
        tells_neighbours=given["lan"] and not listen.is_loopback,
        parameters_bytes_per_s=(given["max_sync_upload_mbit"] or math.inf) * 1e6 / 8,
        reach=reach,
        **_find_hosts(given.get("allowed_hosts", ())),
        **place,
        **{name: given[name] for name in _AS_GIVEN if name in given},
    )


def _find_hosts(allowed: tuple[str, ...]) -> dict[str, Any]:
    """Return the hub and the allowed hosts. HF_ENDPOINT is the operator's choice."""
    if os.environ.get("HF_HUB_OFFLINE", "").upper() in ("1", "ON", "YES", "TRUE"):
        return {"hub": "", "allowed_hosts": allowed}
    endpoint = os.environ.get("HF_ENDPOINT", "").rstrip("/")
    if not endpoint:
        return {"hub": "https://huggingface.co", "allowed_hosts": allowed}
    if endpoint.startswith(("http://", "https://")):
        with suppress(ValueError):
            return {"hub": endpoint, "allowed_hosts": (*allowed, host_of(endpoint))}
    raise ConfigError(f"HF_ENDPOINT={endpoint!r} is not an HTTP URL", "correct or unset it")


def _require_login(repo: str) -> None:
    """Say now, and not after an hour of training, that nothing could be uploaded."""
    from huggingface_hub import get_token

    if get_token() is None:
        raise ConfigError(
            f"--upload {repo}: this machine is not logged in to the Hugging Face hub",
            "run `hf auth login`, or set HF_TOKEN",
        )


def _run(options: PeerOptions, page_port: int | None, tracker: str | None) -> int:
    """A peer's whole life; what ended it is its last event."""
    home = Home(options.home)
    # locked first: the events of a peer that runs there are not ours to write
    with home.locked(), EventLog.open(options.events) as log, ExitStack() as stack:
        if page_port is not None:
            page = stack.enter_context(Dashboard([options.events], page_port, home.page_port))
            _log.info("look at the run in a browser on this machine", page=page.address)
        emit: Callable[[Event], None] = log.write
        if tracker is not None:
            begin, past = find_tracker(tracker, options.home), follow_events(options.events)
            tracking = stack.enter_context(Tracking(begin, past))
            emit = _telling(log.write, tracking.on_event)
        is_again = (options.home / "runs").is_dir()
        if is_again:
            log.write(Restarted("node", "started again in its home"))
        try:
            asyncio.run(until_stopped_twice(lambda stop: _live(options, stop, emit)))
        except PsycheError as error:
            log.write(Stopped(str(error), error.exit_code))
            raise
        except (KeyboardInterrupt, asyncio.CancelledError):
            log.write(Stopped("interrupted", ExitCode.INTERRUPTED))
            raise click.Abort from None
        log.write(Stopped("in order", ExitCode.OK))
    return ExitCode.OK


def _telling(*listeners: Callable[[Event], None]) -> Callable[[Event], None]:
    def tell(event: Event) -> None:
        for listener in listeners:
            listener(event)

    return tell


async def _live(options: PeerOptions, stop: asyncio.Event, emit: Callable[[Event], None]) -> None:
    # gRPC's C core prints every failed handshake, which is how strangers end; what fails for us is
    # raised. It reads this once, when it is imported.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    from psyche_p2p.node.peer import Peer  # a second's worth: --help and mistakes do not wait

    await Peer(options, SystemClock(), emit, confirm if has_terminal() else None).run(stop)
