"""The limits on what another machine prints."""

from __future__ import annotations

import asyncio
from pathlib import Path

from psyche_p2p.launch.remote.output import (
    MAX_LINE_CHARACTERS,
    MAX_LOG_BYTES,
    LineLimit,
    WorkerLog,
    read_lines,
)


async def test_lines_are_short_and_plain() -> None:
    stream = asyncio.StreamReader()
    stream.feed_data(b"\x1b[31mred\x1b[0m\x07\r50%\n\n" + b"x" * 500_000 + b"\nlast\xc2\x9b")
    stream.feed_eof()
    read = [line async for lines in read_lines(stream) for line in lines]
    assert read == ["red", "50%", "x" * MAX_LINE_CHARACTERS, "last"]


def test_log_keeps_the_newest_lines(tmp_path: Path) -> None:
    log = WorkerLog(tmp_path / "on" / "pc2.log")
    log.clear()
    for index in range(30):
        log.write(["x" * (MAX_LOG_BYTES // 10), str(index)])
    assert log.path.read_text().endswith("29\n")
    assert sum(path.stat().st_size for path in log.path.parent.iterdir()) <= 2 * MAX_LOG_BYTES


def test_flood_of_lines_is_cut_off_until_it_pauses() -> None:
    limit = LineLimit()
    assert 200 < sum(limit.allows(1e6) for _ in range(10_000)) < 1000
    assert limit.allows(1e6 + 60)
