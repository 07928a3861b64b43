"""Constants and errors of the bulk plane, shared by client and server.

The names match proto/psyche/v1/bulk.proto. All translation between gRPC status codes and this
package's errors happens here.

A long response is streamed in *pieces* of up to 1 MiB, which are unrelated to the pieces of a
sharded update. A limit on a response's pieces thus bounds its size.
"""

import asyncio
from collections.abc import Sequence
from typing import Any

import grpc

from psyche_p2p.common.errors import PsycheError, RemoteError, StorageError, Unavailable, WireError
from psyche_p2p.common.text import make_printable
from psyche_p2p.wire import ChunkManifest, max_encoded_bytes

MEMBER_SERVICE = "psyche.v1.Member"
JOINER_SERVICE = "psyche.v1.Joiner"
PASS_METADATA = "psyche-pass-bin"

MIB = 1 << 20
MAX_REQUEST_BYTES = 512 << 10
MAX_REPLY_BYTES = max_encoded_bytes(ChunkManifest)
"""The size limit of one response message: the largest manifest, which is larger than a chunk.

Longer messages are rejected before they are read.
"""
MAX_CHUNKS_PER_CALL = 64
MAX_BLOCKS_PER_CALL = 256
MAX_ANCHORS_PER_CALL = 64
MAX_ANCHOR_PIECES = 9
"""The most pieces of an `Anchors` response.

The server adds anchors until it has 1 MiB, so all further pieces belong to the last anchor.
"""
MAX_HASHES_PER_CALL = 1024
MAX_DESCRIPTION_PIECES = 3
"""The most pieces of a run's description. A config and a 256-member genesis may fill one each."""
MAX_DOCUMENT_PIECES = 10
"""The most pieces of a `DataFiles` or `Schema` response: a data manifest or a model's schema."""
MAX_DATA_PIECES = 64
"""The most pieces of a `Data` response: a data manifest, or the chunk hashes of a 128 GB file."""
MAX_EXCERPT_PIECES = 4
"""The most pieces of an `Excerpt` response: the table of a shard's stripes, and one stripe."""
MAX_SCORE_PIECES = 32
"""The most pieces of a `Score` response: the top 64 at each position of the longest rollout."""
MAX_OFFERS = 64
"""The most parameter snapshots that one description of a run may offer."""
MAX_PULLED_BYTES = 8 * MIB
"""The most bytes of statements in one anti-entropy pull or push."""
MAX_PULLED_STATEMENTS = 4096
"""The most statements that a peer accepts in one pull, and also in one push."""

_METADATA_BYTES = 8 << 10
_CONNECT_MS = 10_000
_PING_MS = 20_000
_PING_TIMEOUT_MS = 30_000  # a ping passes both peers' event loops, which may be late
_SECOND_MS = 1000


class Unreachable(Unavailable):
    """The connection failed, broke or stalled."""


class Renewing(Unreachable):
    """The call raced with a server renewal; retry it on a new connection."""


class Busy(Unavailable):
    """The peer has no capacity for this call now."""


class NotHeld(Unavailable):
    """The peer does not have the requested data."""


class NotAdmitted(RemoteError):
    """The called peer refuses to serve us. This is how a caller sees the peer's `NotTrusted`."""


class UnknownRun(RemoteError):
    """The peer is up, but not in the requested run."""


class Misbehaviour(RemoteError):
    """The peer sent a response that no honest peer would send."""


class NotTrusted(Unavailable):
    """Raised in the server for a caller that is not authorized, which then gets `NotAdmitted`."""


def from_rpc_error(peer: str, error: grpc.aio.AioRpcError) -> PsycheError:
    """Translate a failed gRPC call into one of this package's errors."""
    code = error.code()
    details = make_printable((error.details() or "")[:200])  # the other peer chooses this text
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
        # gRPC uses this code both for a refusal and for an oversized response, and only its text
        # tells them apart.
        reason = f"peer {peer}: {details}"
        return Misbehaviour(reason) if "larger than max" in details else Busy(reason)
    if code in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED):
        return NotAdmitted(
            f"peer {peer} refused the request: {details}",
            "check that this peer is a member of the run",
        )
    if code is grpc.StatusCode.NOT_FOUND:
        return NotHeld(f"peer {peer}: {details}")
    if code is grpc.StatusCode.FAILED_PRECONDITION:
        remedy = "check the run's id, or ask a peer that is in this run"
        return UnknownRun(f"peer {peer} is in another run or in none", remedy)
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return NotAdmitted(f"peer {peer} does not offer this", "update the older of the two peers")
    if code is grpc.StatusCode.INVALID_ARGUMENT:
        return RemoteError(f"peer {peer} did not accept our request: {details}")
    # A call is cancelled if it reaches a server that `BulkServer.renew` is just replacing.
    kind = Renewing if code is grpc.StatusCode.CANCELLED else Unreachable
    return kind(f"peer {peer} cannot be reached: {code.name.lower()}: {details}")


def status_code(error: PsycheError | asyncio.TimeoutError) -> grpc.StatusCode:
    """Translate an error into the gRPC status code to send to the caller."""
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


def server_options(idle_s: float, handshake_s: float) -> list[Any]:
    """Return gRPC server options that bound the cost of an unauthenticated peer."""
    return [
        ("grpc.max_receive_message_length", MAX_REQUEST_BYTES),
        ("grpc.max_send_message_length", MAX_REPLY_BYTES),
        ("grpc.max_metadata_size", _METADATA_BYTES),
        ("grpc.absolute_max_metadata_size", 2 * _METADATA_BYTES),
        ("grpc.max_concurrent_streams", MAX_CHUNKS_PER_CALL),
        ("grpc.max_connection_idle_ms", int(idle_s * _SECOND_MS)),
        ("grpc.server_handshake_timeout_ms", int(handshake_s * _SECOND_MS)),
        ("grpc.keepalive_time_ms", _PING_MS),
        ("grpc.keepalive_timeout_ms", _PING_TIMEOUT_MS),
        ("grpc.http2.min_ping_interval_without_data_ms", _PING_MS // 2),
        ("grpc.http2.max_ping_strikes", 2),
    ]


def channel_options() -> list[Any]:
    """Return gRPC channel options for message sizes, keepalive and reconnects."""
    return [
        ("grpc.max_receive_message_length", MAX_REPLY_BYTES),
        ("grpc.max_send_message_length", MAX_REQUEST_BYTES),
        ("grpc.max_metadata_size", _METADATA_BYTES),
        ("grpc.keepalive_time_ms", _PING_MS),
        ("grpc.keepalive_timeout_ms", _PING_TIMEOUT_MS),
        ("grpc.initial_reconnect_backoff_ms", 100),
        # in gRPC's C core this is the timeout of one attempt, including the TLS handshake
        ("grpc.min_reconnect_backoff_ms", _CONNECT_MS),
        ("grpc.max_reconnect_backoff_ms", 2000),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.enable_retries", 0),
        ("grpc.enable_http_proxy", 0),
    ]


def limit_statements(envelopes: Sequence[bytes]) -> Sequence[bytes]:
    """Return as many of the statements as one pull or push may carry; the next has the rest."""
    size_bytes = 0
    for count, envelope in enumerate(envelopes):
        size_bytes += len(envelope)
        if count == MAX_PULLED_STATEMENTS or size_bytes > MAX_PULLED_BYTES:
            return envelopes[:count]
    return envelopes
