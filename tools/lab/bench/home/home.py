"""`tools/bench home`: the command."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from lab.bench.figures import Figure, print_figures, seed_option
from lab.bench.report import check_option
from psyche_p2p.common.errors import ExitCode


@click.command(epilog="Example: tools/bench home random --quick --check")
@click.argument("part", type=click.Choice(("random", "absences", "recovery", "flood")))
@click.option("--quick", is_flag=True, help="A smaller size, of five minutes at most.")
@click.option("--homes", type=click.IntRange(1), help="With random.  [default: 500; 50 if quick]")
@click.option(
    "--jobs", type=click.IntRange(1), help="With random: processes.  [default: one a core]"
)
@seed_option
@click.option("--json", "as_json", is_flag=True, help="Print each figure as a line of JSON.")
@check_option
def bench(
    part: str,
    quick: bool,
    homes: int | None,
    jobs: int | None,
    seed: int,
    as_json: bool,
    check: bool,
) -> ExitCode:
    """Measure how a run survives a home.

    \b
    random    homes of two to five virtual peers with random faults, from --seed on;
              seeds that end in 9 have rounds of minutes; --homes 1 prints the logs of one
    absences  seconds that a virtual owner loses when friends sleep, switch off or leave
    recovery  seconds that two real peers need after SIGSTOP, SIGKILL and a full disk
    flood     the pace of two real peers while a stranger floods the founder
    """

    def measure(folder: Path) -> Iterator[Figure]:
        if part in ("recovery", "flood"):
            from lab.bench.home.real import measure_floods, measure_recovery

            is_flood = part == "flood"
            return (
                measure_floods(folder, 30 if quick else 90)
                if is_flood
                else measure_recovery(folder)
            )
        from lab.bench.home.virtual import measure_absences, play_homes

        if part == "absences":
            return measure_absences(seed)
        return play_homes(seed, homes or (50 if quick else 500), jobs or os.cpu_count() or 1)

    with TemporaryDirectory() as temporary:
        return print_figures(part, measure(Path(temporary)), as_json, check)
