"""`psyche-peer inspect gossip`: print a run's gossip messages through py-libp2p, without joining.

An observer has no run state and so does not know the committee. It reports how many peers
precommitted a block, not whether they form a quorum.
"""

import dataclasses
import importlib.util
import json
import signal
import sys
from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from enum import IntEnum
from pathlib import Path
from types import ModuleType
from typing import Any

import click

from psyche_p2p.cli.network import home_option
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.errors import ExitCode, ResourceError, WireError
from psyche_p2p.common.ids import PeerId, RunId, short_id
from psyche_p2p.config import load_run_config
from psyche_p2p.config import run_id as id_of_run
from psyche_p2p.net.libp2p.multiaddr import EXAMPLE, Multiaddr, require_peer_address
from psyche_p2p.node.storage.block_log import read_log_head
from psyche_p2p.node.storage.home_version import open_newest_run
from psyche_p2p.wire import Envelope, Vote, VoteStep, open_envelope

_REMEMBERED_BLOCKS = 1024
_REMEMBERED_IDS = 1 << 14
_INSTALL = (
    "in a clone of this project, run: pip install uv && "
    "uv pip install --overrides overrides.txt '.[observer]'"
)


@click.command(
    epilog=f"Example: psyche-peer inspect gossip --config my-run/run.toml --peer {EXAMPLE}"
)
@click.option("--config", "config_path", type=PATH, metavar="FILE", help="The run's configuration.")
@home_option("Without --config: the state directory whose newest run is observed.")
@click.option(
    "--peer",
    "peers",
    multiple=True,
    required=True,
    metavar="ADDRESS",
    help="The multiaddr of a peer to receive gossip from. Repeatable.",
)
@click.option("--count", type=click.IntRange(1), help="Stop after this many messages.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per message.")
def observe(
    config_path: Path | None,
    home: Path,
    peers: tuple[str, ...],
    count: int | None,
    as_json: bool,
) -> None:
    """Print every valid signed message of a run, and count the invalid ones.

    The observer does not join the run. It needs the `observer` extra (py-libp2p), but neither the
    libp2p daemon nor torch.

    Exit codes: 3: invalid address or configuration. 10: the extra is not installed.
    """
    if config_path is not None:
        run_id = id_of_run(load_run_config(config_path))
    else:
        run_id = id_of_run(read_log_head(open_newest_run(home).log).config)
    addresses = [require_peer_address(text) for text in peers]
    if importlib.util.find_spec("libp2p") is None:
        raise ResourceError("py-libp2p is not installed", _INSTALL)
    observed = ObservedRun(run_id)
    try:
        _watch(observed, addresses, count, as_json=as_json)
    finally:
        summary = {"seen": dict(observed.kinds), "refused": dict(observed.refused)}
        click.echo(json.dumps(summary), err=True)


@dataclass(frozen=True, slots=True)
class ObservedMessage:
    """A verified envelope, and how many peers have precommitted the block it votes for."""

    envelope: Envelope
    precommits: int | None

    def as_json(self) -> dict[str, Any]:
        """Return JSON values, with bytes in hexadecimal and enums by name."""
        envelope = self.envelope
        return {
            "kind": envelope.kind.name.lower(),
            "sender": envelope.sender,
            "id": envelope.id.hex(),
            "size_bytes": len(envelope.raw),
            "precommits": self.precommits,
            "message": _plain(envelope.message),
        }

    def as_line(self) -> str:
        """Return a one-line human-readable summary."""
        envelope = self.envelope
        message = self.envelope.message
        names = ("height", "view", "epoch", "round", "step", "phase", "tier")
        present = [(name, getattr(message, name)) for name in names if hasattr(message, name)]
        parts = [f"{name}={_plain(value)}" for name, value in present]
        if self.precommits is not None:
            parts.append(f"precommits={self.precommits}")
        kind = envelope.kind.name.lower()
        return " ".join([f"{kind:12}", f"from={short_id(envelope.sender)}", *parts])


@dataclass(slots=True)
class ObservedRun:
    """Message counts and precommit tallies of one observed run."""

    run_id: RunId
    kinds: Counter[str] = field(default_factory=Counter)
    refused: Counter[str] = field(default_factory=Counter)
    """The number of invalid messages, by wire error code."""
    _precommits: OrderedDict[tuple[int, int, bytes], set[PeerId]] = field(
        default_factory=OrderedDict
    )
    _seen: OrderedDict[bytes, None] = field(default_factory=OrderedDict)

    def on_message(self, data: bytes) -> ObservedMessage | None:
        """Verify a message of the run. Return None if it is invalid or a duplicate."""
        try:
            envelope = open_envelope(data, self.run_id)
        except WireError as error:
            self.refused[error.code.value] += 1
            return None
        if envelope.id in self._seen:
            return None
        _remember(self._seen, envelope.id, None, _REMEMBERED_IDS)
        self.kinds[envelope.kind.name.lower()] += 1
        return ObservedMessage(envelope, self._count_precommits(envelope))

    def _count_precommits(self, envelope: Envelope) -> int | None:
        vote = envelope.message
        if not isinstance(vote, Vote) or vote.step is not VoteStep.PRECOMMIT:
            return None
        if vote.block_hash is None:
            return None
        key = (vote.height, vote.view, vote.block_hash)
        voters = self._precommits.get(key, set())
        voters.add(envelope.sender)
        _remember(self._precommits, key, voters, _REMEMBERED_BLOCKS)
        return len(voters)


def _watch(
    observed: ObservedRun, peers: list[Multiaddr], count: int | None, *, as_json: bool
) -> ExitCode:
    sys.modules.setdefault("coincurve", ModuleType("coincurve"))  # see overrides.txt
    # these need the observer extra, and cannot share a process with hivemind
    import trio

    from psyche_p2p.observe.libp2p_observer import listen_to_gossip

    def on_message(data: bytes) -> None:
        message = observed.on_message(data)
        if message is not None:
            click.echo(json.dumps(message.as_json()) if as_json else message.as_line())
        if count is not None and observed.kinds.total() >= count:
            scope.cancel()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_on_signal, scope)
            with scope:
                await listen_to_gossip(observed.run_id, list(map(str, peers)), on_message)
            nursery.cancel_scope.cancel()

    scope = trio.CancelScope()
    trio.run(main)
    return ExitCode.OK


async def _cancel_on_signal(scope: object) -> None:
    import trio

    assert isinstance(scope, trio.CancelScope)
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async for _ in signals:
            scope.cancel()


def _remember(table: OrderedDict[Any, Any], key: Any, value: Any, capacity: int) -> None:
    """Store an entry and forget the oldest ones, since any peer can send messages without end."""
    table[key] = value
    table.move_to_end(key)
    while len(table) > capacity:
        table.popitem(last=False)


def _plain(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, IntEnum):
        return value.name.lower()
    if isinstance(value, tuple):
        return [_plain(item) for item in value]
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        fields = dataclasses.fields(value)
        return {field.name: _plain(getattr(value, field.name)) for field in fields}
    return value
