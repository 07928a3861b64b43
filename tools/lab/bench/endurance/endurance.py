"""Run two real peers for 20,000 fast rounds, and look for resource leaks.

The peers train 12,000 parameters on one short sample each, with audits, and renew their membership
every 90 s. Their blob stores fill up early, and Chromium shows the first peer's dashboard
throughout. That peer is killed and restarted after a tenth of the rounds.

The last tenth of the run is compared with the tenth before its middle. Each process's memory and
open files, and a round's wall time and CPU time, must grow by less than 5%. Every part of a state
directory must stay within its disk budget. Ctrl-C evaluates the rounds so far. Other work on the
machine distorts the times.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

import click

from lab import browser
from lab.bench.endurance.samples import Sampler, read_samples
from lab.bench.endurance.verdict import STORE_BYTES, judge
from lab.bench.network import bench_folder, follow, training
from lab.bench.report import check_bounds, check_option
from lab.localnet.network import LocalNetwork
from lab.localnet.options import stop_on_signals
from lab.localnet.peer import Peer
from lab.localnet.plan import Plan, make_run_config
from psyche_p2p.cli.options import PATH, changes_option
from psyche_p2p.common.errors import ExitCode, LocalError, ResourceError
from psyche_p2p.config import load_run_config
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.footprint import estimate_footprint
from psyche_p2p.node.storage.home import Home

_ROUNDS = 20_000
_QUICK_ROUNDS = 2000
_LEAST_ROUNDS = 1000
"""With fewer rounds, a tenth of them has too few samples."""
_SAMPLE_ROUNDS = 25
_PROGRESS_ROUNDS = 1000
_SAMPLES_FILE = "samples.jsonl"
_CHANGES = (
    "run.total_tokens=1000000000000",  # the benchmark ends the run itself
    "model.hidden_size=16",
    "model.intermediate_size=64",
    "model.num_layers=1",
    "model.num_attention_heads=1",
    "model.num_key_value_heads=1",
    "model.max_tier=0",
    "data.sequence_length=16",
    "rounds.global_batch_size=2",
    'optimizer.name="adamw"',  # MuLoCo would lengthen rounds this short
    "schedule.learning_rate=0.001",
    # An epoch then has some hundred rounds, as an hour of real rounds has. Its end writes a
    # checkpoint and prunes the block log.
    "rounds.epoch_s=90",
    "rounds.cooldown_s=0.1",  # the defaults, which nano.toml raises
    "members.waiting_for_members_extra_s=0.1",
)


@click.command(help=__doc__, epilog="Example: tools/bench endurance --quick --check")
@click.option(
    "--rounds",
    type=click.IntRange(_LEAST_ROUNDS),
    default=_ROUNDS,
    show_default=True,
    help="The number of rounds.",
)
@click.option("--quick", is_flag=True, help=f"Run {_QUICK_ROUNDS:,} rounds.")
@changes_option
@click.option(
    "--keep",
    type=PATH,
    help="Keep state directories, logs and measurements in this directory. If it already has "
    "measurements, only evaluate those.",
)
@check_option
def bench(
    rounds: int, quick: bool, changes: Sequence[str], keep: Path | None, check: bool
) -> ExitCode:
    with bench_folder(keep) as folder:
        path = folder / _SAMPLES_FILE
        if not path.exists():
            stop_on_signals()
            with suppress(KeyboardInterrupt):
                _live(folder, _QUICK_ROUNDS if quick else rounds, changes)
        samples = read_samples(path) if path.exists() else []
    if not samples or samples[-1].round < _LEAST_ROUNDS:
        raise LocalError(f"fewer than {_LEAST_ROUNDS} rounds cannot be judged", "run it for longer")
    minutes = (samples[-1].time_s - samples[0].time_s) / 60
    click.echo(f"{samples[-1].round:,} rounds in {minutes:.0f} minutes")
    rows = judge(samples)
    for row in rows:
        click.echo(f"{row.name:34}{row.text}")
    return check_bounds({row.name: row.is_met for row in rows}, check)


def _live(folder: Path, rounds: int, changes: Sequence[str]) -> None:
    """Run the peers, and append each sample to the file as it is taken."""
    if browser.PROGRAM is None:
        raise ResourceError("there is no Chromium to show the dashboard", "install chromium")
    plan = Plan(tiers=(0, 0))
    config = make_run_config(load_run_config(Path("nano")), plan, None, (*_CHANGES, *changes))
    arguments = {}
    for index in range(2):
        footprint = estimate_footprint(config, PeerOptions(), is_founder=index == 0)
        limit_gb = (footprint.files_bytes + STORE_BYTES) / 1e9
        arguments[index] = ("--max-disk", str(limit_gb), "--dashboard-port", "0")
    network = LocalNetwork(plan, config, folder, None, arguments=arguments)
    with (
        training(network, rounds=1) as peers,
        browser.Browser(folder / "browser") as page,
        (folder / _SAMPLES_FILE).open("w", buffering=1) as file,
    ):
        founder = peers[0]
        port = int(Home(founder.home).page_port.read_text())
        page.ask("Page.navigate", url=f"http://127.0.0.1:{port}/")
        sampler = Sampler(peers, page)
        is_restarted = False
        for due in range(_SAMPLE_ROUNDS, rounds + _SAMPLE_ROUNDS, _SAMPLE_ROUNDS):
            if not _follow_until(peers, sampler, due):
                continue
            file.write(json.dumps(asdict(sampler.take())) + "\n")
            if due % _PROGRESS_ROUNDS == 0:
                click.echo(f"round {due:,} of {rounds:,}", err=True)
            if not is_restarted and due >= rounds // 10:
                is_restarted = True
                founder.kill()
                network.start(founder)


def _follow_until(peers: Sequence[Peer], sampler: Sampler, rounds: int) -> bool:
    """Wait until both peers have applied this many rounds; False if they were past it already."""
    is_ahead = sampler.applied < rounds
    follow(peers, lambda: sampler.applied >= rounds)
    return is_ahead
