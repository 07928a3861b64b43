"""Codec for the control socket of the libp2p daemon: requests out, responses in."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from psyche_p2p.common.errors import WireCode, WireError
from psyche_p2p.common.ids import PeerId, peer_id_from_bytes, peer_id_to_bytes
from psyche_p2p.wire.generated import control_pb2 as pb

_Type = pb.ControlRequest.Type


@dataclass(frozen=True, slots=True)
class StreamInfo:
    """The authenticated peer at the other end of a stream, and its binary multiaddr."""

    peer: PeerId
    address: bytes
    protocol: str


@dataclass(frozen=True, slots=True)
class DaemonResponse:
    """The daemon's response; fields that the request did not ask for are empty."""

    error: str | None
    peer: PeerId | None
    """The daemon's own id."""
    addresses: tuple[bytes, ...]
    connections: tuple[tuple[PeerId, bytes], ...]
    """The peer and the remote address of each connection."""
    stream: StreamInfo | None


def identify_request() -> bytes:
    """Encode a request for the daemon's peer id and addresses."""
    return _encode(pb.ControlRequest(type=_Type.IDENTIFY))


def connect_request(peer: PeerId, addresses: Iterable[bytes], timeout_s: int) -> bytes:
    """Encode a request to connect to a peer at these binary multiaddrs (without /p2p)."""
    connect = pb.ConnectRequest(
        peer=peer_id_to_bytes(peer), addresses=addresses, timeout_s=timeout_s
    )
    return _encode(pb.ControlRequest(type=_Type.CONNECT, connect=connect))


def stream_open_request(peer: PeerId, protocol: str, timeout_s: int) -> bytes:
    """Encode a request that turns its connection into a stream to a peer."""
    request = pb.StreamOpenRequest(
        peer=peer_id_to_bytes(peer), protocols=[protocol], timeout_s=timeout_s
    )
    return _encode(pb.ControlRequest(type=_Type.STREAM_OPEN, stream_open=request))


def stream_handler_request(address: bytes, protocols: Iterable[str]) -> bytes:
    """Encode a request to forward incoming streams to a socket, each after a StreamInfo."""
    request = pb.StreamHandlerRequest(address=address, protocols=protocols, is_balanced=False)
    return _encode(pb.ControlRequest(type=_Type.STREAM_HANDLER, stream_handler=request))


def disconnect_request(peer: PeerId) -> bytes:
    """Encode a request to close every connection with a peer."""
    disconnect = pb.DisconnectRequest(peer=peer_id_to_bytes(peer))
    return _encode(pb.ControlRequest(type=_Type.DISCONNECT, disconnect=disconnect))


def list_peers_request() -> bytes:
    """Encode a request for the connected peers."""
    return _encode(pb.ControlRequest(type=_Type.LIST_PEERS))


def decode_response(data: bytes) -> DaemonResponse:
    """Decode the daemon's response. Raises WireError if it is malformed."""
    try:
        proto = pb.ControlResponse.FromString(data)
    except DecodeError as error:
        raise WireError(WireCode.MALFORMED, "not a response of the libp2p daemon") from error
    is_error = proto.type == pb.ControlResponse.Type.ERROR
    return DaemonResponse(
        error=(proto.error.message or "no reason given") if is_error else None,
        peer=_peer_or_none(proto.identify.peer),
        addresses=tuple(proto.identify.addresses),
        connections=tuple(
            (peer, b"".join(entry.addresses))
            for entry in proto.peers
            if (peer := _peer_or_none(entry.peer))
        ),
        stream=_stream_or_none(proto.stream),
    )


def decode_stream_info(data: bytes) -> StreamInfo:
    """Decode an incoming stream's header. Raises WireError unless its peer is Ed25519."""
    with suppress(DecodeError):
        if info := _stream_or_none(pb.StreamInfo.FromString(data)):
            return info
    raise WireError(WireCode.MALFORMED, "not a stream of an Ed25519 peer")


def _encode(request: pb.ControlRequest) -> bytes:
    return request.SerializeToString(deterministic=True)


def _stream_or_none(proto: pb.StreamInfo) -> StreamInfo | None:
    peer = _peer_or_none(proto.peer)
    return None if peer is None else StreamInfo(peer, proto.address, proto.protocol)


def _peer_or_none(raw: bytes) -> PeerId | None:
    try:
        return peer_id_from_bytes(raw)
    except ValueError:
        return None
