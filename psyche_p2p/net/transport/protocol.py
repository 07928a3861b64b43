"""What both ends of the bulk plane agree on: names, sizes, and what a failed call means.

The names are those of proto/psyche/v1/bulk.proto. This is the one place where gRPC's errors become
ours, and ours become gRPC's.
"""

from __future__ import annotations

import asyncio
from typing import Any

import grpc

from psyche_p2p.errors import PsycheError, RemoteError, StorageError, Unavailable, WireError
from psyche_p2p.wire import ChunkManifest, max_encoded_bytes

MEMBER_SERVICE = "psyche.v1.Member"
JOINER_SERVICE = "psyche.v1.Joiner"
PASS_METADATA = "psyche-pass-bin"

MIB = 1 << 20
MAX_REQUEST_BYTES = 512 << 10
MAX_REPLY_BYTES = max_encoded_bytes(ChunkManifest)
"""More than a chunk. A message larger than this is refused before it is read."""
MAX_CHUNKS_PER_CALL = 64
MAX_BLOCKS_PER_CALL = 256
MAX_HASHES_PER_CALL = 1024
MAX_DESCRIPTION_PIECES = 3
"""Of a MiB each: a configuration, and a genesis of 256 founders, may take one each."""
MAX_DOCUMENT_PIECES = 10
"""Of a data manifest or a schema."""
MAX_DATA_PIECES = 64
"""Of a data manifest, or of the hashes of a file of 128 GB."""
MAX_OFFERS = 64
MAX_PULLED_BYTES = 8 * MIB
"""What one anti-entropy pull may carry; the next one goes on where it ended."""
MAX_PULLED_STATEMENTS = 4096

_METADATA_BYTES = 8 << 10
_CONNECT_MS = 10_000
_PING_MS = 20_000
_PING_TIMEOUT_MS = 10_000
_SECOND_MS = 1000


class Unreachable(Unavailable):
    """No connection, a broken one, or one on which nothing moves."""


class Renewing(Unreachable):
    """The server was being renewed as the call came: ask again, on a new connection."""


class Busy(Unavailable):
    """The peer has no place for this call now."""


class NotHeld(Unavailable):
    """The peer does not have what was asked for."""


class NotAdmitted(RemoteError):
    """The peer does not serve us."""


class UnknownRun(RemoteError):
    """The peer is up, and not in the run that it was asked about."""


class Misbehaviour(RemoteError):
    """The peer sent what no honest peer sends."""


class NotTrusted(Unavailable):
    """The caller is nobody that this peer answers to."""


def from_rpc_error(peer: str, error: grpc.aio.AioRpcError) -> PsycheError:
    """What a failed call to a peer means for us."""
    code, details = error.code(), (error.details() or "")[:200]
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
        # gRPC reports with this code both a refusal and a message we would not take.
        reason = f"peer {peer}: {details}"
        return Misbehaviour(reason) if "larger than max" in details else Busy(reason)
    if code in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED):
        return NotAdmitted(f"peer {peer} refused us: {details}", "check that we are a member")
    if code is grpc.StatusCode.NOT_FOUND:
        return NotHeld(f"peer {peer}: {details}")
    if code is grpc.StatusCode.FAILED_PRECONDITION:
        cure = "check the run's id, or ask a peer that is in this run"
        return UnknownRun(f"peer {peer} is in another run or in none", cure)
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return NotAdmitted(f"peer {peer} does not offer this", "update the older of the two peers")
    if code is grpc.StatusCode.INVALID_ARGUMENT:
        return RemoteError(f"peer {peer} did not accept our request: {details}")
    kind = Renewing if code is grpc.StatusCode.CANCELLED else Unreachable
    return kind(f"peer {peer} cannot be reached: {code.name.lower()}: {details}")


def status_code(error: PsycheError | asyncio.TimeoutError) -> grpc.StatusCode:
    """Which gRPC code says the same as one of our errors, to the peer that called."""
    match error:
        case NotTrusted():
            return grpc.StatusCode.PERMISSION_DENIED
        case NotHeld():
            return grpc.StatusCode.NOT_FOUND
        case UnknownRun():
            return grpc.StatusCode.FAILED_PRECONDITION
        case WireError():
            return grpc.StatusCode.INVALID_ARGUMENT
        case StorageError():
            return grpc.StatusCode.UNAVAILABLE
        case asyncio.TimeoutError():
            return grpc.StatusCode.DEADLINE_EXCEEDED
        case _:
            return grpc.StatusCode.RESOURCE_EXHAUSTED


def server_options(max_connections: int, idle_s: float, handshake_s: float) -> list[Any]:
    """How a server bounds what a stranger may cost it."""
    return [
        ("grpc.max_receive_message_length", MAX_REQUEST_BYTES),
        ("grpc.max_send_message_length", MAX_REPLY_BYTES),
        ("grpc.max_metadata_size", _METADATA_BYTES),
        ("grpc.absolute_max_metadata_size", 2 * _METADATA_BYTES),
        ("grpc.max_concurrent_streams", MAX_CHUNKS_PER_CALL),
        ("grpc.max_connection_idle_ms", int(idle_s * _SECOND_MS)),
        ("grpc.max_allowed_incoming_connections", max_connections),
        ("grpc.server_handshake_timeout_ms", int(handshake_s * _SECOND_MS)),
        ("grpc.keepalive_time_ms", _PING_MS),
        ("grpc.keepalive_timeout_ms", _PING_TIMEOUT_MS),
        ("grpc.http2.min_ping_interval_without_data_ms", _PING_MS // 2),
        ("grpc.http2.max_ping_strikes", 2),
        ("grpc.so_reuseport", 1),  # for BulkServer.renew
    ]


def channel_options() -> list[Any]:
    """How a client reconnects, and what it accepts."""
    return [
        ("grpc.max_receive_message_length", MAX_REPLY_BYTES),
        ("grpc.max_send_message_length", MAX_REQUEST_BYTES),
        ("grpc.max_metadata_size", _METADATA_BYTES),
        ("grpc.keepalive_time_ms", _PING_MS),
        ("grpc.keepalive_timeout_ms", _PING_TIMEOUT_MS),
        ("grpc.initial_reconnect_backoff_ms", 100),
        # in gRPC's C core this is how long one attempt may take, TLS and long ways included
        ("grpc.min_reconnect_backoff_ms", _CONNECT_MS),
        ("grpc.max_reconnect_backoff_ms", 5000),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.enable_retries", 0),
        ("grpc.enable_http_proxy", 0),
    ]
