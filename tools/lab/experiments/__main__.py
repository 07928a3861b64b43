"""`tools/experiments`: compare mixes of tiers with full peers and with a lone peer."""

import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

import click

from lab.experiments.record import Cell, Record, find_record, make_record, save_record
from lab.experiments.report import curves_of, list_misses, table_lines
from lab.localnet.display import Lines
from lab.localnet.network import LocalNetwork, Supervisor
from lab.localnet.options import config_option, parse_tiers, stop_on_signals
from lab.localnet.peer import Peer
from lab.localnet.plan import Plan, make_run_config, require_tiers
from lab.plot import plot_lines
from lab.processes import children, take_peaks
from lab.text import prepare_speeches
from psyche_p2p.cli.exit_codes import run_command
from psyche_p2p.cli.options import PATH, changes_option
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.files import storage_error, write_atomically
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.config.load import parse_changes, with_changes

MIXES = ("0,0,0", "0,1,1", "0,0,1", "0,1,1,1", "0")
"""The default mixes: the baseline first, and the lone peer last."""
_CHANGES = (
    "rounds.global_batch_size=12",  # three peers and four can share it equally
    "data.sequence_length=128",  # half of the preset's, for a CPU's sake
    "members.min_members=1",
    # The run would adapt these to the machine's load, and so differently for each mix.
    "rounds.equal_batches=true",
    "optimizer.local_steps=1",
    "rounds.max_batch_growth=1",
    "optimizer.bits=4",
)
_WARMUP_SHARE = 8
"""The learning rate warms up for one in so many rounds."""
_QUICK_ROUNDS = 4
_STALL_S = 600.0


def _parse_mixes(
    ctx: click.Context, param: click.Parameter, texts: Sequence[str]
) -> list[tuple[int, ...]]:
    mixes = [parse_tiers(ctx, param, text) for text in texts]
    if not all(mixes):
        raise click.BadParameter("a mix needs at least one tier")
    return mixes


@click.command(epilog="Example: tools/experiments --seeds 3 --out results")
@click.option(
    "--mix",
    "mixes",
    multiple=True,
    metavar="TIERS",
    default=MIXES,
    callback=_parse_mixes,
    help=f"The peers' tiers in one run. Repeatable. Default: {' '.join(MIXES)}.",
)
@click.option(
    "--rounds", type=click.IntRange(1), default=32, show_default=True, help="Rounds to train."
)
@click.option(
    "--seeds", type=click.IntRange(1), default=1, show_default=True, help="Number of seeds."
)
@config_option("nanogpt-20m")
@click.option(
    "--data-dir",
    type=PATH,
    help="The run's token files. Default: the State of the Union addresses, with a BPE vocabulary "
    "of the model's size.",
)
@changes_option
@click.option(
    "--out",
    "folder",
    type=PATH,
    default=Path("experiments"),
    show_default=True,
    help="The directory for results and logs.",
)
@click.option("--quick", is_flag=True, help=f"{_QUICK_ROUNDS} rounds of the first two mixes.")
def experiments(
    mixes: list[tuple[int, ...]],
    rounds: int,
    seeds: int,
    path: Path,
    data_dir: Path | None,
    changes: tuple[str, ...],
    folder: Path,
    quick: bool,
) -> int:
    """Train every mix of tiers with real peers, and compare held-out losses and memory.

    The first mix is the baseline. In each round, a mix divides the same 12 samples of 128 tokens
    equally among its peers, which take one local step. A mix with a single peer is the exception:
    it gets as many samples as one of the baseline's peers.

    Every run leaves its record and its logs in --out. Completed runs are skipped and failed ones
    repeated, so the same command resumes. The table (table.md) and the plot (losses.svg) are
    rewritten after every run. Memory is the trainer process's RSS, and is measured only on Linux.

    \b
    Exit codes:
      0    in every run, the peers agree on the parameters, no loss spike
           exceeds 1 nat, and the loss is within 15% of the baseline
      2    wrong options
      3    the configuration is wrong
      5    storage error
      11   a run failed, or missed one of these bounds
      130  interrupted
    """
    stop_on_signals()
    if quick:
        mixes, rounds, seeds = mixes[:2], _QUICK_ROUNDS, 1
    base = with_changes(load_run_config(path), parse_changes((*_CHANGES, *changes)))
    for tiers in mixes:
        require_tiers(tiers, base)
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise storage_error("cannot use the directory", folder, error) from error
    name = " ".join((path.name, *changes))
    if data_dir is not None:
        name += f" on {data_dir}"
    elif base.data.files:
        data_dir = prepare_speeches(base.model.vocab_size, folder)
    cells = list_cells(mixes, seeds, rounds, base.rounds.global_batch_size, name)
    records: list[Record] = []
    for number, cell in enumerate(cells):
        record = find_record(cell, folder)
        if record is None or record.problems:
            click.echo(f"run {number + 1} of {len(cells)}: tiers {cell.mix}, seed {cell.seed}")
            plan = Plan(cell.tiers, seed=cell.seed, give_up_after_s=_STALL_S, data_dir=data_dir)
            record = _run(cell, plan, make_config(cell, plan, base, changes), folder / cell.name)
            save_record(record, folder)
        records.append(record)
        _write(records, folder)
    misses = [f"FAILED {miss}" for miss in list_misses(records)]
    click.echo("\n".join([*table_lines(records), *misses]))
    return ExitCode.INVALID if misses else ExitCode.OK


def list_cells(
    mixes: Sequence[Sequence[int]], seeds: int, rounds: int, batch_size: int, config: str
) -> list[Cell]:
    """List the runs. All have the same global batch, but a lone peer has one share of it."""
    share = max(1, batch_size // len(mixes[0]))
    return [
        Cell(",".join(map(str, mix)), seed, rounds, batch_size if len(mix) > 1 else share, config)
        for seed in range(seeds)
        for mix in mixes
    ]


def make_config(cell: Cell, plan: Plan, base: RunConfig, changes: Sequence[str]) -> RunConfig:
    """Return a cell's run. Every cell has the same learning rate in the same round."""
    round_tokens = cell.batch_size * base.data.sequence_length
    warmup = f"schedule.warmup_tokens={cell.rounds // _WARMUP_SHARE * round_tokens}"
    batch = f"rounds.global_batch_size={cell.batch_size}"
    return make_run_config(base, plan, cell.rounds, (warmup, *changes, batch))


class _MemoryMeter(Lines):
    """Progress lines that also take each trainer process's peak RSS, round by round."""

    def __init__(self, total_tokens: int) -> None:
        super().__init__(sys.stderr, total_tokens)
        self.peaks_mb: dict[str, list[int]] = {}
        """By tier."""
        self._trained: dict[int, int] = {}
        """By peer, the rounds that it had trained at the last reading."""

    def show(self, peers: Sequence[Peer], seconds: float) -> None:
        super().show(peers, seconds)
        for peer in peers:
            trained = len(peer.tally.losses)
            if peer.is_up and trained > self._trained.get(peer.number, 0):
                self._trained[peer.number] = trained
                peak_bytes = _take_trainer_peak(peer)
                # In its first round a trainer has not yet touched the optimizer's state.
                if peak_bytes is not None and trained > 1:
                    peaks_mb = self.peaks_mb.setdefault(str(peer.tally.tier), [])
                    peaks_mb.append(round(peak_bytes / 1e6))


def _take_trainer_peak(peer: Peer) -> int | None:
    """Return the peak RSS of a peer's trainer process since the last call; None without /proc."""
    try:
        return take_peaks(children(peer.pid)["trainer"])[0]
    except OSError, LookupError:  # it has exited
        return None


def _run(cell: Cell, plan: Plan, config: RunConfig, work: Path) -> Record:
    """Run one local network in `work`."""
    shutil.rmtree(work, ignore_errors=True)  # of a failed or interrupted attempt
    work.mkdir()
    network = LocalNetwork(plan, config, work, None)
    peers = network.assemble()
    meter = _MemoryMeter(config.run.total_tokens)
    outcome = Supervisor(network, meter).run(config.run.total_tokens)
    if outcome.interrupted:
        raise KeyboardInterrupt
    if outcome.ok:
        for peer in peers:  # blobs and weights take gigabytes; events and logs stay
            shutil.rmtree(peer.home / "runs")
    return make_record(cell, outcome, peers, meter.peaks_mb)


def _write(records: Sequence[Record], folder: Path) -> None:
    """Write the table and the plot of the runs so far."""
    write_atomically(folder / "table.md", "\n".join([*table_lines(records), ""]).encode())
    plot = plot_lines(curves_of(records), "round", "training loss, mean over peers")
    write_atomically(folder / "losses.svg", "\n".join([*plot, ""]).encode())


if __name__ == "__main__":
    run_command(experiments)
