"""Real peers that nobody attends: a closed terminal, and a data server that fails for minutes."""

import os
import shlex
import signal
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np
import pytest
from lab.localnet.peer import Peer

from psyche_p2p.common.events import DataAwaited, Trained
from psyche_p2p.data.prepare.documents import find_sources
from psyche_p2p.data.prepare.encoders import ByteEncoder
from psyche_p2p.data.prepare.preparation import Preparation, prepare
from psyche_p2p.observe.event_log import read_events
from tests.networks.test_readme import watch
from tests.support.data.web_server import Request, WebServer
from tests.support.readme import INVITED, Machine, Window, wait_for_line
from tests.support.real_peers import (
    SLOW_MACHINE,
    SMALL_MODEL,
    TIMEOUT_S,
    expect_progress,
    wait_until,
)

pytestmark = pytest.mark.nightly
_OUTAGE_S = 300
_PEER = "--listen 127.0.0.1 --yes --threads 1"
_SMALL = " ".join(f"--set {change}" for change in SMALL_MODEL)
_ENDLESS = "--tokens 100000000"


def log_in(home: Path) -> Machine:
    machine = Machine((), home, Path(sys.executable).parent)
    machine.environment["PYTHONPATH"] = os.environ["PYTHONPATH"]
    machine.environment["PSYCHE_TRAINER_COMMAND"] = shlex.join(SLOW_MACHINE.command())
    return machine


def watch_started(number: int, machine: Machine) -> Peer:
    wait_until([], "the peer has a key", (machine.home / ".psyche-p2p/peer.key").exists)
    return watch(number, machine)


def test_closing_the_owners_terminal_exports_the_model_and_the_friend_finishes(
    tmp_path: Path,
) -> None:
    owner = log_in(tmp_path / "owner")
    friend = log_in(tmp_path / "friend")
    owner.do(f"psyche-peer run create nano --out run {_SMALL} --tokens {80 * 12 * 32} --machines 2")
    with ExitStack() as stack:
        enter = stack.enter_context
        window = enter(closing(Window(owner, f"psyche-peer start run {_PEER}")))
        first = enter(closing(watch_started(0, owner)))
        wait_until([first], "the owner listens", lambda: first.tally.addresses)
        (code,) = (w for w in owner.do("psyche-peer run invite").split() if w.startswith("psyche:"))
        joiner = enter(friend.doing(f"nohup psyche-peer join {code} {_PEER}"))
        expect_progress([first, enter(closing(watch_started(1, friend)))])

        window.hang_up()
        joiner.send_signal(signal.SIGHUP)
        while window.process.poll() is None and not (owner.home / "run/model").exists():
            window.process.send_signal(signal.SIGHUP)  # no further one may cut the export short
            time.sleep(0.05)
        assert window.process.wait(TIMEOUT_S) == 0
        assert (owner.home / "run/model/model.safetensors").exists()
        assert joiner.wait(TIMEOUT_S) == 0, friend.output.read_text()
    assert "this machine holds the result" in friend.output.read_text()


def write_corpus(folder: Path) -> None:
    """Write so many chunks that every early round needs a new one."""
    text = folder.with_suffix(".txt")
    text.write_bytes(np.random.default_rng(0).integers(32, 127, 32 << 20, np.uint8).tobytes())
    prepare(Preparation(find_sources([text]).sources, "text", ByteEncoder(), 1 << 17), folder)


def find_time_s(events: Path, kind: type, after_s: float) -> float:
    """Return the time of a peer's first event of this kind after another time."""
    times_s = (seen.time_ms / 1000 for seen in read_events(events) if isinstance(seen.event, kind))
    return next(time_s for time_s in times_s if time_s > after_s)


@pytest.mark.parametrize("status", [403, 429, 503])
def test_peers_outlast_five_minutes_without_their_data(
    tmp_path: Path, record_property: Callable[[str, object], None], status: int
) -> None:
    owner = log_in(tmp_path / "owner")
    friend = log_in(tmp_path / "friend")
    write_corpus(tmp_path / "corpus")
    with ExitStack() as stack:
        enter = stack.enter_context
        server = enter(closing(WebServer(tmp_path / "corpus")))
        allow = f"--allow-host {server.host}"
        data = f"--set data.provider=http --set 'data.mirrors=[\"{server.address}\"]'"
        # `muloco` would first count the tokens of so many samples that it downloads every chunk.
        data += " --set optimizer.name=adamw"
        owner.do(
            f"psyche-peer run create nano --out run {_SMALL} {data} {allow} {_ENDLESS} --machines 2"
        )
        founder = enter(owner.doing(f"psyche-peer start run {_PEER} {allow}"))
        join = wait_for_line(owner, founder, INVITED)
        joiner = enter(friend.doing(f"{join} {_PEER} {allow}"))
        peers = [enter(closing(watch_started(0, owner))), enter(closing(watch_started(1, friend)))]
        expect_progress(peers)

        began_s = time.time()
        ends_s = began_s + _OUTAGE_S

        def fail_for_a_while(request: Request) -> None:
            if time.time() < ends_s:
                request.answer(b"", status)
            else:
                request.answer_honestly()

        server.behaviour = fail_for_a_while
        for machine, process in ((owner, founder), (friend, joiner)):
            wait_for_line(machine, process, f"(waiting for the training data).*status {status}")
        assert f"status {status}" in owner.do("psyche-peer run status")
        wait_until(peers, "the outage is over", lambda: time.time() > ends_s)
        expect_progress(peers)
        assert [founder.poll(), joiner.poll()] == [None, None]
    # These depend on the machine's load. `tests/unit/data/test_hub.py` bounds the pauses.
    for peer in peers:
        events = peer.home / "events.jsonl"
        record_property("named_after_s", find_time_s(events, DataAwaited, began_s) - began_s)
        record_property("resumed_after_s", find_time_s(events, Trained, ends_s) - ends_s)
