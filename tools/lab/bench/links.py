"""`tools/bench links`: the start and the exchanges of eight real peers on home connections."""

import signal
import tempfile
from dataclasses import dataclass
from pathlib import Path

import click
import psutil

from lab.bench.report import check_bounds, check_option, report
from lab.nat.exchanges import PEERS, Troubles, open_home_run
from psyche_p2p.common.errors import ExitCode


@dataclass(frozen=True, slots=True)
class Case:
    """A set of connections, and the bound on an exchange over them."""

    troubles: Troubles
    most_exchange_s: float


CASES = {
    "calm": Case(Troubles(), most_exchange_s=85),
    "relayed": Case(Troubles(relayed=(6, 7)), most_exchange_s=130),
    "slow": Case(Troubles(slow=(5,)), most_exchange_s=100),
}
_MOST_START_S = 60
_SETTLING_ROUNDS = 2
"""The rounds in which a badly connected peer may still reduce, and whose time has no bound."""


@click.command(epilog="Example: tools/bench links --case relayed --size 0.25 --check")
@click.option(
    "--case",
    "names",
    multiple=True,
    type=click.Choice(list(CASES)),
    help="No trouble, two relayed peers, or one downlink of 12 Mbit/s. Repeatable.  [default: all]",
)
@click.option(
    "--size",
    type=click.FloatRange(0.05, 1),
    default=1.0,
    show_default=True,
    help="The fraction of the model's 124M parameters. Connections and bounds stay the same.",
)
@click.option(
    "--rounds",
    type=click.IntRange(min=1),
    default=_SETTLING_ROUNDS + 1,
    show_default=True,
    help="The rounds of each case. The bound on an exchange holds from the third on.",
)
@click.option("--seed", default=0, show_default=True, help="The seed of keys and packet loss.")
@click.option("--keep", type=click.Path(path_type=Path), help="A new directory for peers' logs.")
@check_option
def bench(
    names: tuple[str, ...], size: float, rounds: int, seed: int, keep: Path | None, check: bool
) -> ExitCode:
    """Time the joint start and the exchanges of eight real peers on home connections.

    Seven peers are behind NAT, and the founder is the only hub. Each has 20 Mbit/s up and 100
    Mbit/s down, and no option that describes its connection. Updates have the size of those of
    fineweb-124m, and compute is simulated.

    The connections have queues of 300 ms and lose 0.05% of the packets. Trainers publish noise, and
    there are no audits. The peers share this machine's cores, so each sum is computed only once.

    Each round is printed as it ends, with the fraction of this machine's CPU time that was in use.
    Near 1, the CPU was the limit, and not the connections. This needs root, and 5 GB of disk.
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the blobs are deleted
    is_met: dict[str, bool] = {}
    with tempfile.TemporaryDirectory(prefix="psyche-links-") as scratch:
        for name in names or CASES:
            folder = (keep or Path(scratch)).resolve() / name
            if folder.exists():
                raise click.BadParameter(f"{folder} exists; name a new one", param_hint="--keep")
            folder.mkdir(parents=True)
            is_met |= _play(name, size, rounds, folder, seed)
    return check_bounds(is_met, check)


def _play(name: str, size: float, rounds: int, folder: Path, seed: int) -> dict[str, bool]:
    """Report a case's figures, and return whether each is within its bound."""
    case = CASES[name]
    with open_home_run(case.troubles, size, folder, seed) as run:
        _measure_cpu()
        start_s = run.start()
        report("start", start_s, "s", case=name, cpu=_measure_cpu())
        is_met = {f"{name}: start": start_s <= _MOST_START_S}
        for index in range(rounds):
            exchange = run.wait_for_round(index)
            report(
                "exchange",
                exchange.seconds,
                "s",
                case=name,
                round=index,
                accepted=exchange.accepted,
                suspected=exchange.suspected,
                reducers=exchange.reducers,
                cpu=_measure_cpu(),
            )
            is_met[f"{name}: accepted updates of round {index}"] = exchange.accepted == PEERS
            is_met[f"{name}: suspected peers"] = not exchange.suspected
            if index >= _SETTLING_ROUNDS:
                is_fast = exchange.seconds <= case.most_exchange_s
                is_met[f"{name}: exchange of round {index}"] = is_fast
        is_met[f"{name}: equal parameters"] = run.count_forks() == 0
    return is_met


def _measure_cpu() -> float:
    """Return the fraction of all cores' time that was in use since the last call."""
    return round(float(psutil.cpu_percent()) / 100, 2)
