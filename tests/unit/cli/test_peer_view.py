"""The terminal view of a peer: its content, hostile text, and that it is never silent."""

import asyncio
import io
import logging
import os
import queue
import re
import select
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from logging.handlers import QueueHandler
from pathlib import Path
from typing import Any

import pytest
from rich.cells import cell_len
from rich.console import Console

from psyche_p2p.cli import peer_view
from psyche_p2p.cli.peer_view import PeerView, render_status
from psyche_p2p.common.events import (
    Audited,
    DataAwaited,
    Evaluated,
    Event,
    MembersListed,
    Recorded,
    Restarted,
    Sampled,
    Slowdown,
    Stalled,
)
from psyche_p2p.common.ids import PeerId
from psyche_p2p.common.log import PROGRESS_LOGGER, ROOT_LOGGER, Activity, activity, get_logger
from psyche_p2p.node.permission.consent import confirm
from psyche_p2p.observe.run_history import PeerHistory
from tests.support.observe.run_events import (
    GENESIS,
    ME,
    grpo_events,
    resume,
    round_events,
    run_events,
    to_lines,
)

HANG_S = 60
HOSTILE = "[red]\x1b]0;x\x07\x1b[2J[/]\u202e"
SLOW = Slowdown(
    factor=1.22,
    cause="a round takes 0.60 s, and " + "the rest is overhead, " * 6,
    remedy="free some CPU cores on every machine, or create a run with a larger --batch-size",
)
STALL = Stalled("waiting for the full model", "start its peer again, " * 9, "full model away")
FAILED = [Audited(PeerId(f"peer{n}"), 3, "update", 2.0, 0.1, "fail", 1.0) for n in range(1, 12)]


@pytest.fixture
def events(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The event log of a peer, whose view ticks quickly and whose log is at the info level."""
    monkeypatch.setattr(peer_view, "_TICK_S", 0.01)
    logger = logging.getLogger(ROOT_LOGGER)
    monkeypatch.setattr(logger, "handlers", [])
    level = logger.level
    logger.setLevel(logging.INFO)
    path = tmp_path / "events.jsonl"
    path.write_bytes(to_lines(run_events(20)))
    yield path
    logger.setLevel(level)


def draw(
    width: int,
    *more: Event,
    run: Callable[[int], Iterator[Recorded]] = run_events,
    height: int = 21,
) -> str:
    history = PeerHistory()
    for recorded in (*run(20), *(Recorded(20_000, event) for event in more)):
        history.on_event(recorded)
    training = Activity("training", total=8, unit="samples", done=5)
    screen = io.StringIO()
    panel = render_status(history, training, "http://127.0.0.1:80/", width, height)
    Console(file=screen, width=width).print(panel)
    return screen.getvalue()


def test_panel_shows_progress_speed_losses_and_names() -> None:
    text = draw(80, Evaluated(0, 0, 4.105, samples=12), Evaluated(16, 0, 3.982, 24576, samples=12))
    for expected in (
        "5/8 samples",
        "30.7k of 154k tokens",
        "1.54k tokens/s in total",
        "time left      about 80 s",
        "3.982 at round 16, 4.105 before training, on 12 samples",
        "anna",
    ):
        assert expected in text
    assert "OwnPeer1" not in text


def test_panel_survives_a_trainer_that_claims_an_absurd_loss() -> None:
    lies = []
    for number in range(20, 60):
        _, claim, _, closed, _ = round_events(number, loss=1.7e308)
        lies += [claim, closed]
    assert "4.810 at round 19" in draw(80, *lies)


def test_panel_states_no_speed_before_the_first_round() -> None:
    assert "in total" not in draw(80, run=lambda _: run_events(0))


def test_panel_of_a_grpo_run_shows_a_rising_reward_and_prompts() -> None:
    text = draw(80, run=grpo_events)
    for expected in ("240 of 1.2k prompts", "12 prompts/s in total", "0.480 at round 19 ▁▁▂"):
        assert expected in text
    assert not any(word in text for word in ("loss", "tokens/s", "0.062"))


def test_line_break_in_a_rollout_is_spelled_out() -> None:
    rollout = Sampled(20, 30720, "Sort: b a\n", "a\tb\n\x1b", 1.0)
    assert r"Sort: b a\na\tb\n" + "\N{REPLACEMENT CHARACTER} " in draw(80, rollout)


def test_first_measurement_of_a_late_joiner_is_not_called_before_training() -> None:
    assert "3.982 at round 16  " in draw(80, Evaluated(16, 0, 3.982, 24576))


def test_earlier_run_of_the_home_is_not_shown_while_connecting() -> None:
    assert "a-run" in draw(80)
    assert "a-run" not in draw(80, Restarted("node", "started again in its home"))


@pytest.mark.parametrize("width", [40, 80])
def test_hostile_names_are_neither_markup_nor_escapes_and_fit(width: int) -> None:
    members = resume()[-1]
    assert isinstance(members, MembersListed)
    text = draw(width, replace(members, names=(HOSTILE, "漢" * 64, ""), devices=(HOSTILE,) * 3))
    assert "[red]" in text
    assert not {"\x1b", "\x07", "\u202e"} & set(text)
    assert set(map(cell_len, text.splitlines())) == {width}


def list_members(count: int) -> MembersListed:
    peers = (ME, *(PeerId(f"peer{number}") for number in range(1, count)))
    names = tuple(f"pc-{number:02}" for number in range(count))
    columns: list[Any] = [(value,) * count for value in (0, "RTX 4090", 900, 8, 7, 0)]
    return MembersListed(peers, names, *columns)


@pytest.mark.parametrize("height", [21, 27, 37, 70])
@pytest.mark.parametrize("members", [1, 4, 5, 16, 32])
@pytest.mark.parametrize("trouble", [(), (SLOW,), (SLOW, STALL, *FAILED)])
def test_panel_fits_and_lists_members_before_hashes_and_remedies(
    height: int, members: int, trouble: tuple[Event, ...]
) -> None:
    text = draw(80, GENESIS, list_members(members), *trouble, height=height)
    assert len(text.splitlines()) <= height
    assert set(map(cell_len, text.splitlines())) == {80}
    assert "http://127.0.0.1:80/" in text
    listed = text.count("RTX 4090")
    assert listed >= min(members, 4)
    if listed < members:
        assert f"and {members - listed} more: pc-{listed:02}" in text
        assert len(text.splitlines()) == height
        assert not any(word in text for word in ("schema hash", "Remedy", "run ban"))
        assert "more: psyche-peer run status" in text
    assert ("1.22 times as long" in text) == (SLOW in trouble)
    assert (STALL.cause in text) == (STALL in trouble)


def test_remedy_has_its_own_lines_and_is_shown_whole_or_not_at_all() -> None:
    roomy = draw(80, GENESIS, list_members(4), SLOW, height=40)
    assert re.search(r"1.22 times as long +│\n│ +a round takes 0.60 s", roomy)
    assert all(word in roomy for word in ("--batch-size", "schema hash"))
    assert "run status" not in roomy
    for height in range(16, 24):
        text = draw(80, GENESIS, list_members(4), SLOW, height=height)
        assert ("a round takes" in text) == ("--batch-size" in text)


def test_pipe_gets_a_status_line_while_the_peer_is_blocked(
    events: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert peer_view.QUIET_S <= 4
    monkeypatch.setattr(peer_view, "QUIET_S", 0.0)
    records: queue.Queue[logging.LogRecord] = queue.Queue()
    logging.getLogger(ROOT_LOGGER).addHandler(QueueHandler(records))
    with activity("downloading", 541, "MB") as download, activity("loading"):
        download.done = 12
        with PeerView(events):
            record = records.get(timeout=HANG_S)
    fields = vars(record)["fields"]
    assert (record.getMessage(), fields["MB"], fields["rounds"]) == ("downloading", "12/541", 20)


@pytest.mark.parametrize(
    "stall",
    [
        Stalled("waiting for the full model", "start it", "full model away"),
        Stalled("waiting for 7 more machines", ""),
    ],
)
def test_stalled_run_repeats_its_status_once_a_minute(events: Path, stall: Stalled) -> None:
    events.write_bytes(to_lines([*run_events(20), Recorded(20_000, stall)]))
    records: queue.Queue[logging.LogRecord] = queue.Queue()
    logging.getLogger(ROOT_LOGGER).addHandler(QueueHandler(records))
    view = PeerView(events)
    with closing(view._watcher):
        for _ in range(6):
            view._logged_s -= 20
            view._break_silence()
    assert [record.getMessage() for record in records.queue] == [stall.cause] * 2


def test_status_is_repeated_within_a_minute_only_if_it_has_changed(events: Path) -> None:
    records: queue.Queue[logging.LogRecord] = queue.Queue()
    logging.getLogger(ROOT_LOGGER).addHandler(QueueHandler(records))
    view = PeerView(events)
    with closing(view._watcher), activity("downloading", 9, "MB") as download:
        for done in (0, 0, 0, 5, 5):
            download.done = done
            view._break_silence()
    assert [vars(record)["fields"]["MB"] for record in records.queue] == ["0/9", "5/9"]


@pytest.mark.parametrize("is_over", [False, True])
def test_trainer_that_waits_for_its_data_is_not_shown_as_training(
    events: Path, is_over: bool
) -> None:
    causes = ["status 403", ""] if is_over else ["status 403"]
    waits = (Recorded(20_000, DataAwaited(cause)) for cause in causes)
    events.write_bytes(to_lines([*run_events(20), *waits]))
    records: queue.Queue[logging.LogRecord] = queue.Queue()
    logging.getLogger(ROOT_LOGGER).addHandler(QueueHandler(records))
    view = PeerView(events)
    view._logged_s -= 60
    with closing(view._watcher), activity("training"):
        view._break_silence()
    expected = "training" if is_over else "waiting for the training data: status 403"
    assert [record.getMessage() for record in records.queue] == [expected]


def test_panel_states_the_cause_of_a_stall_once() -> None:
    history = PeerHistory()
    for recorded in (*run_events(20), Recorded(20_000, DataAwaited("status 503"))):
        history.on_event(recorded)
    screen = io.StringIO()
    Console(file=screen, width=80).print(render_status(history, None, None, 80, 21))
    assert screen.getvalue().count("waiting for the training data: status 503") == 1


def test_terminal_gets_the_panel_which_gives_way_to_a_question(
    events: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keyboard, device = os.openpty()

    def read_until(end: str) -> str:
        shown = b""
        while end.encode() not in shown:
            assert select.select([keyboard], [], [], HANG_S)[0], shown
            shown += os.read(keyboard, 1 << 16)
        return shown.decode(errors="replace")

    def answer() -> None:
        assert read_until("Admit? [y/N] ").endswith("Admit? [y/N] ")
        with activity("waiting for an answer") as waiting:
            get_logger(ROOT_LOGGER).info(waiting.what)
        get_logger(ROOT_LOGGER).info("evaluated")
        first, logged, *_, last = read_until("Admit? [y/N] ").splitlines()
        assert (first, last) == ("", "Admit? [y/N] "), "a log line is set apart from the question"
        os.write(keyboard, b"y\n")
        assert "evaluated" in logged, "the report of the wait does not interrupt the question"

    async def ask(view: PeerView) -> bool:
        return (await asyncio.gather(confirm(view.prompt, "Admit?"), asyncio.to_thread(answer)))[0]

    events.write_bytes(to_lines([*run_events(20), Recorded(20_000, list_members(32))]))
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("LINES", "24")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(peer_view, "_TICK_S", 0.2)
    with (
        os.fdopen(device, "w") as terminal,
        os.fdopen(keyboard, "rb"),
        monkeypatch.context() as patch,
    ):
        patch.setattr(sys, "stdin", terminal)
        patch.setattr(sys, "stderr", terminal)
        with PeerView(events) as view:
            get_logger(PROGRESS_LOGGER).info("round closed")
            get_logger(ROOT_LOGGER).warning(HOSTILE)
            shown = read_until("Ctrl-C leaves")
            assert asyncio.run(ask(view))
            read_until("Ctrl-C leaves")
    assert "WARNING [red]" in shown
    assert "\x1b[2J" not in shown
    assert "round closed" not in shown
