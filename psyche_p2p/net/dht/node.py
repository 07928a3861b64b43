"""Wrapper around hivemind's Kademlia DHT on our daemon; the only module that imports hivemind.

hivemind does not notice that the daemon has died and would wait forever; this wrapper fails all
pending calls instead.
"""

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
from typing import Any

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import PeerId
from psyche_p2p.net.dht.records import RecordValidator, subkey_of
from psyche_p2p.net.dht.storage import BoundedStorage
from psyche_p2p.net.libp2p.control import daemon_gone

_STUBBED = ("hivemind", "hivemind.dht", "hivemind.utils")
_UTILS = {  # what the modules of the DHT take from the package `hivemind.utils` itself
    "hivemind.utils.serializer": ("MSGPackSerializer", "SerializerBase"),
    "hivemind.utils.logging": ("get_logger",),
    "hivemind.utils.timed_storage": ("get_dht_time",),
}


def _load(name: str) -> Any:
    """Import one hivemind module without the rest of the package.

    `import hivemind` imports torch, scipy and its training code (200 MiB, and seconds), none of
    which a DHT node needs. The packages whose `__init__` does that are replaced by empty stubs
    during the import and removed afterwards, so a later `import hivemind` elsewhere is complete.
    """
    with warnings.catch_warnings():  # deprecation warnings of hivemind and its dependencies
        warnings.simplefilter("ignore")
        if name in sys.modules or "hivemind" in sys.modules:
            return importlib.import_module(name)
        try:
            with _stub_packages():
                return importlib.import_module(name)
        except ImportError, AttributeError:  # another version, built differently
            return importlib.import_module(name)


@contextmanager
def _stub_packages() -> Iterator[None]:
    spec = importlib.util.find_spec("hivemind")
    if spec is None or not spec.submodule_search_locations:
        raise ImportError("hivemind is not installed")
    root = Path(spec.submodule_search_locations[0]).parent
    try:
        for name in _STUBBED:
            package = ModuleType(name)
            package.__path__ = [str(root.joinpath(*name.split(".")))]
            sys.modules[name] = package
        for name, attributes in _UTILS.items():
            module = importlib.import_module(name)
            for attribute in attributes:
                setattr(sys.modules["hivemind.utils"], attribute, getattr(module, attribute))
        yield
    finally:
        for name in _STUBBED:
            sys.modules.pop(name, None)


_node = _load("hivemind.dht.node")
_p2p = _load("hivemind.p2p")
_client = _load("hivemind.p2p.p2p_daemon_bindings.p2pclient")
dht_pb2 = _load("hivemind.proto.dht_pb2")
use_hivemind_log_handler = _load("hivemind.utils.logging").use_hivemind_log_handler
HivemindMultiaddr = _load("hivemind.utils.multiaddr").Multiaddr
P2P = _p2p.P2P
PeerID = _p2p.PeerID

START_TIMEOUT_S = 15.0
RPC_TIMEOUT_S = 3.0
CALL_TIMEOUT_S = 20 * RPC_TIMEOUT_S
"""The deadline, in seconds, of a whole DHT operation, which may consist of many RPCs.

A search waits for the timeout of every slow or dead node on its way, and asks only a few nodes at a
time.
"""
MAX_KEYS_PER_CALL = 8
"""The most keys that one incoming lookup may name.

An honest lookup names one. The response holds all entries under each key, up to 2 MiB per key.
"""
# hivemind ends a search at the first entry whose expiry is >= a threshold. That comparison is
# always false for NaN, even if the expiry is infinite, so the search is never cut short.
_NEVER_SUFFICIENT = math.nan


class DHTProtocol(_node.DHTProtocol):  # type: ignore[misc,name-defined]
    """hivemind's protocol, with bounds on keys per call and on routing table entries.

    The class name is part of the RPC names, and hivemind reads the methods' type annotations.
    """

    async def rpc_find(
        self,
        request: dht_pb2.FindRequest,  # type: ignore[name-defined]
        context: Any,
    ) -> dht_pb2.FindResponse:  # type: ignore[name-defined]
        """Limit keys per request: naming a full key 1,000 times would take gigabytes to answer."""
        if len(request.keys) > MAX_KEYS_PER_CALL:
            raise ValueError(f"{len(request.keys)} keys, at most {MAX_KEYS_PER_CALL} are allowed")
        return await super().rpc_find(request, context)

    async def rpc_ping(
        self,
        request: dht_pb2.PingRequest,  # type: ignore[name-defined]
        context: Any,
    ) -> dht_pb2.PingResponse:  # type: ignore[name-defined]
        """Ignore oversized node ids; every RPC calls this, so raising would flood the log."""
        if len(request.peer.node_id) > DHTID.HASH_NBYTES:
            return dht_pb2.PingResponse()
        return await super().rpc_ping(request, context)

    async def update_routing_table(
        self, node_id: Any, peer_id: Any, responded: bool = True
    ) -> None:
        """Keep only a peer's newest node id, and bound each bucket's replacement list.

        Otherwise one attacker could register thousands of nodes, including those queried first.
        """
        table = self.routing_table
        former = table.get(peer_id=peer_id)
        if responded and former not in (None, node_id):
            _forget_nodes(table, [former])
        await super().update_routing_table(node_id, peer_id, responded)
        for bucket in table.buckets:
            all_but_newest = list(bucket.replacement_nodes)[: -bucket.size]
            _forget_nodes(table, all_but_newest)


def _forget_nodes(table: Any, nodes: Iterable[Any]) -> None:
    for node_id in nodes:
        with suppress(KeyError):  # hivemind looks for a few of all ids in the wrong bucket
            del table[node_id]


_sockets: ContextVar[ExitStack] = ContextVar("sockets")
"""Cleanup stack for the sockets of the node that is being started."""


class _Connector(_client.DaemonConnector):  # type: ignore[misc,name-defined]
    """Connector that tracks its sockets: hivemind leaks one if a call is aborted or cancelled."""

    async def open_connection(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await super().open_connection()
        if (sockets := _sockets.get(None)) is not None:
            sockets.callback(writer.close)
        return reader, writer


# hivemind creates both objects itself, so our subclasses replace its classes in its modules.
_node.DHTProtocol = DHTProtocol
_client.DaemonConnector = _Connector
DHTNode = _node.DHTNode
DHTID = _node.DHTID


class Dht:
    """A DHT node, valid for the lifetime of one daemon process."""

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
    async def start(cls, control_socket: Path, validator: RecordValidator) -> Dht:
        """Start a node with an empty routing table on the daemon behind `control_socket`."""
        use_hivemind_log_handler("nowhere")  # this package logs the relevant events
        address = HivemindMultiaddr(f"/unix{control_socket}")
        with ExitStack() as undo:
            token = _sockets.set(undo)
            try:
                p2p = await asyncio.wait_for(P2P.replicate(address), START_TIMEOUT_S)
                undo.callback(p2p._client.control.close)
                node = await asyncio.wait_for(
                    DHTNode.create(
                        p2p=p2p,
                        record_validator=validator,
                        wait_timeout=RPC_TIMEOUT_S,
                        cache_locally=False,
                        cache_nearest=0,
                        cache_on_store=False,
                        cache_refresh_before_expiry=0,
                        reuse_get_requests=False,
                    ),
                    START_TIMEOUT_S,
                )
            except (TimeoutError, OSError, EOFError) as error:
                raise daemon_gone() from error
            finally:
                _sockets.reset(token)
            sockets = undo.pop_all()
        # The constructor patches the node's storage in place, so its result is not needed.
        BoundedStorage(node.protocol.storage, subkey_of(PeerId(p2p.peer_id.to_base58())))
        # hivemind's cache is unbounded, takes precedence, and is writable by remote peers
        node.protocol.cache = node.protocol.storage
        return cls(node, p2p, sockets)

    @property
    def is_alone(self) -> bool:
        """True if the routing table is empty."""
        return not self._node.protocol.routing_table.uid_to_peer_id

    async def meet(self, peer: PeerId) -> float:
        """Introduce ourselves to a connected peer, and return its clock in Unix seconds.

        Raises Unavailable if its DHT node does not answer.
        """
        try:
            return await self._unless_gone(self._meet(PeerID.from_base58(peer)))
        except Unavailable as error:
            raise Unavailable(f"peer {peer} is not in the DHT: {error.cause}") from error

    async def _meet(self, peer: Any) -> float:
        protocol = self._node.protocol
        # The first ping reads the peer's clock, and the second adds the peer to the routing table.
        request = dht_pb2.PingRequest(peer=protocol.node_info, validate=False)
        response = await protocol.get_stub(peer).rpc_ping(request, timeout=RPC_TIMEOUT_S)
        await protocol.call_ping(peer)
        return float(response.dht_time)

    async def set_client_mode(self, is_client: bool) -> bool:
        """Stop or resume storing records for others, and return whether that was a change."""
        protocol = self._node.protocol
        if protocol.client_mode == is_client:
            return False
        protocol.client_mode = is_client
        # other nodes add only a caller with an id to their routing tables
        node_id = b"" if is_client else protocol.node_id.to_bytes()
        protocol.node_info = dht_pb2.NodeInfo(node_id=node_id)
        # Other nodes may still list our old id, and hivemind fails a search whose results contain
        # the searching node's own id. So a client searches under a new one.
        self._node.node_id = DHTID.generate() if is_client else protocol.node_id
        switch = protocol.remove_p2p_handlers if is_client else protocol.add_p2p_handlers
        await self._unless_gone(switch(self._p2p))
        return True

    async def explore(self) -> None:
        """Look up our own node id, so that nearby nodes learn of us and hand over records."""
        await self._unless_gone(self._node.find_nearest_nodes([self._node.node_id]))

    async def store(self, key: str, subkey: bytes, value: bytes, expires_at_s: float) -> bool:
        """Store an entry; return False if a later one exists or no node accepts it."""
        stored = self._node.store(key, value, expiration_time=expires_at_s, subkey=subkey)
        return bool(await self._unless_gone(stored))

    async def get(self, key: str) -> dict[bytes, tuple[bytes, float]]:
        """Return all live entries under a key, as a map from subkey to (value, expiry)."""
        # hivemind's `get(latest=True)` would end at the first node that claims an infinite expiry.
        search = self._node.get_many([key], sufficient_expiration_time=_NEVER_SUFFICIENT)
        result = (await self._unless_gone(search))[key]
        entries = result.value if result is not None and isinstance(result.value, dict) else {}
        return {subkey: (entry.value, entry.expiration_time) for subkey, entry in entries.items()}

    def abandon(self) -> None:
        """Fail all pending calls, because the daemon has died or is about to be stopped."""
        if not self._gone.done():
            self._gone.set_result(None)
        self._node.is_alive = False
        control = self._p2p._client.control
        for call in list(control._pending_calls.values()):
            if not call.done():
                call.set_exception(ConnectionError("the daemon is gone"))
        control.call_unary_handler = _refuse  # also fails hivemind's background calls
        self._sockets.close()

    def _on_broken(self, task: asyncio.Future[None]) -> None:
        """Close the daemon connection once its reader or writer ends; the daemon then restarts."""
        _retrieve_error(task)
        self._p2p._client.control.close()

    async def _unless_gone[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Await `work`; raise Unavailable on timeout or as soon as the daemon dies."""
        task = asyncio.ensure_future(work)
        task.add_done_callback(_retrieve_error)  # it may fail just as its caller gives up
        waited: set[asyncio.Future[Any]] = {task, self._gone}
        try:
            await asyncio.wait(waited, timeout=CALL_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
            is_done = task.done()
        finally:
            task.cancel()
        if not is_done:
            raise daemon_gone() if self._gone.done() else Unavailable("the DHT call timed out")
        return _result_of(task)


def _retrieve_error(task: asyncio.Future[Any]) -> None:
    """Mark a finished task's exception as retrieved, so that asyncio does not log it."""
    if not task.cancelled():
        task.exception()


def _result_of[T](task: asyncio.Future[T]) -> T:
    """Return the task's result, translating any of hivemind's exceptions to Unavailable."""
    error = task.exception()
    if error is None or isinstance(error, Unavailable):
        return task.result()
    raise Unavailable(f"the DHT failed: {error!r}"[:300]) from error


class _Calls(dict[Any, "asyncio.Future[bytes]"]):
    """Pending calls, with finished futures hidden.

    hivemind delivers a response to any future in this dict. If that was just cancelled, its reader
    task crashes and the DHT never receives another response.
    """

    def __contains__(self, call: object) -> bool:
        future = self.get(call)
        return future is not None and not future.done()


class _Handlers(dict[Any, "asyncio.Task[None]"]):
    """Handler tasks that remove themselves: hivemind leaks each one whose caller gives up."""

    def __setitem__(self, call: Any, task: asyncio.Task[None]) -> None:
        super().__setitem__(call, task)
        task.add_done_callback(lambda _: self.pop(call, None))


async def _refuse(*_: object) -> bytes:
    raise ConnectionError("the daemon is gone")
