"""Sans-IO framing of a byte stream: each message is prefixed with its length as a varint.

Varints are those of protobuf and multiformats: seven bits per byte, least significant first.
"""

from collections.abc import Awaitable, Callable, Iterator

from psyche_p2p.common.errors import WireCode, WireError

MAX_VARINT_BYTES = 9  # as multiformats allows: values below 2**63
_MORE = 0x80  # set in every byte of a varint but the last
_VALUE_BITS = 0x7F


def encode_varint(value: int) -> bytes:
    """Return the minimal encoding of a value from 0 to 2**63 - 1."""
    if not 0 <= value < 1 << 63:
        raise ValueError(f"a varint holds 0 to 2**63 - 1, not {value}")
    encoded = bytearray()
    while value >= _MORE:
        encoded.append((value & _VALUE_BITS) | _MORE)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def decode_varint(data: bytes | bytearray) -> tuple[int, int] | None:
    """Return (value, bytes used) of the varint at the start of `data`; None if incomplete.

    Raises ValueError if it is longer than nine bytes or not minimal.
    """
    value = 0
    for position, byte in enumerate(data[:MAX_VARINT_BYTES]):
        value |= (byte & _VALUE_BITS) << (7 * position)
        if byte < _MORE:
            if byte == 0 and position > 0:
                raise ValueError("a varint with superfluous bytes")
            return value, position + 1
    if len(data) >= MAX_VARINT_BYTES:
        raise ValueError(f"a varint of more than {MAX_VARINT_BYTES} bytes")
    return None


def encode_frame(payload: bytes) -> bytes:
    """Prefix a payload with its length."""
    return encode_varint(len(payload)) + payload


async def read_frame(read_exactly: Callable[[int], Awaitable[bytes]], max_bytes: int) -> bytes:
    """Read exactly one frame, leaving the rest of the stream untouched.

    `read_exactly(n)` returns the stream's next n bytes. A length above `max_bytes` raises WireError
    before anything is allocated.
    """
    prefix = b""
    while (length := _decode_length(prefix, max_bytes)) is None:
        prefix += await read_exactly(1)
    size, _ = length
    return await read_exactly(size)


class FrameDecoder:
    """Splits a stream's chunks into frames, buffering at most one frame of the allowed size.

    After an error the stream cannot be resynchronized, so every further call fails.
    """

    def __init__(self, max_frame_bytes: int) -> None:
        self._max_frame_bytes = max_frame_bytes
        self._buffer = bytearray()
        self._failed = False

    def feed(self, data: bytes) -> list[bytes]:
        """Append a chunk, and return the frames that it completes."""
        if self._failed:
            raise WireError(WireCode.MALFORMED, "the stream has already failed")
        self._buffer += data
        frames = []
        try:
            while (frame := self._next_frame()) is not None:
                frames.append(frame)
        except WireError:
            self._failed = True
            self._buffer.clear()
            raise
        return frames

    def split(self, data: bytes) -> Iterator[bytes]:
        """Yield the frames of a whole stream lazily, since it may hold millions of empty ones."""
        self._buffer += data
        while (frame := self._next_frame()) is not None:
            yield frame
        self.finish()

    def finish(self) -> None:
        """Signal the end of the stream. Raises WireError if it ends inside a frame."""
        if self._buffer:
            self._failed = True
            raise WireError(WireCode.MALFORMED, "the stream ends inside a frame")

    def _next_frame(self) -> bytes | None:
        length = _decode_length(self._buffer, self._max_frame_bytes)
        if length is None:
            return None
        size, used = length
        if len(self._buffer) < used + size:
            return None
        frame = bytes(self._buffer[used : used + size])
        del self._buffer[: used + size]
        return frame


def _decode_length(data: bytes | bytearray, max_bytes: int) -> tuple[int, int] | None:
    """Return (length, bytes used) of the frame at the start of `data`; None if incomplete."""
    try:
        length = decode_varint(data)
    except ValueError as error:
        raise WireError(WireCode.MALFORMED, f"a frame's length is {error}") from error
    if length is not None and length[0] > max_bytes:
        cause = f"a frame of {length[0]} bytes, at most {max_bytes} are allowed"
        raise WireError(WireCode.TOO_LARGE, cause)
    return length
