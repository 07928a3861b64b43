"""`psyche-peer run status|found|pause|resume|ban|invite|revoke|withdraw`: administer a run."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.network import (
    bootstrap_option,
    find_run,
    home_option,
    parse_bootstrap,
    run_option,
)
from psyche_p2p.cli.options import PATH, with_options
from psyche_p2p.cli.run.report import report_run, run_sheets
from psyche_p2p.cli.terminal import print_sheets
from psyche_p2p.clock import SystemClock
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.state.invitations import MAX_USES
from psyche_p2p.errors import ConfigError, IdentityError, Rejected, ResourceError, Unavailable
from psyche_p2p.identity import Identity, load_key
from psyche_p2p.ids import PeerId, public_key_from_peer_id
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.node.network.invite_code import (
    DEFAULT_LIFE_MS,
    addresses_of,
    describe_voucher,
    format_invite_code,
    make_invite_code,
    make_voucher,
    open_voucher,
    parse_invite_code,
)
from psyche_p2p.node.options import TrustedBlock
from psyche_p2p.node.reporting import report_losses
from psyche_p2p.node.storage.block_log import copied_log
from psyche_p2p.node.storage.home import EVENTS, Home, RunFolder
from psyche_p2p.node.sync.catch_up import replay_own
from psyche_p2p.node.sync.light_client import (
    Bookmarks,
    Names,
    Obeyed,
    find_names,
    give_order,
    require_owner,
    revoke_invitation,
    sign_founding,
    visit,
)
from psyche_p2p.observe.event_log import follow_events
from psyche_p2p.observe.run_history import PeerHistory
from psyche_p2p.wire.messages import InviteCode, OwnerAction, Phase

_LOOK_S = 0.1
_DAY_MS = 86_400_000
_json = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
_wait = click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(min=0),
    default=60.0,
    show_default=True,
    metavar="SECONDS",
    help="How long to wait until it is done.",
)
_home = home_option(
    "The folder of this machine's peer, whose run is meant without --bootstrap. How much of a log "
    "has been checked is kept there, too."
)
_key = click.option(
    "--key",
    "key_path",
    type=PATH,
    required=True,
    metavar="FILE",
    help="The key of the run's owner (run.owner).",
)


_owners_options = with_options(bootstrap_option, run_option, _key, _wait, _home, _json)
"""What everything takes that a run's owner says from a machine of its choice."""
_inviters_key = click.option(
    "--key", "key_path", type=PATH, metavar="FILE", help="The key of the run's owner (run.owner)."
)
_inviters_options = with_options(bootstrap_option, run_option, _inviters_key, _wait, _home, _json)


@click.command(
    epilog="Example: psyche-peer run status, or: psyche-peer run status --bootstrap psyche:..."
)
@bootstrap_option
@run_option
@_home
@_json
def status(bootstrap: tuple[str, ...], run: str | None, home: Path, as_json: bool) -> None:
    """Show where a run stands: that of this machine's peer, or any other, without taking part.

    The log is fetched from the run's peers and checked from its first block, or from where it was
    checked the last time, so that what is shown is what its members decided, whoever was asked.
    Where nobody is left to ask, this machine's own copy of the log says how far the run was.
    Exit code 6: no such network or run.
    """
    try:
        place = find_run(bootstrap, run, home)
    except Unavailable:
        folder = home.expanduser()
        kept = Home(folder).newest_run()
        if kept is None or run is not None:
            raise
        report = _recall(kept, folder / EVENTS)
    else:
        report = asyncio.run(_look(*place, home))
    if as_json:
        click.echo(json.dumps(report))
    else:
        print_sheets(run_sheets(report), sys.stdout)


@click.command(epilog="Example: psyche-peer run found --key owner.key --bootstrap /ip4/...")
@_owners_options
def found(
    bootstrap: tuple[str, ...],
    run: str | None,
    key_path: Path,
    wait_s: float,
    home: Path,
    as_json: bool,
) -> None:
    """Let a run begin, as its owner: sign the beginning that the peer at --bootstrap signs.

    A run that has an owner begins only with the owner's signature, so that no stranger is
    there first. A trainer that has owner.key beside its --run-file signs by itself; this is for a
    key that is kept elsewhere. The peer at --bootstrap, or this machine's, has to be one that
    trains and is trusted.

    Exit code 6: no such run, or it has not begun in time. 7: the key is not the owner's.
    """
    key = _load_owner_key(key_path)
    addresses, run = find_run(bootstrap, run, home, trusts_neighbours=False)
    state = asyncio.run(_found(addresses, run, key, wait_s, home))
    values = {"run_id": state.run_id.hex(), "founders": [one.peer for one in state.members]}
    click.echo(
        json.dumps(values)
        if as_json
        else f"the run has begun, founded by {', '.join(values['founders'])}"
    )


async def _found(
    addresses: tuple[Multiaddr, ...], run: str | None, key: Identity, wait_s: float, home: Path
) -> State:
    trusted = [address.peer for address in addresses if address.peer is not None]
    async with visit(addresses, run, SystemClock(), _bookmarks(home)) as visitor:
        return await sign_founding(visitor, key, trusted, wait_s)


@click.command(epilog="Example: psyche-peer run pause --key owner.key --bootstrap /ip4/...")
@_owners_options
def pause(**given: Any) -> None:
    """Have a run pause, as its owner.

    Rounds that are open are settled first, and checkpoints are written. Exit code 6: no such run,
    or nobody decided it in time. 7: the key is not the owner's, or there is nothing to pause.
    """
    _order(OwnerAction.PAUSE, **given)


@click.command(epilog="Example: psyche-peer run resume --key owner.key --bootstrap /ip4/...")
@_owners_options
def resume(**given: Any) -> None:
    """Have a paused run go on, as its owner; or take a pause back that has not come yet.

    When no peer of the run is left, see `psyche-peer run continue`. Exit codes as for `run pause`.
    """
    _order(OwnerAction.RESUME, **given)


@click.command(
    epilog="Example: psyche-peer run ban 12D3KooW... --key owner.key --bootstrap /ip4/..."
)
@click.argument("peer")
@_owners_options
def ban(peer: str, **given: Any) -> None:
    """Turn PEER out of a run for good, as the run's owner, whether it has ever been there or not.

    It loses its vote, its delegates and what it earned in this epoch, and the invite code that
    admitted it is revoked. Only `psyche-peer run invite PEER` takes a ban back. Exit codes as
    for `run pause`.
    """
    _order(OwnerAction.BAN, _parse_peer(peer), **given)


@click.command(epilog="Example: psyche-peer run invite --key my-run/owner.key --uses 3")
@click.argument("peer", required=False)
@click.option(
    "--delegate",
    is_flag=True,
    help="Invite further machines of your own, with the key of this machine's peer.",
)
@click.option(
    "--uses",
    type=click.IntRange(1, MAX_USES),
    default=1,
    show_default=True,
    help="How many machines the code admits.",
)
@click.option(
    "--days",
    type=click.FloatRange(0, 3650, min_open=True),
    default=DEFAULT_LIFE_MS / _DAY_MS,
    show_default=True,
    help="The code expires after this time; machines that it has admitted stay.",
)
@_inviters_options
def invite(
    peer: str | None, delegate: bool, uses: int, days: float, key_path: Path | None, **given: Any
) -> None:
    """Print an invite code, with which another machine runs `psyche-peer join CODE`.

    With the owner's --key each use makes a full member, with a vote of its own. Treat the code like
    a password, and give each person their own. With --delegate a full member invites further
    machines of its own: together they have one vote and one slot in a round, and earn for it.

    With PEER, the owner makes that key a full member without a code, also if it was banned or is in
    `members.denylist`. Exit codes as for `run pause`.
    """
    if delegate == (key_path is not None) or (delegate and peer is not None):
        raise click.UsageError("give either the owner's --key, or --delegate without a PEER")
    if peer is not None and key_path is not None:
        _order(OwnerAction.INVITE, _parse_peer(peer), key_path=key_path, **given)
        return
    home: Path = given["home"]
    key = _load_inviter_key(key_path, home)
    addresses, run = find_run(given["bootstrap"], given["run"], home, trusts_neighbours=False)
    code = asyncio.run(_locate_as_inviter(addresses, run, key, home, is_owner=not delegate))
    expires_ms = SystemClock().time_ms() + round(days * _DAY_MS)
    voucher = make_voucher(code.run_id, key, expires_ms, uses)
    text = format_invite_code(replace(code, voucher=voucher))
    if given["as_json"]:
        values = {"run_id": code.run_id.hex(), "code": text, "uses": uses, "expires_ms": expires_ms}
        click.echo(json.dumps(values | {"is_for_delegates": delegate}))
        return
    role = "your delegate" if delegate else "a full member"
    click.echo(f"this code {describe_voucher(voucher)}, each as {role}:", err=True)
    click.echo(f"psyche-peer join {text}")


@click.command(epilog="Example: psyche-peer run revoke psyche:... --key my-run/owner.key")
@click.argument("text", metavar="CODE")
@with_options(bootstrap_option, _inviters_key, _wait, _home, _json)
def revoke(
    text: str,
    bootstrap: tuple[str, ...],
    key_path: Path | None,
    wait_s: float,
    home: Path,
    as_json: bool,
) -> None:
    """Void the remaining uses of the invite code CODE.

    The owner can revoke any code with --key. Without it, this machine's peer revokes one that it
    made for its delegates. Machines that the code has admitted stay, and are listed: `psyche-peer
    run ban` removes them. Exit codes as for `run pause`.
    """
    code = parse_invite_code(text)
    if code.voucher is None:
        raise ConfigError("this invite code holds no invitation", "there is nothing to revoke")
    key, (signed, _) = _load_inviter_key(key_path, home), open_voucher(code.run_id, code.voucher)
    addresses = parse_bootstrap(bootstrap) or addresses_of(code)

    async def tell_run() -> Obeyed:
        clock = SystemClock()
        async with visit(addresses, code.run_id.hex(), clock, _bookmarks(home)) as visitor:
            return await revoke_invitation(visitor, key, signed, clock, wait_s)

    obeyed = asyncio.run(tell_run())
    admitted = obeyed.state.roster.find_record(signed.invitation).admitted
    values = {"run_id": code.run_id.hex(), "height": obeyed.height, "admitted": admitted}
    line = f"revoked at height {obeyed.height}; it has admitted {', '.join(admitted) or 'no peer'}"
    click.echo(json.dumps(values) if as_json else line)


async def _locate_as_inviter(
    addresses: tuple[Multiaddr, ...], run: str | None, key: Identity, home: Path, *, is_owner: bool
) -> InviteCode:
    """Check that the run would honour this key's invitations, and return its public code."""
    async with visit(addresses, run, SystemClock(), _bookmarks(home)) as visitor:
        if is_owner:
            require_owner(visitor.config, key)
        state = await visitor.look()
    if not is_owner and (state is None or not state.roster.is_full_member(key.peer_id)):
        raise Rejected(
            f"this machine's peer is not a full member of run {visitor.config.run.name}",
            "only a peer that the owner invited can have delegates, once the run has begun",
        )
    known = TrustedBlock(state.height, state.block_hash) if state and state.height else None
    code = make_invite_code(visitor.run_id, addresses, known)
    assert code is not None, "the run was found through these addresses"
    return code


def _load_inviter_key(key_path: Path | None, home: Path) -> Identity:
    """Load the owner's key, or without a path the key of this machine's peer."""
    if key_path is not None:
        return _load_owner_key(key_path)
    path = Home(home.expanduser()).key_path
    if not path.exists():
        cure = "give its directory with --home, or the owner's key with --key"
        raise IdentityError(f"no peer has ever run in {str(home)!r}", cure)
    return load_key(path)


@click.command(epilog="Example: psyche-peer run withdraw --home ~/.psyche-p2p")
@home_option("The folder of the peer that is to leave.")
@_wait
def withdraw(home: Path, wait_s: float) -> None:
    """Have the peer that runs on this machine in HOME leave its run in order.

    It says so to the others, who then wait for it no longer, and ends. Ctrl-C does the same. Exit
    code 6: it has not ended in time. 10: no peer runs there.
    """
    folder = Home(home.expanduser())
    process = folder.runner()
    if process is None:
        raise ResourceError(f"no peer is running in {str(home)!r}", "give its folder with --home")
    with suppress(ProcessLookupError):  # it has just ended by itself
        os.kill(process, signal.SIGINT)
    give_up_at = time.monotonic() + wait_s
    while folder.runner() == process:
        if time.monotonic() > give_up_at:
            raise Unavailable(
                f"process {process} was told to leave and has not ended after {wait_s:.0f} s",
                "wait longer, or press Ctrl-C twice where it runs",
            )
        time.sleep(_LOOK_S)
    click.echo(f"the peer in {home} has left")


async def _look(addresses: tuple[Multiaddr, ...], run: str | None, home: Path) -> dict[str, Any]:
    async with visit(addresses, run, SystemClock(), _bookmarks(home)) as visitor:
        await visitor.look()
        report = report_run(visitor.config, visitor.state, visitor.heights, visitor.names)
        return report | {"losses": [asdict(one) for one in visitor.losses]}


def _recall(kept: RunFolder, events: Path) -> dict[str, Any]:
    """What a peer that has left knows of its last run."""
    names: Names = {}
    with copied_log(kept.log) as log:
        state = replay_own(log, lambda state: names.update(find_names(state)))
        report = report_run(log.head.config, state, {}, names)
    chronicle = PeerHistory()
    for recorded in follow_events(events):
        chronicle.on_event(recorded)
    is_over = state.phase is Phase.FINISHED
    return report | {
        "standstill": None if is_over else "nobody is there to ask: this is from this machine",
        "losses": [asdict(one) for one in report_losses(chronicle.course)],
    }


def _order(
    action: OwnerAction,
    peer: PeerId | None = None,
    *,
    bootstrap: tuple[str, ...],
    run: str | None,
    key_path: Path,
    wait_s: float,
    home: Path,
    as_json: bool,
) -> None:
    """Have the run decide an order of its owner, and say what came of it."""
    key, (addresses, run) = _load_owner_key(key_path), find_run(bootstrap, run, home)

    async def give() -> dict[str, Any]:
        clock = SystemClock()
        async with visit(addresses, run, clock, _bookmarks(home)) as visitor:
            obeyed = await give_order(visitor, key, action, clock, wait_s, peer)
        return {
            "run_id": obeyed.state.run_id.hex(),
            "order": action.name.lower(),
            "peer": peer,
            "height": obeyed.height,
            "phase": obeyed.state.phase.name,
            "is_pause_pending": obeyed.state.is_pause_pending,
        }

    values = asyncio.run(give())
    click.echo(json.dumps(values) if as_json else _obeyed_line(values))


def _load_owner_key(path: Path) -> Identity:
    if not path.exists():
        cure = "give the one beside the run.toml of whoever made the run: my-run/owner.key"
        raise IdentityError(f"there is no key {str(path)!r}", cure)
    return load_key(path)


def _parse_peer(text: str) -> PeerId:
    try:
        public_key_from_peer_id(PeerId(text))
    except ValueError as error:
        where = "`psyche-peer run status` shows whole ones"
        raise click.BadParameter(f"no PeerId: {error}; {where}", param_hint="PEER") from None
    return PeerId(text)


def _bookmarks(home: Path) -> Bookmarks:
    return Bookmarks(Home(home.expanduser()).bookmarks)


def _obeyed_line(values: Mapping[str, Any]) -> str:
    whom = f" {values['peer']}" if values["peer"] else ""
    line = f"{values['order']}{whom}: in the log at height {values['height']}; "
    if values["is_pause_pending"]:
        return line + f"the run is in {values['phase']} and pauses when this epoch is settled"
    return line + f"the run is in {values['phase']}"
