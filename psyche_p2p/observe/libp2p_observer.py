"""A listen-only peer in pure Python: it subscribes to a run's gossip through py-libp2p.

It is a second, independent implementation of the transport: TCP, Noise and yamux. Only `inspect
gossip` imports this module, because py-libp2p and hivemind cannot share a process (both register
`crypto.pb.KeyType`).
"""

import logging
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from typing import Any

import trio
from libp2p import new_host
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.peer.peerinfo import info_from_p2p_addr
from multiaddr import Multiaddr as Libp2pMultiaddr

from psyche_p2p.common.ids import RunId
from psyche_p2p.common.log import get_logger
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.wire import FrameDecoder, decode, encode, encode_frame, max_encoded_bytes
from psyche_p2p.wire.requests import GOSSIP_PROTOCOL, GossipFrame, Subscription

REDIAL_S = 2.0
_READ_BYTES = 1 << 16
_LISTEN = "/ip4/127.0.0.1/tcp/0"
_log = get_logger(__name__)


async def listen_to_gossip(
    run_id: RunId, addresses: Sequence[str], on_message: Callable[[bytes], None]
) -> None:
    """Pass on the unverified envelopes that these peers send or forward, until cancelled."""

    async def hear(address: str) -> None:
        while True:
            async with aclosing(_subscribe(host, run_id, address)) as messages:
                async for data in messages:
                    on_message(data)
            await trio.sleep(REDIAL_S)

    logging.getLogger("libp2p").setLevel(logging.CRITICAL)
    host = new_host(key_pair=create_new_key_pair(Identity.generate().seed))
    async with host.run(listen_addrs=[Libp2pMultiaddr(_LISTEN)]), trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(hear, address)


async def _subscribe(host: Any, run_id: RunId, address: str) -> AsyncGenerator[bytes]:
    """Yield a peer's messages until its stream or its connection fails."""
    peer = info_from_p2p_addr(Libp2pMultiaddr(address))
    decoder = FrameDecoder(max_encoded_bytes(GossipFrame))
    try:
        await host.connect(peer)
        stream = await host.new_stream(peer.peer_id, [GOSSIP_PROTOCOL])
        await stream.write(encode_frame(encode(Subscription(run_id, ()))))
        while data := await stream.read(_READ_BYTES):
            for frame in decoder.feed(data):
                if frame:
                    yield decode(GossipFrame, frame).data
                else:
                    _log.info("connected", peer=str(peer.peer_id))
    except Exception as error:  # noqa: BLE001 - a peer's bytes decide what is raised here
        _log.debug("no gossip", address=address, cause=repr(error)[:200])
    await host.disconnect(peer.peer_id)
