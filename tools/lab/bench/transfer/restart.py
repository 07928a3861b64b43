"""`tools/bench restart`: how long real peers take to restart and to join after a long run."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO

import click
import psutil

from lab.bench.report import report
from lab.bench.transfer.long_log import LongRun
from lab.localnet.plan import write_run_file
from lab.sim.schedule import Schedule
from lab.sim.world import make_config
from psyche_p2p.common import events
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.config.load import check_run_config
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.node.storage.home import EVENTS, Home
from psyche_p2p.observe.event_log import MAX_FILE_BYTES

_LIMITS_S = {"restart": 10.0, "join": 60.0}
_GIVE_UP_S = 600.0


@click.command(epilog="Example: tools/bench restart --peers 32 --keep /tmp/logs --check")
@click.option("--blocks", default=100_000, show_default=True, help="The height of the log.")
@click.option("--peers", default=4, show_default=True, help="The members of the run.")
@click.option("--keep", type=click.Path(path_type=Path), help="Keep and reuse the log here.")
@click.option("--check", is_flag=True, help="Fail above 10 s for a restart or 60 s for a join.")
def bench(blocks: int, peers: int, keep: Path | None, check: bool) -> int:
    """Restart a witness with a long, pruned log and full event logs; then let another join.

    The run has epochs of an hour and rounds of 30 s. Each time runs from the start of the process
    until it has the state at the head of the log.
    """
    config, is_slow = _make_config(peers), False
    with TemporaryDirectory() as temporary, ExitStack() as stack:
        folder = Path(temporary)
        source = (keep or folder) / f"{run_id(config).hex()[:8]}-{blocks}.log"
        if not source.exists():
            LongRun(config, peers).write(folder / "new", blocks)
            source.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(folder / "new", source)
        with closing(BlockLog.open(source)) as log:
            height, anchors = log.height, len(log.anchor_heights)
        report("log", round(source.stat().st_size / 1e6, 1), "MB", height=height, anchors=anchors)
        shutil.copy(source, Home(folder / "restart").run_folder(run_id(config)).log)
        _fill_event_logs(folder / "restart" / EVENTS)
        write_run_file(config, folder / "run.toml")
        arguments = ["--run-file", str(folder / "run.toml")]
        for name, limit_s in _LIMITS_S.items():
            home, began_s = folder / name, time.monotonic()
            home.mkdir(exist_ok=True)
            news = stack.enter_context((home / EVENTS).open("a+b"))
            witness = stack.enter_context(_start_witness(home, arguments))
            address = _wait_for(height, witness, news, home)
            arguments = ["--run", run_id(config).hex(), "--bootstrap", address]
            seconds, cpu_s = time.monotonic() - began_s, sum(witness.cpu_times()[:2])
            report(name, round(seconds, 1), "s", cpu_s=round(cpu_s, 1), peers=peers)
            is_slow |= seconds > limit_s
    return int(check and is_slow)


def _make_config(peers: int) -> RunConfig:
    """Return a run with the default audits, and one block a round."""
    values = make_config(Schedule(0, peers, rounds=10**7, epoch_s=3600.0)).model_dump()
    values["rounds"]["max_round_train_s"] = 3500.0
    values["committee"] = {"group_size": 256}
    return check_run_config(values, "the benchmark")


def _fill_event_logs(path: Path) -> None:
    """Write both files of the event log at their largest."""
    line = events.encode_event(0, events.Applied(1, ("0" * 64,) * 2, 0.1))
    for target in (path, path.with_name(f"{path.name}.1")):
        target.write_bytes(line * ((MAX_FILE_BYTES - (1 << 20)) // len(line)))


@contextmanager
def _start_witness(home: Path, arguments: list[str]) -> Iterator[psutil.Popen]:
    command = [sys.executable, "-m", "psyche_p2p.cli", "witness", "--home", str(home), "--yes"]
    command += ["--listen", "127.0.0.1:0", "--dashboard-port", "off", *arguments]
    with home.with_suffix(".out").open("wb") as output:
        witness = psutil.Popen(command, stdout=output, stderr=subprocess.STDOUT)
    try:
        yield witness
    finally:
        with suppress(psutil.NoSuchProcess):
            witness.terminate()
        witness.wait()


def _wait_for(height: int, witness: psutil.Popen, news: BinaryIO, home: Path) -> str:
    """Wait until a peer's new events report this height, and return its address."""
    address, rest, until_s = "", b"", time.monotonic() + _GIVE_UP_S
    while witness.poll() is None and time.monotonic() < until_s:
        *lines, rest = (rest + news.read()).split(b"\n")
        for line in filter(None, lines):
            match events.decode_event(line).event:
                case events.Started(addresses=addresses):
                    address = addresses[0]
                case events.PhaseEntered(height=reached) if reached == height:
                    return address
        time.sleep(0.05)
    output = home.with_suffix(".out").read_text()
    raise click.ClickException(f"the peer did not reach height {height}:\n{output}")
