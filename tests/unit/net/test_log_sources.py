"""No hung, slow or Byzantine source blocks or misleads a log download, in virtual time."""

import asyncio
import logging
from collections.abc import Container
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import pytest
from lab.virtual.loop import run_virtually

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import Height
from psyche_p2p.coordinator.log_format import begin_log
from psyche_p2p.net.bulk.protocol import Unreachable
from psyche_p2p.net.download import log_fetch
from psyche_p2p.net.download.log_fetch import END_GRACE_S, HEDGE_S, REQUEST_S, fetch_log
from psyche_p2p.wire import DecidedBlock
from tests.support.coordinator.recorded import Recorded
from tests.support.coordinator.world import make_config
from tests.support.net.log_sources import LogTrick, counts, forges_from, skips, stalls_at

RANGE, LENGTH = 3, 12


@pytest.fixture(autouse=True)
def short_ranges(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_fetch, "RANGE_BLOCKS", RANGE)


@cache
def record() -> Recorded:
    return Recorded(make_config(run={"total_rounds": LENGTH}))


@dataclass(eq=False)
class Source:
    """A contact; the class is the client of all. Among equally fast ones, the first serves."""

    trick: LogTrick = field(default_factory=lambda: counts([]))
    peer: str = "source"
    length: int = LENGTH
    first_s: float = 0.0
    """The delay of the first call, as `later_s` is of the others."""
    later_s: float = 0.0
    busy_calls: Container[int] = ()
    is_offline: bool = False
    calls: int = 0

    async def log(self, first: Height, count: int) -> list[DecidedBlock]:
        self.calls += 1
        await asyncio.sleep(self.first_s if self.calls == 1 else self.later_s)
        if self.is_offline:
            raise Unreachable("connection reset")
        if self.calls in self.busy_calls:
            raise Unavailable("busy")
        rest = record().decided[first - 1 : self.length]
        return [decided async for decided in self.trick(rest, count)]


def download(*sources: Any, length: int = LENGTH) -> float:
    """Assert that the true log arrives, and return the seconds that this takes."""
    client: Any = Source

    async def play() -> float:
        blocks = fetch_log(client, sources, begin_log(record().head))
        assert [decided async for decided, _ in blocks] == record().decided[:length]
        return round(asyncio.get_running_loop().time(), 1)

    return run_virtually(play())


def list_dropped(caplog: pytest.LogCaptureFixture) -> dict[str, str]:
    warnings = (vars(line)["fields"] for line in caplog.records if line.name == log_fetch.__name__)
    return {fields["peer"]: fields["cause"] for fields in warnings}


@pytest.mark.parametrize("length", [0, 1, RANGE, RANGE + 1, LENGTH])
def test_one_source_sends_each_block_once(length: int) -> None:
    sent, spare = list[int](), list[int]()
    sources = (Source(counts(heights), length=length) for heights in (sent, spare))
    assert download(*sources, length=length) == 0
    assert (sent, spare) == (list(range(1, length + 1)), sent[:1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trick", "reason"),
    [(forges_from(1), "did not sign"), (forges_from(6), "did not sign"), (skips(6), "7, not 6")],
)
def test_two_byzantine_sources_of_three_are_dropped_and_logged(
    trick: LogTrick, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    download(Source(trick, "a"), Source(trick, "b"), Source())
    dropped = list_dropped(caplog)
    assert list(dropped) == ["a", "b"]
    assert all(reason in cause for cause in dropped.values())


@pytest.mark.slow
@pytest.mark.parametrize("length", [0, RANGE + 1, LENGTH - 1])
def test_fast_source_cannot_end_the_log_early(length: int) -> None:
    download(Source(length=length), Source(first_s=END_GRACE_S - 1, later_s=END_GRACE_S - 1))


def test_source_that_has_responded_is_awaited_beyond_the_grace_period() -> None:
    download(Source(length=5), Source(later_s=REQUEST_S - 1))


def test_offline_source_causes_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.DEBUG, log_fetch.__name__):
        download(Source(peer="gone", is_offline=True), Source())
    assert list_dropped(caplog) == {"gone": "connection reset"}
    assert {record.levelno for record in caplog.records} == {logging.DEBUG}


def test_silent_source_is_awaited_until_an_end_is_reported() -> None:
    assert download(Source(first_s=REQUEST_S - 1)) == REQUEST_S - 1


@pytest.mark.slow
def test_silent_source_costs_only_the_grace_period(caplog: pytest.LogCaptureFixture) -> None:
    assert download(Source(peer="hung", first_s=1e6, later_s=1e6), Source()) == END_GRACE_S
    assert list_dropped(caplog) == {"hung": "it did not answer"}


@pytest.mark.slow
def test_source_that_stalls_midway_is_overtaken_once() -> None:
    assert download(Source(stalls_at(3)), Source()) == HEDGE_S


@pytest.mark.slow
def test_each_of_many_stalling_sources_costs_one_hedge() -> None:
    assert download(*(Source(stalls_at(3)) for _ in range(16)), Source()) == 16 * HEDGE_S


def test_trickling_source_is_dropped_at_its_deadline(caplog: pytest.LogCaptureFixture) -> None:
    assert download(Source(peer="slow", later_s=1e6), Source()) == HEDGE_S + REQUEST_S
    assert list_dropped(caplog) == {"slow": "no answer in time"}


def test_busy_source_is_dropped_only_after_three_failures_in_a_row() -> None:
    assert download(Source(busy_calls={1, 2, 4, 5})) == 1.5
    with pytest.raises(Unavailable, match="from height 2 on: peer source: busy"):
        download(Source(busy_calls={2, 3, 4}))
