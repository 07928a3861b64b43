"""The mesh that carries a run's gossip, over libp2p streams (docs/reference/protocol.md, "Gossip").

A peer subscribes at each connected peer. It *hears* the peers that have accepted its subscription,
and tells each of them which peers it hears. An author sends a message to all its subscribers. A
subscriber forwards the message only after validating it, and only to those of its own subscribers
that do not hear the author. A small run thus sends each message once over each link.

A *stranger* is a peer that is neither an established member of the run nor a bootstrap peer.

The daemon's own gossipsub is off, because any stranger can fill its memory with subscriptions, and
disconnecting the stranger frees none of it.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field

from psyche_p2p.common.clock import SYSTEM_ENTROPY, SystemClock
from psyche_p2p.common.errors import Unavailable, WireCode, WireError
from psyche_p2p.common.ids import PeerId, RunId, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.crypto.identity import verify
from psyche_p2p.net.limits import MIB, CallLimiter, CallLimits
from psyche_p2p.net.streams.host import PeerStream
from psyche_p2p.net.streams.paths import Paths
from psyche_p2p.net.streams.stream import STREAM_ERRORS
from psyche_p2p.net.tasks import cancel_all, spawn
from psyche_p2p.wire import FrameDecoder, decode, encode, encode_frame, max_encoded_bytes
from psyche_p2p.wire.requests import GOSSIP_PROTOCOL, GossipFrame, Subscription

OnMessage = Callable[[PeerId, bytes], Awaitable[bool]]
"""Takes a message and its author, and returns whether the message is valid and new."""
COPIES = 6
"""The expected number of neighbours that forward a message to a peer that lacks it."""
FRESH_MS = 30_000
"""The most milliseconds by which a forwarded frame's timestamp may differ from our clock.

Frames are remembered for twice this time, so that none can be replayed.
"""
STRANGER_LIMITS = CallLimits(
    calls_per_s=50.0,
    burst_s=5.0,
    concurrent_calls=256,
    total_calls=1024,
    bytes_per_s=MIB,
    total_bytes_per_s=4 * MIB,
)
"""The limits on what strangers can make this peer read and, separately, write."""
MAX_STRANGERS = 256
"""The most strangers at which this peer is subscribed.

Beyond that the oldest subscription is ended, so that a joining peer is always heard.
"""
_FRAME_COST_BYTES = 4096
"""The least bytes that a frame counts as in the rate limits: even a tiny one costs CPU time."""
_MAX_HEARD = 512
"""The most peers that one subscription names as heard."""
_READ_BYTES = 1 << 14
_QUEUED_FRAMES = 1024
"""The most frames that wait to be sent to one subscriber."""
_MAX_SEEN = 1 << 16
_TICK_S = 0.25
_FIRST_RETRY_S = 0.5
_LONGEST_RETRY_S = 8.0
_CONTEXT = "gossip"
_log = get_logger(__name__)


@dataclass(eq=False, slots=True)
class _Subscriber:
    """A peer that has subscribed at this one."""

    heard: frozenset[PeerId]
    """The authors whose messages it gets directly, and which need no forwarding to it."""
    frames: deque[bytes] = field(default_factory=lambda: deque(maxlen=_QUEUED_FRAMES))
    """The frames to send. A slow reader loses the oldest, and recovers them by anti-entropy."""
    has_frames: asyncio.Event = field(default_factory=asyncio.Event)

    def send(self, frame: bytes) -> None:
        self.frames.append(frame)
        self.has_frames.set()


@dataclass(slots=True)
class _Source:
    """A connected peer, and this peer's subscription at it."""

    task: asyncio.Task[None] | None = None
    is_accepted: bool = False
    has_news: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the peers that we hear have changed, which this source must be told."""
    retry_s: float = _FIRST_RETRY_S
    retry_at_s: float = 0.0


class Meshes:
    """The meshes of one daemon, by run, and the limits that strangers share among them."""

    def __init__(self, paths: Paths) -> None:
        self.paths = paths
        self.clock = SystemClock()
        self.open: dict[RunId, StreamMesh] = {}
        self.reading = CallLimiter(STRANGER_LIMITS)
        self.writing = CallLimiter(STRANGER_LIMITS)
        paths.host.handle(GOSSIP_PROTOCOL, self._on_stream, self.reading)

    async def pace(self, limiter: CallLimiter, stream: PeerStream, size_bytes: int) -> None:
        """Sleep until a stranger's bytes fit within its rate limit. Trusted peers never wait."""
        if not self.paths.is_trusted(stream.peer):
            cost = max(size_bytes, _FRAME_COST_BYTES)
            now_s = asyncio.get_running_loop().time()
            await asyncio.sleep(limiter.spend_bytes(stream.source, cost, now_s))

    async def _on_stream(self, stream: PeerStream) -> None:
        subscription = await stream.receive(Subscription)
        if (mesh := self.open.get(subscription.run_id)) is not None:
            await mesh.serve(stream, subscription)


class StreamMesh:
    """One run's `Mesh`, over libp2p streams.

    An eager mesh subscribes at every connected peer. Otherwise it subscribes only at its own
    subscribers and at trusted peers, which suits a bootstrap peer, whose connections belong to many
    runs.
    """

    def __init__(self, meshes: Meshes, run_id: RunId, *, is_eager: bool = True) -> None:
        self._meshes = meshes
        self._host = meshes.paths.host
        self._run_id = run_id
        self._is_eager = is_eager
        self._subscribers: dict[PeerId, _Subscriber] = {}
        self._sources: dict[PeerId, _Source] = {}
        self._seen: OrderedDict[tuple[PeerId, bytes], int] = OrderedDict()
        """The authors and signatures of recent frames, with the time at which they arrived."""
        self._arrivals = asyncio.Queue[GossipFrame](1)
        self._tasks: set[asyncio.Task[None]] = set()

    async def publish(self, data: bytes) -> None:
        identity = self._host.daemon.config.identity
        time_ms = self._meshes.clock.time_ms()
        signature = identity.sign(_CONTEXT, self._make_signed(time_ms, data))
        frame = encode_frame(encode(GossipFrame(identity.peer_id, time_ms, data, signature)))
        for subscriber in self._subscribers.values():
            subscriber.send(frame)

    async def listen(self, on_message: OnMessage) -> None:
        self._meshes.open[self._run_id] = self
        spawn(self._tasks, self._keep_subscribed())
        try:
            while True:
                frame = await self._arrivals.get()
                if await on_message(frame.author, frame.data):
                    self._forward(frame)
        finally:
            del self._meshes.open[self._run_id]
            await cancel_all(self._tasks)

    async def peers(self) -> frozenset[PeerId]:
        return frozenset(self._subscribers)

    async def disconnect(self, peers: frozenset[PeerId]) -> None:
        with suppress(Unavailable):
            for peer in peers.intersection(await self._host.refresh()):
                _log.warning("disconnecting a peer banned for invalid gossip", peer=peer)
                await self._host.daemon.control.disconnect(peer)

    # Serving

    async def serve(self, stream: PeerStream, first: Subscription) -> None:
        """Send a subscriber its frames, until its stream or this mesh ends."""
        subscriber = self._subscribers[stream.peer] = _Subscriber(frozenset(first.heard))
        subscriber.send(encode_frame(b""))  # an empty frame accepts the subscription
        self._subscribe(stream.peer, is_due=True)  # it has this mesh, so skip any backoff
        halves = [
            spawn(self._tasks, work(stream, subscriber)) for work in (self._write, self._read_news)
        ]
        try:
            await asyncio.wait(halves, return_when=asyncio.FIRST_COMPLETED)
        finally:
            if self._subscribers.get(stream.peer) is subscriber:  # else a newer stream replaced it
                del self._subscribers[stream.peer]
            await cancel_all(halves)

    async def _write(self, stream: PeerStream, subscriber: _Subscriber) -> None:
        with suppress(*STREAM_ERRORS):
            while True:
                await subscriber.has_frames.wait()
                subscriber.has_frames.clear()
                while subscriber.frames:
                    frame = subscriber.frames.popleft()
                    await stream.write(frame)
                    await self._meshes.pace(self._meshes.writing, stream, len(frame))

    async def _read_news(self, stream: PeerStream, subscriber: _Subscriber) -> None:
        """Follow a subscriber's updates of the peers that it hears."""
        with suppress(*STREAM_ERRORS):
            async for raw in self._read_frames(stream, Subscription):
                subscriber.heard = frozenset(decode(Subscription, raw).heard)

    def _forward(self, frame: GossipFrame) -> None:
        """Pass a validated frame on to the subscribers that do not hear its author."""
        receivers = []
        for peer, subscriber in self._subscribers.items():
            if peer == frame.author or frame.author in subscriber.heard:
                continue
            # Every peer that the subscriber hears forwards with probability `COPIES / sources`, so
            # the subscriber gets about `COPIES` copies in all.
            sources = len(subscriber.heard)
            if sources <= COPIES or SYSTEM_ENTROPY.randrange(sources) < COPIES:
                receivers.append(subscriber)
        # A false signature would make them close their streams to us, and not to its author.
        if receivers and self._is_signed(frame):
            encoded = encode_frame(encode(frame))
            for subscriber in receivers:
                subscriber.send(encoded)

    # Subscribing

    async def _keep_subscribed(self) -> None:
        while True:
            connected = self._host.connections
            is_trusted = self._meshes.paths.is_trusted
            for peer, source in list(self._sources.items()):
                if peer not in connected and (source.task is None or source.task.done()):
                    del self._sources[peer]
            wanted = (peer for peer in connected if self._is_eager or is_trusted(peer))
            for peer in {*wanted, *self._subscribers}:
                self._subscribe(peer)
            await asyncio.sleep(_TICK_S)

    def _subscribe(self, peer: PeerId, *, is_due: bool = False) -> None:
        source = self._sources.setdefault(peer, _Source())
        is_due = is_due or asyncio.get_running_loop().time() >= source.retry_at_s
        if is_due and (source.task is None or source.task.done()):
            source.task = spawn(self._tasks, self._hear(peer, source))

    async def _hear(self, peer: PeerId, source: _Source) -> None:
        """Subscribe at a peer and receive its frames, until the stream ends."""
        try:
            with closing(await self._host.open(peer, GOSSIP_PROTOCOL)) as stream:
                telling = spawn(self._tasks, self._tell_heard(stream, source))
                try:
                    async for raw in self._read_frames(stream, GossipFrame):
                        if not source.is_accepted:  # the first frame is the empty acceptance
                            self._on_accepted(peer, source)
                        elif (frame := self._open_frame(raw, peer)) is not None:
                            await self._arrivals.put(frame)
                finally:
                    await cancel_all([telling])
        except STREAM_ERRORS as error:
            _log.debug("no gossip from a peer", peer=short_id(peer), cause=str(error))
        finally:
            source.retry_at_s = asyncio.get_running_loop().time() + source.retry_s
            source.retry_s = min(2 * source.retry_s, _LONGEST_RETRY_S)
            self._set_accepted(source, is_accepted=False)

    def _on_accepted(self, peer: PeerId, source: _Source) -> None:
        """Note that a peer has accepted our subscription, and enforce `MAX_STRANGERS`."""
        source.retry_s = _FIRST_RETRY_S
        self._sources[peer] = self._sources.pop(peer)  # move it to the end, as the newest
        self._set_accepted(source, is_accepted=True)
        is_trusted = self._meshes.paths.is_trusted
        strangers = [
            other
            for other_peer, other in self._sources.items()
            if other.is_accepted and not is_trusted(other_peer)
        ]
        # End all subscriptions at strangers except for the newest `MAX_STRANGERS`.
        for oldest in strangers[:-MAX_STRANGERS]:
            assert oldest.task is not None, "it has been accepted"
            oldest.retry_s = _LONGEST_RETRY_S
            oldest.task.cancel()

    def _set_accepted(self, source: _Source, *, is_accepted: bool) -> None:
        if source.is_accepted != is_accepted:
            source.is_accepted = is_accepted
            for other in self._sources.values():
                other.has_news.set()

    async def _tell_heard(self, stream: PeerStream, source: _Source) -> None:
        """Send a source our subscription, and again whenever the peers that we hear change."""
        with suppress(*STREAM_ERRORS):
            while True:
                source.has_news.clear()
                heard = [peer for peer, other in self._sources.items() if other.is_accepted]
                await stream.send(Subscription(self._run_id, tuple(heard[:_MAX_HEARD])))
                await source.has_news.wait()
                # Changes are batched, and for longer in a large run, where each goes to more peers.
                await asyncio.sleep(_TICK_S * max(1, len(heard) / COPIES))

    def _open_frame(self, raw: bytes, source: PeerId) -> GossipFrame | None:
        """Decode a frame and remember it as seen; return None if it is stale or was seen before.

        Raises WireError if it is malformed, or forwarded without its author's signature.
        """
        frame = decode(GossipFrame, raw)
        now_ms = self._meshes.clock.time_ms()
        self._forget_old_frames(now_ms)
        # With the author in the key, a peer that copies a signature suppresses no other's frame.
        key = (frame.author, frame.signature)
        if key in self._seen:
            return None
        # libp2p authenticates the source. So a frame that comes from its author is neither forged
        # nor replayed, whatever its signature and the two clocks say.
        if frame.author != source:
            if abs(now_ms - frame.time_ms) > FRESH_MS:
                return None
            if not self._is_signed(frame):
                raise WireError(WireCode.BAD_SIGNATURE, "a frame that its author did not sign")
        self._seen[key] = now_ms
        return frame

    def _is_signed(self, frame: GossipFrame) -> bool:
        signed = self._make_signed(frame.time_ms, frame.data)
        return verify(frame.author, _CONTEXT, signed, frame.signature)

    def _forget_old_frames(self, now_ms: int) -> None:
        # A frame is fresh from `FRESH_MS` before its timestamp until as long after it. So it can
        # be replayed for up to twice that time after its first arrival.
        while self._seen:
            oldest_ms = next(iter(self._seen.values()))
            if oldest_ms >= now_ms - 2 * FRESH_MS and len(self._seen) <= _MAX_SEEN:
                break
            self._seen.popitem(last=False)

    def _make_signed(self, time_ms: int, data: bytes) -> bytes:
        return self._run_id + time_ms.to_bytes(8, "big") + data

    async def _read_frames(self, stream: PeerStream, kind: type) -> AsyncIterator[bytes]:
        decoder = FrameDecoder(max_encoded_bytes(kind))
        while data := await stream.read(_READ_BYTES):
            for frame in decoder.feed(data):
                await self._meshes.pace(self._meshes.reading, stream, len(frame))
                yield frame
