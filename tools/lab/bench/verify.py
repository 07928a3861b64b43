"""Measure what an archive costs its run, and its verification a CPU.

The first figure is the CPU time that `verify --replay 0` needs for 80 rounds of `fineweb-124m` with
eight trainers. It is extrapolated from three repetitions of one sharded round, whose updates are
noise. The others are the utilization of eight virtual peers that train it on home
connections, with simulated compute, without and with a witness that keeps an archive.
"""

import os
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from lab.bench.figures import Figure, print_figures, seed_option
from lab.bench.network import bench_folder
from lab.bench.report import check_option
from lab.bench.scaling.utilization import JOBS, make_planner, plan_settled
from lab.bench.scaling.whole_nodes import measure_whole_nodes
from lab.processes import take_peaks
from lab.trainer.stand_in import StandIn
from lab.virtual.scenes import start_run
from lab.virtual.world import open_world
from psyche_p2p.blobs import MAX_BLOB_BYTES, Origin
from psyche_p2p.blobs.shards import seal_sum
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import canonical_bytes, load_run_config
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.node.storage.archive import RunArchive
from psyche_p2p.optim.aggregation import WeightedMean
from psyche_p2p.runs.verification.history import ArchiveStore, LoggedRound, read_lineage
from psyche_p2p.runs.verification.rounds import check_round
from psyche_p2p.training.devices.select import set_threads
from psyche_p2p.training.ipc.messages import ComputeUpdate, Setup, UpdateStored
from psyche_p2p.training.ipc.rounds import list_shards, open_contributions
from psyche_p2p.training.state import ReplicaState, open_replica_state
from psyche_p2p.training.step import apply_round

_PEERS = 8
_ROUNDS = 80
_BITS = 2
_MAX_CPU_MINUTES = 15
_MAX_LOST_PERCENT = 5


def _play_tiny_round(seed: int) -> LoggedRound:
    """Return the first round of a tiny run, for its slots and groups."""
    with open_world(seed) as world:
        world.archive = world.folder / "archive"
        start_run(world, [0] * _PEERS)
        world.until_round(1)
        (run,) = read_lineage(world.archive, None)
        return next(run.list_rounds())


def _enlarge(tiny: LoggedRound, setup: Setup, state: ReplicaState) -> LoggedRound:
    """Return a round with updates and sums of the state's model, which go into its store."""
    epoch = tiny.before.epoch
    opened = replace(tiny.opened, bits=_BITS)
    accepted = []
    for blob, slot in tiny.list_updates():
        trainer = StandIn(replace(setup, peer=slot.trainer), sample_s=0, step_s=0)
        stored = trainer.respond(ComputeUpdate.for_slot(epoch, opened, slot))
        assert isinstance(stored, UpdateStored), "the response to that command"
        made = stored.commitment
        accepted.append(replace(blob, blob_hash=made.blob_hash, payload_hash=made.payload_hash))
    closed = replace(tiny.closed, bits=_BITS, accepted=tuple(accepted))
    origin = Origin(state.run_id, epoch, closed.round, UNIVERSAL, state.schema_hash)
    model = state.config.model
    sums = []
    for named, shard in zip(closed.sums, list_shards(model, closed.shard_count), strict=True):
        mean = WeightedMean(model, open_contributions(state.config, state.store, closed))
        stripes = [mean.reduce(stripe, _BITS).encode() for stripe in shard.stripes]
        sums.append(replace(named, blob_hash=state.store.add(seal_sum(origin, shard, stripes))))
    before = replace(tiny.before, open_rounds=(opened,))
    return LoggedRound(before, replace(closed, sums=tuple(sums)))


def _measure_rounds(seed: int) -> Iterator[Figure]:
    set_threads(1)
    config = canonical_bytes(load_run_config(Path("fineweb-124m"))).decode()
    with bench_folder(None) as folder:
        store = str(folder / "store")
        setup = Setup(config=config, store=store, store_bytes=MAX_BLOB_BYTES, peer="", tier=0)
        state = open_replica_state(setup)
        logged = _enlarge(_play_tiny_round(seed), setup, state)
        archive = RunArchive(folder, "run")
        archive.log.parent.mkdir()
        state.store.folders.blobs.rename(archive.log.with_name("updates"))
        state = replace(state, store=ArchiveStore(archive))
        began_s = time.process_time()
        peaks_mb = []
        take_peaks(os.getpid())  # forgets the peak of making the updates
        for _ in range(3):
            check_round(state, logged)
            apply_round(state, logged.closed)
            state.replica.compute_roots()
            peaks_mb.append(take_peaks(os.getpid())[0] / 1e6)
        round_s = (time.process_time() - began_s) / len(peaks_mb)
    yield Figure(f"{_ROUNDS} rounds", _ROUNDS * round_s / 60, "CPU minutes", most=_MAX_CPU_MINUTES)
    yield Figure("peak memory", max(peaks_mb), "MB")
    yield Figure("its growth in the last round", peaks_mb[-1] - peaks_mb[-2], "MB", most=10)


def _measure_witness(seed: int) -> Iterator[Figure]:
    planner = make_planner(JOBS["124M"], _PEERS)
    measure = partial(measure_whole_nodes, plan_settled(planner), planner.measured, _PEERS, seed)
    without = 100 * measure()["utilization"]
    result = measure(has_archive=True)
    archived = 100 * result["utilization"]
    yield Figure("utilization", without, "%")
    yield Figure("with an archiving witness", archived, "%", least=without - _MAX_LOST_PERCENT)
    # An archive that fell behind would cost the trainers nothing. The last round has just closed.
    yield Figure("rounds that its archive lacks", result["unarchived"], most=1)


@click.command(help=__doc__, epilog="Example: tools/bench verify --check")
@click.option("--only", type=click.Choice(["rounds", "witness"]), help="Measure only this part.")
@seed_option
@check_option
def bench(only: str | None, seed: int, check: bool) -> ExitCode:
    figures: list[Figure] = []
    if only != "witness":
        figures += _measure_rounds(seed)
    if only != "rounds":
        figures += _measure_witness(seed)
    return print_figures("verify", figures, as_json=False, check=check)
