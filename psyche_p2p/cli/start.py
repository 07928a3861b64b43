"""`psyche-peer start`, `join` and `witness`: run a peer."""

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
    find_lan_run,
    home_option,
    parse_bootstrap,
    run_option,
    run_with_graceful_stop,
    upnp_option,
)
from psyche_p2p.cli.options import PATH, allow_host_option, with_options
from psyche_p2p.cli.peer_view import PeerView
from psyche_p2p.cli.terminal import has_terminal
from psyche_p2p.config import load_run_config
from psyche_p2p.data.hosts import host_of
from psyche_p2p.errors import ConfigError, ExitCode, PsycheError
from psyche_p2p.events import Event, Restarted, Stopped
from psyche_p2p.ids import MAX_TIER, Helper
from psyche_p2p.log import activity, get_logger
from psyche_p2p.model.spec.lora import BasePrecision
from psyche_p2p.node.host import SystemHost
from psyche_p2p.node.network.invite_code import (
    SCHEME,
    addresses_of,
    parse_invite_code,
    trusted_block_of,
)
from psyche_p2p.node.options import (
    BASE_FOLDER,
    CHECKPOINT_FOLDER,
    DEFAULT_KEPT_BLOCKS,
    RUN_FILE,
    TOKENS_FOLDER,
    PeerOptions,
    parse_listen,
    parse_name,
    parse_trusted_block,
)
from psyche_p2p.node.storage.home import EVENTS, Home
from psyche_p2p.node.training.checkpoints import TrainedModel
from psyche_p2p.observe.dashboard import Dashboard
from psyche_p2p.observe.event_log import EventLog, follow_events
from psyche_p2p.observe.telemetry import export_telemetry
from psyche_p2p.observe.tracking import Tracking, find_tracker


class _DashboardPort(click.IntRange):
    """The dashboard's port: 0 picks a free one, and `off` becomes None."""

    name = "port"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return None if value == "off" else super().convert(value, param, ctx)


_log = get_logger(__name__)
_RUN_SELECTION = (
    bootstrap_option,
    run_option,
    click.option(
        "--trusted-block",
        metavar="HEIGHT:HASH",
        help="A block of the run, from a member you trust. A log without this block is rejected.",
    ),
    click.option(
        "--run-file",
        type=PATH,
        metavar="FILE",
        help="The run's TOML configuration, if it is not in a run directory.",
    ),
)
"""The options that select a run and its peers."""
_SHARED = (
    home_option(
        "The directory for this peer's key, block log, blobs and checkpoints. One per peer."
    ),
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
        help="A display name for this peer, visible to the run's other peers.",
    ),
    click.option(
        "--listen",
        default="0.0.0.0",
        show_default=True,
        metavar="HOST[:PORT]",
        help="The listen address, with one port for TCP and QUIC; 0.0.0.0 includes IPv6. Without "
        "PORT, a free one is chosen and kept across restarts.",
    ),
    click.option(
        "--announce",
        metavar="HOST",
        help="The public host to advertise, for a machine behind NAT. The NAT must forward the "
        "port of --listen, for TCP and UDP.",
    ),
    click.option(
        "--lan/--no-lan",
        default=True,
        show_default=True,
        help="Announce the run on the LAN (mDNS), so that `psyche-peer join` finds it.",
    ),
    upnp_option("Ask the home router to forward this peer's port, so that others can dial it."),
    click.option(
        "--store-gb",
        type=click.FloatRange(min=0.01),
        help="The disk budget for updates and weight snapshots, in GB. With a small one, older "
        "rounds cannot be audited or rolled back.  [default: 235 to 405 per billion parameters, "
        "and at least 17, but at most three quarters of the free disk]",
    ),
    click.option(
        "--uplink-mbit",
        type=click.IntRange(0, 1_000_000),
        default=0,
        metavar="MBIT",
        help="This machine's upload bandwidth in Mbit/s. In a large run, a peer with less than "
        "half of the usual one sums no shard for the others.  [default: unknown]",
    ),
    click.option(
        "--keep-blocks",
        "kept_blocks",
        type=click.IntRange(min=0),
        metavar="N",
        default=DEFAULT_KEPT_BLOCKS,
        show_default=True,
        help="Prune the block log, but keep its newest N blocks and all that rollbacks and audits "
        "need. Of an older epoch, only the certified state at its end stays. 0 keeps every block.",
    ),
    click.option(
        "--max-sync-upload-mbit",
        type=click.FloatRange(min=8),
        metavar="MBIT",
        help="Limit the upload of weights to joining peers, in Mbit/s.  [default: no limit]",
    ),
    click.option(
        "--events",
        type=PATH,
        metavar="FILE",
        help="The file for the peer's events, as JSON lines.  [default: HOME/events.jsonl]",
    ),
    click.option(
        "--dashboard-port",
        type=_DashboardPort(0, 65535),
        default=0,
        metavar="PORT|off",
        help="Serve the dashboard and Prometheus /metrics at http://127.0.0.1:PORT.  "
        "[default: a free port]",
    ),
    click.option(
        "--track",
        type=click.Choice(("wandb", "trackio", "tensorboard")),
        help="Log this peer's metrics to an experiment tracker. TensorBoard files go to "
        "HOME/tensorboard.",
    ),
)


_TRAINER = (
    click.option(
        "--tier",
        type=click.IntRange(0, MAX_TIER),
        default=0,
        show_default=True,
        help="The MatFormer sub-model to train: 0 is the full model, 1 has half the FFN width, "
        "2 a quarter, and so on.",
    ),
    click.option(
        "--helper-fraction",
        type=float,
        default=0.0,
        metavar="0..1",
        help="With --tier 1 or more: also train this fraction of the FFN neurons that the tier "
        "lacks, other ones in each optimizer window. The full weights stay in host memory.",
    ),
    click.option(
        "--device",
        default="auto",
        show_default=True,
        help="The training device: auto, cpu, cuda, cuda:N or mps. A list such as cuda:0,cuda:1 "
        "shards the model and the optimizer across them (FSDP2), as one peer.",
    ),
    click.option(
        "--remote-ranks",
        type=click.IntRange(min=0),
        default=0,
        help="The number of further devices, on other machines, that join through torchrun.",
    ),
    click.option(
        "--rendezvous",
        default="",
        metavar="HOST:PORT",
        help="Where remote ranks reach this peer. It has no authentication: use a private network.",
    ),
    click.option(
        "--threads",
        type=click.IntRange(min=0),
        default=0,
        help="CPU threads for training.  [default: OMP_NUM_THREADS, or 3/4 of the cores]",
    ),
    click.option(
        "--micro-batch",
        type=click.IntRange(min=0),
        default=0,
        help="The micro-batch size.  [default: on a GPU the largest that fits; on a CPU as many "
        "samples as take 0.3 GB, or one]",
    ),
    click.option(
        "--max-memory",
        type=click.FloatRange(0, 1e6, min_open=True),
        metavar="GB",
        help="The host memory that all of this peer's processes may use. To fit, the trainer "
        "checkpoints activations, quantizes a LoRA base model, and declines audits that are too "
        "large.  [default: what is free]",
    ),
    click.option(
        "--data-dir",
        type=PATH,
        metavar="DIR",
        help="The local directory of the run's data. It is never written to: downloads go into "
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
        help="Upload checkpoints to this Hugging Face hub repository, which is created private if "
        "it is new. Needs HF_TOKEN or `hf auth login`.",
    ),
    click.option("--compile", is_flag=True, help="Compile the model with torch.compile."),
    click.option(
        "--base",
        default="",
        metavar="MODEL",
        help="The base model of a LoRA run: its directory, or its name in the local Hugging Face "
        "cache.  [default: download it from the hub, or else from the run's peers]",
    ),
    click.option(
        "--share-base",
        is_flag=True,
        help="Serve the LoRA base model in --base to machines that may join, if the run has "
        "data.serve_to_peers.",
    ),
    click.option(
        "--base-precision",
        type=click.Choice(["auto", *(precision.value for precision in BasePrecision)]),
        default="auto",
        show_default=True,
        help="The precision of the frozen LoRA base model; int8 and nf4 are quantized. auto: the "
        "highest that fits in memory.",
    ),
    click.option(
        "--offload",
        type=click.Choice(["auto", "on", "off"]),
        default="auto",
        show_default=True,
        help="Keep optimizer state in host memory and only the weights on a single GPU. auto: "
        "enable if the full state does not fit.",
    ),
    click.option(
        "--teacher",
        default="",
        metavar="DIR|URL",
        help="The teacher model of a peer listed in distillation.teachers: a model directory, or "
        "the URL of an inference server.",
    ),
    click.option(
        "--teacher-api",
        type=click.Choice(["vllm", "sglang"]),
        default="vllm",
        show_default=True,
        help="The API of the inference server in --teacher.",
    ),
    click.option(
        "--trainer-command",
        callback=lambda _ctx, _param, text: tuple(shlex.split(text)),
        envvar="PSYCHE_TRAINER_COMMAND",
        default="",
        hidden=True,
        help="A replacement command for the trainer process, for tests and benchmarks.",
    ),
)
_PASSED_THROUGH = (
    "tier", "device", "threads", "micro_batch", "data_dir", "checkpoint", "upload", "compile",
    "base", "base_precision", "offload", "teacher", "teacher_api", "trainer_command",
    "share_data", "share_base", "assume_yes", "load_strategy", "remote_ranks", "rendezvous",
    "uplink_mbit",
    "kept_blocks",
)  # fmt: skip


@click.command(epilog="Example: psyche-peer start my-run")
@click.argument("directory", metavar="[RUN]", type=PATH, required=False)
@with_options(*_RUN_SELECTION, *_SHARED, *_TRAINER)
@click.option(
    "--checkpoint",
    type=PATH,
    metavar="DIR",
    help="The initial weights, for the first peers of a run that starts from a pretrained model "
    "or continues another run.",
)
@click.option(
    "--load-strategy",
    type=click.Choice(["auto", "universal", "sliced"]),
    default="auto",
    show_default=True,
    help="What the initial weights must be. universal: the full model, which is sliced to --tier. "
    "sliced: sliced to --tier already. auto: either.",
)
def start(directory: Path | None, **args: Any) -> int:
    """Train in a run until it finishes or you press Ctrl-C.

    RUN is the directory that `psyche-peer run create` wrote. Training begins at once, unless the
    run was created with --trainers, and other machines join later with `psyche-peer join`. Without
    RUN, pass a peer's address as --bootstrap: the configuration, block log and weights are then
    downloaded from peers and verified. Ctrl-C leaves the run gracefully; a second Ctrl-C exits at
    once. After Ctrl-C and at the end, the trained model is written into RUN, or else into HOME.

    \b
    Exit codes:
      0    the run finished, or the peer left gracefully
      3    invalid option or configuration
      4    invalid identity key
      5    disk error
      6    network error, or no such run
      7    rejected by the run: denylisted, not invited or ejected
      8    model mismatch
      9    training data mismatch
      10   memory, device, port or clock problem; home or identity in use
      12   weights diverged from the run's three times in a row
      130  second Ctrl-C
    """
    if directory is not None:
        if args["run_file"] is not None:
            raise click.UsageError("give either RUN or --run-file")
        args["run_file"] = _find_run_file(directory)
    options = _options(args, _parse_run_selection(args))
    if options.run_file is not None:
        options = _add_files_beside(options, options.run_file)
    if directory is not None and directory.is_dir():
        options = replace(options, result_dir=directory)
    return _run(options, args["dashboard_port"], args["track"])


@click.command(epilog="Example: psyche-peer join psyche:... --tier 1")
@click.argument("invitation", metavar="[psyche:...]", required=False)
@with_options(*_SHARED, *_TRAINER)
@click.option(
    "--witness", is_flag=True, help="Join as a witness: verify contributions, with no model or GPU."
)
def join(invitation: str | None, witness: bool, **args: Any) -> int:
    """Join a run as a trainer, with an invite code from its owner.

    Without a code, join the only run on this LAN: its owner is asked once whether to admit this
    machine. Any machine on the LAN can announce a run, so use a code on an untrusted network. If
    the LAN has no run, rejoin the last one.

    The code holds the run id, bootstrap addresses, a trusted block and your invitation. The
    configuration, block log and weights are downloaded from peers and verified. Repeat the command
    to rejoin later, even after the invitation has expired.

    Before the first download, it shows the run's owner, model, hosts and resource use, and asks for
    consent.

    Exit codes: as for `psyche-peer start`; 3 also means a corrupted code or refused consent.
    """
    invited = find_lan_run(args["home"]) if invitation is None else parse_invite_code(invitation)
    selection = {
        "bootstrap": addresses_of(invited),
        "run": invited.run_id.hex(),
        "run_file": None,
        "trusted_block": trusted_block_of(invited),
        "invite_code": invited,
    }
    role = {"tier": None} if witness else {}
    return _run(_options(args | role, selection), args["dashboard_port"], args["track"])


@click.command(
    epilog="Example: psyche-peer witness --bootstrap /ip4/203.0.113.7/tcp/4001/p2p/12D3KooW..."
)
@with_options(*_RUN_SELECTION, *_SHARED)
def witness(**args: Any) -> int:
    """Verify a run's contributions without training. Needs no model and no GPU.

    A witness has voting rights if the owner invited it, or if it is listed in members.allowlist or
    committee.authorities.

    Exit codes: as for `psyche-peer start`.
    """
    options = _options(args | {"tier": None, "data_dir": None}, _parse_run_selection(args))
    return _run(options, args["dashboard_port"], args["track"])


def _find_run_file(directory: Path) -> Path:
    path = directory if directory.is_file() else directory / RUN_FILE
    if not path.is_file():
        raise ConfigError(
            f"{str(directory)!r} is not a run directory: it has no {RUN_FILE}",
            "make one with: psyche-peer run create, or join a run with: psyche-peer join",
        )
    return path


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


def _parse_run_selection(args: dict[str, Any]) -> dict[str, Any]:
    """Parse the options that select a run and its peers."""
    if not args["bootstrap"] and args["run_file"] is None:
        raise ConfigError(
            "neither a run nor --bootstrap is given",
            "join a run with: psyche-peer join, or begin one with: psyche-peer start RUN",
        )
    trusted_block: str | None = args["trusted_block"]
    codes = [parse_invite_code(text) for text in args["bootstrap"] if text.startswith(SCHEME)]
    return {
        "bootstrap": parse_bootstrap(args["bootstrap"]),
        "run": args["run"],
        "run_file": args["run_file"],
        "trusted_block": None if trusted_block is None else parse_trusted_block(trusted_block),
        "invite_code": next((code for code in codes if code.voucher), None),
    }


def _options(args: dict[str, Any], selection: dict[str, Any]) -> PeerOptions:
    listen = parse_listen(args["listen"])
    if args["announce"] and not listen.port:
        raise ConfigError(
            f"--announce {args['announce']} without a port in --listen: peers cannot dial it",
            f"forward one port, for TCP and UDP, and set it: --listen {listen.host}:4001",
        )
    if args.get("upload"):
        _require_login(args["upload"])
    home: Path = args["home"].expanduser()
    return PeerOptions(
        home=home,
        name=parse_name(args["name"]),
        listen=listen,
        announce=args["announce"],
        events=args["events"] or home / EVENTS,
        store_bytes=int((args["store_gb"] or 0) * 1e9),
        max_memory_bytes=int((args.get("max_memory") or 0) * 1e9),
        uses_upnp=args["upnp"],
        advertises_on_lan=args["lan"] and not listen.is_loopback,
        parameters_bytes_per_s=(args["max_sync_upload_mbit"] or math.inf) * 1e6 / 8,
        **_find_hosts(args.get("allowed_hosts", ())),
        **selection,
        **{name: args[name] for name in _PASSED_THROUGH if name in args} | _parse_helper(args),
    )


def _parse_helper(args: dict[str, Any]) -> dict[str, Any]:
    """Return the options that --helper-fraction changes."""
    fraction, tier = args.get("helper_fraction", 0), args["tier"]
    given = f"--helper-fraction {fraction:g}"
    if not 0 <= fraction <= 1:
        raise ConfigError(f"{given} is not between 0 and 1", "use 0.5 for half of the FFN suffix")
    if not fraction or tier is None:
        return {}
    if tier == 0:
        raise ConfigError(f"{given}: tier 0 trains the whole FFN already", "add --tier 1")
    if "," in args["device"] or args.get("remote_ranks") or args["offload"] == "on":
        cause = f"{given} works on one device, without offload"
        raise ConfigError(cause, "leave it out, or start a peer for each device")
    return {"tier": 0, "helper": Helper(tier, max(1, round(100 * fraction))), "offload": "off"}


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
    """Fail at start-up, not at the first checkpoint, if there is no Hugging Face token."""
    from huggingface_hub import get_token

    if get_token() is None:
        raise ConfigError(
            f"--upload {repo}: this machine is not logged in to the Hugging Face hub",
            "run `hf auth login`, or set HF_TOKEN",
        )


def _run(options: PeerOptions, dashboard_port: int | None, tracker: str | None) -> int:
    """Run a peer to completion, and record the reason it stopped as its last event."""
    home = Home(options.home)
    # lock first, so as not to write to the event log of a peer that is running there
    with home.locked(), EventLog.open(options.events) as log, ExitStack() as stack:
        view = stack.enter_context(PeerView(options.events))
        if dashboard_port is not None:
            dashboard = stack.enter_context(
                Dashboard([options.events], dashboard_port, home.page_port)
            )
            _log.info("dashboard ready", url=dashboard.address)
            view.dashboard_url = dashboard.address
        stack.enter_context(export_telemetry(options.events, lambda: home.identity().peer_id))
        emit: Callable[[Event], None] = log.write
        if tracker is not None:
            begin, past = find_tracker(tracker, options.home), follow_events(options.events)
            tracking = stack.enter_context(Tracking(begin, past))
            emit = _fan_out(log.write, tracking.on_event)
        is_restart = (options.home / "runs").is_dir()
        if is_restart:
            log.write(Restarted("node", "started again in its home"))
        try:
            trained = asyncio.run(
                run_with_graceful_stop(lambda stop: _live(options, stop, emit, view))
            )
        except PsycheError as error:
            log.write(Stopped(str(error), error.exit_code))
            raise
        except (KeyboardInterrupt, asyncio.CancelledError):
            log.write(Stopped("interrupted", ExitCode.INTERRUPTED))
            raise click.Abort from None
        log.write(Stopped("in order", ExitCode.OK))
        stack.close()
        if trained is not None:
            from psyche_p2p.cli.run.result import conclude  # imports the network, as `Peer` does

            conclude(trained, options.events, options.result_dir)
    return ExitCode.OK


def _fan_out(*listeners: Callable[[Event], None]) -> Callable[[Event], None]:
    def emit(event: Event) -> None:
        for listener in listeners:
            listener(event)

    return emit


async def _live(
    options: PeerOptions, stop: asyncio.Event, emit: Callable[[Event], None], view: PeerView
) -> TrainedModel | None:
    # gRPC's C core logs every failed handshake, which includes each rejected non-member; our own
    # failures are raised. It reads this variable once, on import.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    with activity("starting"):
        from psyche_p2p.node.peer import Peer  # imported late: it takes a second to load

    return await Peer(options, SystemHost(), emit, view.confirm if has_terminal() else None).run(
        stop
    )
