"""First stage of a peer: enter the network, identify the run, and get admission and consent.

Admission comes before the operator's consent, and consent before any file of the run is written.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from psyche_p2p import events
from psyche_p2p.certificate import TlsCertificate
from psyche_p2p.clock import Clock
from psyche_p2p.config import RunConfig, load_run_config, run_id
from psyche_p2p.coordinator import Rules, rules_of
from psyche_p2p.errors import ConfigError, Rejected
from psyche_p2p.identity import Identity
from psyche_p2p.ids import PeerId, RunId
from psyche_p2p.net.network import Network
from psyche_p2p.net.transport.auth import MemberTrust
from psyche_p2p.node.consent import Confirm, count_pending_bytes, obtain_consent
from psyche_p2p.node.founding import BEGIN_ANEW, found_run, require_can_found
from psyche_p2p.node.host import Host
from psyche_p2p.node.inbox import Dispatcher
from psyche_p2p.node.network.admission import Inviter, Joiner, find_ticket, require_may_found
from psyche_p2p.node.network.join import (
    find_config,
    find_own_config,
    find_owner_key,
    require_asked_for,
    require_own_run,
    seek_admission,
)
from psyche_p2p.node.network.peer_directory import PeerDirectory
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.reporting import run_event
from psyche_p2p.node.storage.capacity import limit_to_disk
from psyche_p2p.node.storage.home import Home, RunFolder
from psyche_p2p.node.sync.stopped_run import resolve_run_file
from psyche_p2p.node.training.checkpoints import has_resume_checkpoint
from psyche_p2p.node.training.local_model import LocalModel, load_model, settle_helper
from psyche_p2p.node.training.trainer_client import TrainerClient
from psyche_p2p.wire.messages import Ticket


@dataclass(frozen=True, slots=True)
class LocalPeer:
    """The parts of a peer that do not depend on the run."""

    home: Home
    identity: Identity
    certificate: TlsCertificate
    host: Host
    dispatcher: Dispatcher
    confirm: Confirm | None
    """Prompt for the operator; None without a terminal."""

    @property
    def clock(self) -> Clock:
        return self.host.clock

    @property
    def peer_id(self) -> PeerId:
        return self.identity.peer_id


@dataclass(frozen=True, slots=True)
class Admission:
    """This peer's credentials for a run; `inviter` needs the owner's key."""

    rules: Rules
    ticket: Ticket | None
    inviter: Inviter | None


@dataclass(frozen=True, slots=True)
class LocalRun:
    """A run that the operator has consented to, with its directory and its model."""

    config: RunConfig
    options: PeerOptions
    """The peer's options, with `store_bytes` resolved."""
    folder: RunFolder
    model: LocalModel


@dataclass(frozen=True, slots=True)
class Connection:
    """The result of `connect`."""

    network: Network
    trust: MemberTrust
    admission: Admission
    run: LocalRun


async def connect(stack: AsyncExitStack, local: LocalPeer, options: PeerOptions) -> Connection:
    """Enter the network and identify the run. The daemon and the trainer live on `stack`.

    If the config is available locally, the trainer loads the model while the network is entered.
    """
    trainer, run_file = None, options.run_file
    if options.tier is not None:  # start it early: its imports take seconds, whatever the run is
        client = TrainerClient(partial(local.host.make_trainer, options.trainer_command))
        trainer = await stack.enter_async_context(client)
    if run_file is None:
        config = find_own_config(options)
    else:
        config = await asyncio.to_thread(_open_run_file, local, options, run_file)
    emit, trust = local.dispatcher.emit, MemberTrust(local.clock)
    if config is None:
        network = await local.host.enter_network(stack, options, local.identity, emit)
        config = await find_config(network, options, partial(_make_lookup, local, network, trust))
        admission = _load_admission(local, options, config)
        admission = await _seek_admission(local, options, network, trust, admission)
        run = await _prepare_run(stack, local, options, config, trainer)
    else:
        admission = _load_admission(local, options, config)
        run = await _prepare_run(stack, local, options, config, trainer)
        pinned = replace(options, run=run_id(config).hex())
        network = await local.host.enter_network(stack, pinned, local.identity, emit)
        if run_file is not None:
            lookup = partial(_make_lookup, local, network, trust)
            await require_own_run(network, options, lookup, config)
        if options.bootstrap:
            admission = await _seek_admission(local, options, network, trust, admission)
    if _resumes_last_run(local, config):
        emit(events.Continued(config.resume.round))
    emit(run_event(config))
    return Connection(network, trust, admission, run)


def _open_run_file(local: LocalPeer, options: PeerOptions, run_file: Path) -> RunConfig:
    """Return the run that a file stands for. A template that is new to this home is founded."""
    home = local.home
    config = resolve_run_file(load_run_config(run_file), run_file, home)
    if config.is_template:
        config = found_run(config, home, local.host.entropy)
    require_asked_for(config, options.run)
    folder = home.locate_run(run_id(config))
    knows_peers = options.bootstrap or home.read_peer_cache(run_id(config).hex())
    if not (folder.log.exists() or folder.read_permit() or knows_peers):
        raise ConfigError(
            f"run {config.run.name} has been founded already, and {str(options.home)!r} has no "
            "log of it",
            f"give its --home, or one of its peers with --bootstrap; or {BEGIN_ANEW}",
        )
    return config


def _make_lookup(
    local: LocalPeer, network: Network, trust: MemberTrust, wanted: RunId
) -> PeerDirectory:
    """Return a directory for lookups only: it follows no log, so it never comes to trust a peer."""
    return PeerDirectory(wanted, local.peer_id, network.discovery, trust, local.host.entropy)


def _load_admission(local: LocalPeer, options: PeerOptions, config: RunConfig) -> Admission:
    """Find this peer's ticket. A founder has no peers to ask: the rules alone must admit it."""
    rules, now_ms = rules_of(config), local.clock.time_ms()
    key = find_owner_key(options.run_file, config, local.identity)
    inviter = (
        None if key is None else Inviter(key, rules, local.clock, local.host.entropy, local.confirm)
    )
    ticket = find_ticket(options, rules, local.identity, key, now_ms)
    if local.home.locate_run(rules.run_id).read_permit():
        require_can_found(config, options)
        require_may_found(rules, local.peer_id, ticket, now_ms)
    return Admission(rules, ticket, inviter)


async def _seek_admission(
    local: LocalPeer,
    options: PeerOptions,
    network: Network,
    trust: MemberTrust,
    admission: Admission,
) -> Admission:
    """Ask the run's peers for admission, unless the owner's key or a local log decides it."""
    rules, code = admission.rules, options.invite_code
    has_log, may_apply = local.home.knows(rules.run_id), bool(code and code.lan_token)
    if admission.inviter is not None or (has_log and not may_apply):
        return admission
    joiner = Joiner(local.identity, rules, options, admission.ticket)
    directory = _make_lookup(local, network, trust, rules.run_id)
    try:
        ticket = await seek_admission(network, joiner, directory, local.clock.time_ms())
    except Rejected:
        if not has_log:
            raise
        return admission
    return replace(admission, ticket=ticket)


async def _prepare_run(
    stack: AsyncExitStack,
    local: LocalPeer,
    options: PeerOptions,
    config: RunConfig,
    trainer: TrainerClient | None,
) -> LocalRun:
    """Get the operator's consent, create the run's directory and start loading the model."""
    options = settle_helper(config, options)
    footprint = await obtain_consent(config, options, local.confirm)
    folder = local.home.run_folder(run_id(config))
    if not options.store_bytes:
        wanted, reserved = footprint.store_bytes, count_pending_bytes(footprint, folder)
        store_bytes = await asyncio.to_thread(limit_to_disk, wanted, folder.store, reserved)
        options = replace(options, store_bytes=store_bytes)
    model = await load_model(stack, config, options, folder, local.peer_id, trainer)
    return LocalRun(config, options, folder, model)


def _resumes_last_run(local: LocalPeer, config: RunConfig) -> bool:
    """Return whether the run resumes from a checkpoint of this home's previous run."""
    last = local.dispatcher.history.run_history.run
    if last is None or last.run_id == run_id(config).hex():
        return False
    folders = (run for run in local.home.known_runs() if last.run_id.startswith(run.root.name))
    return any(has_resume_checkpoint(folder.checkpoints, config.resume) for folder in folders)
