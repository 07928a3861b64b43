"""Measure how fast a joining peer downloads the weights from honest and faulty donors.

    tools/bench join                                 # all cases: 800 MB from 4 donors (needs root)
    tools/bench join --case link --case corrupt --set model.num_layers=1

Cases: `link` (the joining peer's downlink is the bottleneck), `uplinks` (the donors' uplinks are:
four donors against one), `corrupt`, `killed` and `frozen` (one donor fails half way: extra seconds
over `link`), and `asleep` (one donor is frozen from the start). With `--check`, the exit code is 11
if a threshold is missed.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import click

from lab.bench.report import report
from lab.bench.transfer.join_network import Child, Joined, JoinNetwork
from lab.bench.transfer.join_peers import PreparedRun
from lab.localnet.options import config_option
from lab.localnet.plan import Plan, make_run_config, write_run_file
from lab.wan.links import PathProfile
from psyche_p2p.cli.options import PATH, changes_option
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import load_run_config
from psyche_p2p.net.download.swarm_plan import PlanRules

DONORS = 4
THRESHOLDS = {
    "join.link_share": 0.8,
    "join.four_vs_one": 2.5,
    "join.extra_corrupt": PlanRules().stall_s,
    "join.extra_killed": PlanRules().stall_s,
    "join.extra_frozen": PlanRules().stall_s,
    "join.extra_asleep": PlanRules().stall_s,
}
_UPPER = tuple(figure for figure in THRESHOLDS if figure.startswith("join.extra_"))


@dataclass
class Cases:
    """The benchmark's cases, each run in a network of its own."""

    run: PreparedRun
    folder: Path
    link_mbit: float
    uplink_mbit: float
    delay_ms: float
    missed: list[str] = field(default_factory=list)
    link_seconds: float = float("nan")

    def link(self) -> None:
        with self._behind_link() as network:
            network.start_donors()
            joined = network.join()
        self.link_seconds = joined.seconds
        share = 8 * joined.size_bytes / joined.seconds / (self.link_mbit * 1e6)
        self._report("join.link_share", share, "", joined, mbit=self.link_mbit)
        counts = joined.given.values()
        spread = max(counts) / min(counts) if len(counts) == DONORS else float("inf")
        self._report("join.spread", spread, "most/least", joined)

    def uplinks(self) -> None:
        links = [self._profile(), *[self._profile(up_mbit=self.uplink_mbit)] * DONORS]
        with JoinNetwork(self.run, self.folder / "uplinks", links) as network:
            network.start_donors()
            four = network.join()
            network.forget()
            single = network.join(from_first=1)
        share = 8 * four.size_bytes / four.seconds / (DONORS * self.uplink_mbit * 1e6)
        self._report("join.uplinks_share", share, "", four, mbit=self.uplink_mbit)
        self._report("join.four_vs_one", single.seconds / four.seconds, "times", single)

    def corrupt(self) -> None:
        half_of_its_share = self.run.offer().size_bytes // (1 << 20) // DONORS // 2
        with self._behind_link() as network:
            network.start_donors(corrupts_after=half_of_its_share)
            self._report_extra("join.extra_corrupt", network.join())

    def killed(self) -> None:
        self._disturb("join.extra_killed", Child.kill)

    def frozen(self) -> None:
        self._disturb("join.extra_frozen", Child.freeze)

    def asleep(self) -> None:
        with self._behind_link() as network:
            network.start_donors()
            network.donors[0].child.freeze()
            self._report_extra("join.extra_asleep", network.join())

    def _disturb(self, figure: str, act: Callable[[Child], None]) -> None:
        with self._behind_link() as network:
            network.start_donors()
            joined = network.join(half_way=lambda: act(network.donors[0].child))
            self._report_extra(figure, joined)

    def _report_extra(self, figure: str, joined: Joined) -> None:
        self._report(figure, joined.seconds - self.link_seconds, "s", joined)

    def _behind_link(self) -> JoinNetwork:
        links = [self._profile(down_mbit=self.link_mbit), *[self._profile()] * DONORS]
        return JoinNetwork(self.run, self.folder / "network", links)

    def _profile(self, up_mbit: float | None = None, down_mbit: float | None = None) -> PathProfile:
        return PathProfile(delay_ms=self.delay_ms, up_mbit=up_mbit, down_mbit=down_mbit)

    def _report(
        self, figure: str, value: float, unit: str, joined: Joined, **details: float
    ) -> None:
        report(
            figure,
            round(value, 3),
            unit,
            seconds=round(joined.seconds, 2),
            arrived_s=round(joined.arrived_s, 2),
            cpu_s=round(joined.cpu_s, 2),
            given=joined.given,
            here_at_first=joined.here_at_first,
            load=round(os.getloadavg()[0], 1),
            **details,
        )
        threshold = THRESHOLDS.get(figure)
        if threshold is not None and not (
            value <= threshold if figure in _UPPER else value >= threshold
        ):
            self.missed.append(f"{figure} is {value:.3f}, the threshold is {threshold}")


_NEED_LINK = {"corrupt", "killed", "frozen", "asleep"}
CASES = {
    "link": Cases.link,
    "uplinks": Cases.uplinks,
    "corrupt": Cases.corrupt,
    "killed": Cases.killed,
    "frozen": Cases.frozen,
    "asleep": Cases.asleep,
}


@click.command(help=__doc__, epilog="Example: tools/bench join --case link --link-mbit 100")
@click.option("--case", "cases", multiple=True, type=click.Choice(list(CASES)), default=CASES)
@click.option(
    "--link-mbit", type=float, default=200.0, show_default=True, help="Joiner's downlink."
)
@click.option("--uplink-mbit", type=float, default=50.0, show_default=True, help="Donor's uplink.")
@click.option("--delay-ms", type=float, default=20.0, show_default=True, help="One way.")
@config_option("llama-100m")
@changes_option
@click.option(
    "--folder",
    type=PATH,
    default=Path("/dev/shm"),
    show_default=True,
    help="Directory of all stores (about 1 GB): RAM disk or disk.",
)
@click.option("--check", is_flag=True, help="Fail if a threshold is missed.")
def bench(
    cases: tuple[str, ...],
    link_mbit: float,
    uplink_mbit: float,
    delay_ms: float,
    path: Path,
    changes: tuple[str, ...],
    folder: Path,
    check: bool,
) -> ExitCode:
    with ExitStack() as stack:
        made = Path(tempfile.mkdtemp(prefix="psyche-join-", dir=folder))
        stack.callback(shutil.rmtree, made, ignore_errors=True)
        prepared = _prepare_run(made / "run", path, changes)
        all_cases = Cases(prepared, made, link_mbit, uplink_mbit, delay_ms)
        wanted = {*cases, "link"} if _NEED_LINK & set(cases) else {*cases}
        for name, measure in CASES.items():
            if name in wanted:
                measure(all_cases)
    for problem in all_cases.missed:
        print(f"MISSED {problem}", file=sys.stderr)
    return ExitCode.INVALID if check and all_cases.missed else ExitCode.OK


def _prepare_run(folder: Path, path: Path, changes: tuple[str, ...]) -> PreparedRun:
    """Create the run and its snapshot in a subprocess, so that this one never loads torch."""
    folder.mkdir()
    config = make_run_config(load_run_config(path), Plan((0,) * DONORS), None, changes)
    write_run_file(config, folder / "run.toml")
    module = [sys.executable, "-m", "lab.bench.transfer.join_run"]
    donors = [f"donor {number}" for number in range(DONORS)]
    subprocess.run([*module, str(folder / "run.toml"), *donors], check=True)
    run = PreparedRun(folder)
    snapshot = run.snapshot()
    report("join.snapshot", round(snapshot.seconds, 2), "s", size_bytes=snapshot.offer.size_bytes)
    return run
