"""hivemind's Kademlia over our daemon: the one place that knows hivemind.

hivemind does not notice that a daemon has died and waits for ever; here everything is abandoned
when that happens.
"""

from __future__ import annotations

import asyncio
import importlib
import importlib.util
import math
import sys
import warnings
from collections.abc import Coroutine, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar

from psyche_p2p.errors import Unavailable
from psyche_p2p.ids import PeerId
from psyche_p2p.net.dht.records import RecordValidator, subkey_of
from psyche_p2p.net.dht.storage import BoundedStorage
from psyche_p2p.net.libp2p.control import daemon_gone

_HOLLOW = ("hivemind", "hivemind.dht", "hivemind.utils")
_UTILS = {  # what the modules of the DHT take from the package `hivemind.utils` itself
    "hivemind.utils.serializer": ("MSGPackSerializer", "SerializerBase"),
    "hivemind.utils.logging": ("get_logger",),
    "hivemind.utils.timed_storage": ("get_dht_time",),
}


def _load(name: str) -> Any:
    """One of hivemind's modules, without the rest of it.

    `import hivemind` imports torch, scipy and all of its training (200 MiB, and seconds), of which
    a node of the DHT needs nothing. The packages whose `__init__` imports all that stand in as
    empty ones while the module is loaded, and are taken away again, so that a later
    `import hivemind` of somebody else is the whole one.
    """
    with warnings.catch_warnings():  # what it and its dependencies deprecate is not ours to mend
        warnings.simplefilter("ignore")
        if name in sys.modules or "hivemind" in sys.modules:
            return importlib.import_module(name)
        try:
            with _hollow_packages():
                return importlib.import_module(name)
        except (ImportError, AttributeError):  # another version, built differently
            return importlib.import_module(name)


@contextmanager
def _hollow_packages() -> Iterator[None]:
    spec = importlib.util.find_spec("hivemind")
    if spec is None or not spec.submodule_search_locations:
        raise ImportError("hivemind is not installed")
    root = Path(spec.submodule_search_locations[0]).parent
    try:
        for name in _HOLLOW:
            package = ModuleType(name)
            package.__path__ = [str(root.joinpath(*name.split(".")))]
            sys.modules[name] = package
        for name, attributes in _UTILS.items():
            module = importlib.import_module(name)
            for attribute in attributes:
                setattr(sys.modules["hivemind.utils"], attribute, getattr(module, attribute))
        yield
    finally:
        for name in _HOLLOW:
            sys.modules.pop(name, None)


_node = _load("hivemind.dht.node")
_p2p = _load("hivemind.p2p")
_client = _load("hivemind.p2p.p2p_daemon_bindings.p2pclient")
dht_pb2 = _load("hivemind.proto.dht_pb2")
use_hivemind_log_handler = _load("hivemind.utils.logging").use_hivemind_log_handler
HivemindMultiaddr = _load("hivemind.utils.multiaddr").Multiaddr
P2P, PeerID = _p2p.P2P, _p2p.PeerID

CALL_TIMEOUT_S = 15.0
RPC_TIMEOUT_S = 3.0
MAX_KEYS_PER_CALL = 8
"""A search names one; its answer has all that is kept under it, up to 2 MiB."""
_NEVER_SUFFICIENT = math.nan
T = TypeVar("T")


class DHTProtocol(_node.DHTProtocol):  # type: ignore[misc,name-defined]
    """hivemind's, which answers any number of questions in one call, and remembers all who ask.

    The name of the class is part of what other nodes call, and hivemind reads the method's types.
    """

    async def rpc_find(
        self,
        request: dht_pb2.FindRequest,  # type: ignore[name-defined]
        context: Any,
    ) -> dht_pb2.FindResponse:  # type: ignore[name-defined]
        """Naming a full key a thousand times would take gigabytes to answer."""
        if len(request.keys) > MAX_KEYS_PER_CALL:
            raise ValueError(f"{len(request.keys)} keys, at most {MAX_KEYS_PER_CALL} are allowed")
        return await super().rpc_find(request, context)

    async def rpc_ping(
        self,
        request: dht_pb2.PingRequest,  # type: ignore[name-defined]
        context: Any,
    ) -> dht_pb2.PingResponse:  # type: ignore[name-defined]
        """Also called for every other question, where an error would only fill the log."""
        if len(request.peer.node_id) > DHTID.HASH_NBYTES:
            return dht_pb2.PingResponse()
        return await super().rpc_ping(request, context)

    async def update_routing_table(
        self, node_id: Any, peer_id: Any, responded: bool = True
    ) -> None:
        """A peer is one node, its newest, and few wait for a place.

        Or one stranger could be thousands of nodes, and those that are asked first.
        """
        table = self.routing_table
        former = table.get(peer_id=peer_id)
        if responded and former not in (None, node_id):
            _forget_nodes(table, [former])
        await super().update_routing_table(node_id, peer_id, responded)
        for bucket in table.buckets:
            _forget_nodes(table, [*bucket.replacement_nodes][: -bucket.size])


def _forget_nodes(table: Any, nodes: Iterable[Any]) -> None:
    for one in nodes:
        with suppress(KeyError):  # hivemind looks for a few of all ids in the wrong bucket
            del table[one]


_sockets: ContextVar[ExitStack] = ContextVar("sockets")
"""What closes those of the node that is being started."""


class _Connector(_client.DaemonConnector):  # type: ignore[misc,name-defined]
    """hivemind leaves a socket open if a call breaks off, or a task is cancelled before it ran."""

    async def open_connection(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await super().open_connection()
        if (sockets := _sockets.get(None)) is not None:
            sockets.callback(writer.close)
        return reader, writer


_node.DHTProtocol, _client.DaemonConnector = DHTProtocol, _Connector
DHTNode, DHTID = _node.DHTNode, _node.DHTID


class Dht:
    """One node of the DHT; lives as long as one daemon does."""

    def __init__(self, node: Any, p2p: Any, sockets: ExitStack) -> None:
        self._node = node
        self._sockets = sockets
        self._p2p = p2p
        self._gone: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        control = p2p._client.control
        control._pending_calls = _Calls(control._pending_calls)
        control._handler_tasks = _Handlers(control._handler_tasks)
        for task in (control._read_task, control._write_task):
            task.add_done_callback(self._on_broken)

    @classmethod
    async def start(
        cls, control_socket: Path, validator: RecordValidator, *, is_client: bool = False
    ) -> Dht:
        """Become a node over the daemon behind a control socket; knows nobody yet.

        A client keeps nothing for others: right for a peer that they cannot reach.
        """
        use_hivemind_log_handler("nowhere")  # our own lines say what matters
        address = HivemindMultiaddr(f"/unix{control_socket}")
        with ExitStack() as undo:
            token = _sockets.set(undo)
            try:
                p2p = await asyncio.wait_for(P2P.replicate(address), CALL_TIMEOUT_S)
                undo.callback(p2p._client.control.close)
                node = await asyncio.wait_for(
                    DHTNode.create(
                        p2p=p2p,
                        record_validator=validator,
                        client_mode=is_client,
                        wait_timeout=RPC_TIMEOUT_S,
                        cache_locally=False,
                        cache_nearest=0,
                        cache_on_store=False,
                        cache_refresh_before_expiry=0,
                        reuse_get_requests=False,
                    ),
                    CALL_TIMEOUT_S,
                )
            except (OSError, EOFError, asyncio.TimeoutError) as error:
                raise daemon_gone() from error
            finally:
                _sockets.reset(token)
            sockets = undo.pop_all()
        BoundedStorage(node.protocol.storage, subkey_of(PeerId(p2p.peer_id.to_base58())))
        # the cache has no bounds, is believed first, and others may ask for an entry to go there
        node.protocol.cache = node.protocol.storage
        return cls(node, p2p, sockets)

    @property
    def is_alone(self) -> bool:
        """Whether it knows no other node."""
        return not self._node.protocol.routing_table.uid_to_peer_id

    async def meet(self, peer: PeerId) -> float:
        """Learn of a connected peer, and it of us; its clock in seconds. Unavailable if silent."""
        try:
            return await self._unless_gone(self._meet(PeerID.from_base58(peer)))
        except Unavailable as error:
            raise Unavailable(f"peer {peer} is not in the DHT: {error.cause}") from error

    async def _meet(self, peer: Any) -> float:
        protocol = self._node.protocol
        request = dht_pb2.PingRequest(peer=protocol.node_info, validate=False)
        answer = await protocol.get_stub(peer).rpc_ping(request, timeout=RPC_TIMEOUT_S)
        await protocol.call_ping(peer)
        return float(answer.dht_time)

    async def retire(self) -> None:
        """Answer nobody any more; a node that is only a client takes our place.

        Abandoned later, with the daemon: closing this node's connection to it would end it.
        """
        protocol = self._node.protocol
        if not protocol.client_mode:
            protocol.client_mode = True
            await self._unless_gone(protocol.remove_p2p_handlers(self._p2p))

    async def explore(self) -> None:
        """Meet the nodes nearest to us, so that others find us and hand us what we should keep."""
        await self._unless_gone(self._node.find_nearest_nodes([self._node.node_id]))

    async def store(self, key: str, subkey: bytes, value: bytes, expires_at_s: float) -> bool:
        """Write an entry; False if a later one is there already or nobody takes it."""
        stored = self._node.store(key, value, expiration_time=expires_at_s, subkey=subkey)
        return bool(await self._unless_gone(stored))

    async def get(self, key: str) -> dict[bytes, tuple[bytes, float]]:
        """Every live entry under a key: subkey to (value, expiry)."""
        # Not `latest`: that search ends with the first node that claims an infinite expiry.
        search = self._node.get_many([key], sufficient_expiration_time=_NEVER_SUFFICIENT)
        found = (await self._unless_gone(search))[key]
        entries = found.value if found is not None and isinstance(found.value, dict) else {}
        return {subkey: (entry.value, entry.expiration_time) for subkey, entry in entries.items()}

    def abandon(self) -> None:
        """End everything that runs: the daemon has died, or is about to be stopped."""
        if not self._gone.done():
            self._gone.set_result(None)
        self._node.is_alive = False
        control = self._p2p._client.control
        for call in list(control._pending_calls.values()):
            if not call.done():
                call.set_exception(ConnectionError("the daemon is gone"))
        control.call_unary_handler = _refuse  # what hivemind still has in the air ends as well
        self._sockets.close()

    def _on_broken(self, task: asyncio.Future[None]) -> None:
        """One way to the daemon has ended: so does the other, and the daemon begins anew."""
        if not task.cancelled():
            task.exception()  # seen: asyncio need not report it
        self._p2p._client.control.close()

    async def _unless_gone(self, work: Coroutine[Any, Any, T]) -> T:
        """The result, or Unavailable at once when the daemon goes."""
        task = asyncio.ensure_future(work)
        waited: set[asyncio.Future[Any]] = {task, self._gone}
        try:
            await asyncio.wait(waited, timeout=CALL_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
            is_done = task.done()
        finally:
            task.cancel()
        if not is_done:
            raise daemon_gone() if self._gone.done() else Unavailable("the DHT is silent")
        return _result_of(task)


def _result_of(task: asyncio.Future[T]) -> T:
    """What hivemind returned; what it raised has no common kind, and becomes ours here."""
    error = task.exception()
    if error is None or isinstance(error, Unavailable):
        return task.result()
    raise Unavailable(f"the DHT failed: {error!r}"[:300]) from error


class _Calls(dict[Any, "asyncio.Future[bytes]"]):
    """Those that wait for an answer.

    hivemind hands an answer to whatever is in here. To one that was given up at that very moment it
    cannot, and after that error it never reads another one: the DHT would be silent for ever.
    """

    def __contains__(self, call: object) -> bool:
        found = self.get(call)
        return found is not None and not found.done()


class _Handlers(dict[Any, "asyncio.Task[None]"]):
    """Those that answer others; hivemind keeps each one for ever whose caller gives up."""

    def __setitem__(self, call: Any, task: asyncio.Task[None]) -> None:
        super().__setitem__(call, task)
        task.add_done_callback(lambda _: self.pop(call, None))


async def _refuse(*_: object) -> bytes:
    raise ConnectionError("the daemon is gone")
