"""Decompression of untrusted zstd frames, whose output size the reader knows beforehand."""

import zstandard

from psyche_p2p.common.errors import WireCode, WireError


def decompress_exactly(frame: bytes | memoryview, size_bytes: int) -> bytes:
    """Decompress one zstd frame of exactly `size_bytes`, or raise WireError.

    A few bytes of zstd can expand to gigabytes. So the size that the frame states is checked before
    anything is allocated, and zstd itself refuses a frame that holds more or less than it states.
    """
    try:
        stated = zstandard.frame_content_size(frame)
        if stated != size_bytes:
            cause = f"a zstd frame of {stated} bytes, the integers take {size_bytes}"
            raise WireError(WireCode.MALFORMED, cause)
        return zstandard.ZstdDecompressor().decompress(frame, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise WireError(WireCode.MALFORMED, f"zstd: {error}") from error
