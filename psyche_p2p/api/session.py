"""A peer in this process, with its event log, dashboard, trackers and webhook."""

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from psyche_p2p.api.discovery import find_lan_run
from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import ConfigError, ExitCode, PsycheError
from psyche_p2p.common.events import Event, Restarted, Stopped
from psyche_p2p.common.log import activity, get_logger
from psyche_p2p.data.hosts import find_hub
from psyche_p2p.node.host import SystemHost
from psyche_p2p.node.jobs.checkpoints import TrainedModel
from psyche_p2p.node.joining.invite_code import addresses_of, parse_invite_code, trusted_block_of
from psyche_p2p.node.options import RUN_FILE, PeerOptions, find_host_name
from psyche_p2p.node.permission.consent import Prompt
from psyche_p2p.node.run_directory import add_files_beside
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.storage.home_version import open_home
from psyche_p2p.observe.dashboard import Dashboard, write_report
from psyche_p2p.observe.event_log import EventLog, follow_events
from psyche_p2p.observe.notifier import Notifier
from psyche_p2p.observe.telemetry import export_telemetry
from psyche_p2p.observe.tracking import Tracking, find_tracker
from psyche_p2p.observe.webhook import Webhook

if TYPE_CHECKING:
    from psyche_p2p.node.peer import Peer

REPORT = "report.html"
_SAMPLE_POLL_S = 0.5
_log = get_logger(__name__)


def with_environment(options: PeerOptions) -> PeerOptions:
    """Add this machine's name, and the Hugging Face hub that its environment selects.

    Raises:
        VersionError: The home belongs to another release.
    """
    open_home(options.home)
    if options.upload:
        _require_login(options.upload)
    options = replace(options, name=options.name or find_host_name())
    if os.environ.get("HF_HUB_OFFLINE", "").upper() in ("1", "ON", "YES", "TRUE"):
        return options
    hub, allowed_hosts = find_hub(options.allowed_hosts)
    return replace(options, hub=hub, allowed_hosts=allowed_hosts)


def with_directory(options: PeerOptions, directory: Path) -> PeerOptions:
    """Return the options that begin or resume the run of a directory or a run file."""
    path = directory if directory.is_file() else directory / RUN_FILE
    if not path.is_file():
        raise ConfigError(
            f"{str(directory)!r} is not a run directory: it has no {RUN_FILE}",
            "make one with `psyche-peer run create`, or join a run with: psyche-peer join",
        )
    result_dir = directory if directory.is_dir() else None
    return add_files_beside(replace(options, run_file=path, result_dir=result_dir), path)


def with_invitation(options: PeerOptions, code: str | None) -> PeerOptions:
    """Return the options that join the run of an invite code, or else the LAN's only run."""
    given = None if code is None else parse_invite_code(code)
    found = given or find_lan_run(open_home(options.home))
    return replace(
        options,
        bootstrap=addresses_of(found),
        run=found.run_id.hex(),
        trusted_block=trusted_block_of(found),
        invite_code=given,
        lan_run=found.run_id if given is None else None,
    )


def _import_peer() -> type[Peer]:
    """Import the peer and its network, which takes a second."""
    # gRPC's C core logs every failed handshake, which includes each rejected non-member; our
    # own failures are raised. It reads this variable once, on import.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    with activity("starting"):
        from psyche_p2p.node.peer import Peer

    return Peer


@dataclass
class Session:
    """One running peer and the listeners to its events. The caller holds the lock of its home."""

    options: PeerOptions
    listeners: list[Callable[[Event], None]]
    dashboard_url: str | None = None
    wants_sample: threading.Event = field(default_factory=threading.Event)
    """Set by a thread of the dashboard, and polled on the peer's event loop."""

    async def live(self, stop: asyncio.Event, prompt: Prompt | None) -> TrainedModel | None:
        """Run the peer to completion, and record the reason it stopped as its last event."""
        try:
            trained = await self._run_peer(stop, prompt)
        except PsycheError as error:
            self._emit(Stopped(str(error), error.exit_code))
            raise
        except KeyboardInterrupt, asyncio.CancelledError:
            self._emit(Stopped("interrupted", ExitCode.INTERRUPTED))
            raise
        if trained is not None and trained.failure is not None:
            self._emit(Stopped(str(trained.failure), trained.failure.exit_code))
        else:
            self._emit(Stopped("in order", 0))
        return trained

    def _emit(self, event: Event) -> None:
        for listener in self.listeners:
            listener(event)

    async def _run_peer(self, stop: asyncio.Event, prompt: Prompt | None) -> TrainedModel | None:
        peer = _import_peer()(self.options, SystemHost(), self._emit, prompt, self._keep)

        async def forward_requests() -> None:
            while True:
                await asyncio.sleep(_SAMPLE_POLL_S)
                if self.wants_sample.is_set():
                    self.wants_sample.clear()
                    peer.request_sample()

        forwarding = asyncio.create_task(forward_requests())
        try:
            return await peer.run(stop)
        finally:
            forwarding.cancel()

    def _keep(self, trained: TrainedModel) -> None:
        """Write the result of a peer that goes on running into its home, and log where it is."""
        from psyche_p2p.runs.result import export_result

        try:
            write_report([self.options.event_log], trained.home / REPORT)
            paths = ", ".join(map(str, export_result(trained, trained.home, merges=False)))
            _log.info("result written", path=paths)
        except PsycheError as error:
            _log.error("the result is incomplete", cause=str(error))


@contextmanager
def open_session(
    options: PeerOptions, dashboard_port: int | None = 0, tracker: str | None = None
) -> Iterator[Session]:
    """Open a peer's event log and its displays. The caller must hold the lock of its home."""
    home = Home(options.home)
    events = options.event_log
    with EventLog.open(events) as log, ExitStack() as stack:
        session = Session(options, [log.write])
        if dashboard_port is not None:
            on_sample = None if options.is_witness else session.wants_sample.set
            dashboard = Dashboard([events], dashboard_port, home.page_port, on_sample)
            session.dashboard_url = stack.enter_context(dashboard).address
            _log.info("dashboard ready", url=session.dashboard_url)
        stack.enter_context(export_telemetry(events, lambda: home.identity().peer_id))
        if tracker is not None:
            tracking = Tracking(find_tracker(tracker, options.home), follow_events(events))
            session.listeners.append(stack.enter_context(tracking).on_event)
        if options.notify_url is not None:
            webhook = stack.enter_context(Webhook(options.notify_url))
            session.listeners.append(Notifier(webhook.post, events, SystemClock()).on_event)
        if any(run.consent.exists() for run in home.list_runs()):
            log.write(Restarted("node", "started again in its home"))
        yield session


def _require_login(repo: str) -> None:
    """Fail at start-up, not at the first checkpoint, if there is no Hugging Face token."""
    from huggingface_hub import get_token

    if get_token() is None:
        raise ConfigError(
            f"--upload {repo}: this machine is not logged in to the Hugging Face hub",
            "run `hf auth login`, or set HF_TOKEN",
        )
