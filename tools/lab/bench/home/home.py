"""`tools/bench home`: the command."""

import os
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from lab.bench.figures import Figure, print_figures, seed_option
from lab.report import check_option
from psyche_p2p.common.errors import ExitCode


@click.command(epilog="Example: tools/bench home random --quick --check")
@click.argument("part", type=click.Choice(("random", "flood")))
@click.option("--quick", is_flag=True, help="Run a smaller size, which takes at most five minutes.")
@click.option(
    "--homes",
    type=click.IntRange(1),
    help="With random: the number of scenarios. A single scenario also prints its logs.  "
    "[default: 300, or 50 with --quick]",
)
@click.option(
    "--jobs",
    type=click.IntRange(1),
    help="With random: the number of processes.  [default: one per core]",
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
    """Measure how a run tolerates the faults of home machines and connections.

    \b
    random    Run random fault scenarios on two to seven virtual peers, starting
              at --seed. Seeds that end in 9 have rounds that last minutes,
              and those that end in 2, 5 or 8 have colluding attackers.
    flood     Measure two real peers' throughput while an uninvited peer floods
              one of them with messages.
    """

    def measure(folder: Path) -> Iterator[Figure]:
        if part == "flood":
            from lab.bench.home.real import measure_floods

            return measure_floods(folder, 30 if quick else 90)
        from lab.bench.home.virtual import play_homes

        return play_homes(seed, homes or (50 if quick else 300), jobs or os.cpu_count() or 1)

    with TemporaryDirectory() as temporary:
        return print_figures(part, measure(Path(temporary)), as_json, check)
