"""Simulate the two FineWeb presets on 3 to 32 GPUs with home connections, and default settings.

Utilization is the fraction of a GPU's time that goes into the forward and backward passes of
accepted updates, in steady state. The planner and the protocol are the real code. Compute is a
delay with the estimated times of a compiled RTX 4090, the connections of 20 Mbit/s up and 100 down
are ideal, and no machine fails.

The run time and the estimated speedup at equal loss are those of the whole run: ten simulated
rounds, the rest at the pace of the next four, and the last audits as `run create` estimates them.
The steady speedup is peers * utilization * sample efficiency.
"""

import math
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import click

from lab.bench.figures import Figure, RegressionBaseline, print_figures, seed_option
from lab.no_samples import NoSamples
from lab.report import check_option
from lab.sim.network import LinkModel
from lab.sim.peer import SimPeer
from lab.sim.schedule import Schedule
from lab.sim.world import World, make_config
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import State, rules_of
from psyche_p2p.coordinator.state.faults import max_faulty
from psyche_p2p.coordinator.state.groups import choose_group_size
from psyche_p2p.coordinator.state.rules import MAX_AUDITED_STEPS
from psyche_p2p.member.effects import Train
from psyche_p2p.member.round_size import compute_turn_ms
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.runs.creation.efficiency import estimate_efficiency
from psyche_p2p.runs.creation.measure import Measurement
from psyche_p2p.runs.creation.plan import Planner
from psyche_p2p.runs.creation.request import Choices

UPLINK_MBIT = 20
DOWNLINK_MBIT = 100
PEERS = (3, 8, 16, 32)
_LATENCY_MS = 30
_SETTLING_ROUNDS = 10
_STEADY_ROUNDS = 4
_SETTLED_SHARE = 0.8
"""A run has found its round size once its rounds have this share of their final samples."""
_REQUIRED_SHARE = 0.9
"""A cell must reach this share of its speedup in `CELLS`."""
_MAX_SETTLING_PERCENT = RegressionBaseline(8.31).most
_MAX_ERROR_PERCENT = RegressionBaseline(18.9).most
_REPLAY_FACTOR = 1.6
# The host's nanoseconds per parameter, measured on one core. More threads get no credit here.
_CLIP_NS = 1.6
_STORE_NS = 2.0
_VALIDATE_NS = 3.5
_DECODE_NS = 4.3
_OUTER_STEP_NS = 9.8
_REDUCE_NS = 22.0
_SAVE_NS = 14.0
PREDICT_NS = 4.5 + 16 / 12
"""The GPU's idle time for each parameter in a round with early steps.

One core predicts the weights, as measured. Loading them, and moving the early steps to the host and
back, takes 16 bytes at an estimated 12 GB/s.
"""


@dataclass(frozen=True, slots=True)
class Job:
    """A preset, and its estimated times on an RTX 4090 with compiled layers."""

    preset: str
    tokens_per_s: int
    step_s: float
    copying_s: float
    """Loading a round's weights, and quantizing its update."""

    def slow_down(self, factor: float) -> Job:
        """Return the job on a GPU that takes so many times as long."""
        tokens_per_s = round(self.tokens_per_s / factor)
        return replace(self, tokens_per_s=tokens_per_s, step_s=factor * self.step_s)


JOBS = {
    "124M": Job("fineweb-124m", 85_000, 0.029, 0.082),
    "605M": Job("fineweb-600m", 17_400, 0.19, 0.41),
}


@dataclass(frozen=True, slots=True)
class Cell:
    """One simulated run."""

    model: str
    peers: int

    def __str__(self) -> str:
        return f"{self.model}, {self.peers} peers"


CELLS = {
    Cell("124M", 3): 2.2,
    Cell("124M", 8): 3.9,
    Cell("124M", 16): 4.6,
    Cell("124M", 32): 3.5,
    Cell("605M", 3): 2.4,
    Cell("605M", 8): 5.4,
    Cell("605M", 16): 7.8,
    Cell("605M", 32): 8.8,
}
"""The benchmark's cells, each with the steady speedup at which it aims."""
_LEAST_PERCENT = {Cell("605M", peers): 86 for peers in (8, 16, 32)}
"""The utilization that the recommended run must reach."""


def make_planner(job: Job, peers: int, link_mbit: float = UPLINK_MBIT) -> Planner:
    """Return the planner of `run create PRESET --predict-for PEERS` on a simulated GPU."""
    config = load_run_config(Path(job.preset))
    billions = count_parameters(config.model) / 1e9
    sample_s = config.data.sequence_length / job.tokens_per_s
    measured = Measurement(
        "a simulated RTX 4090",
        is_on_cpu=False,
        load_s=billions * _SAVE_NS,
        sample_s=sample_s,
        step_s=job.step_s,
        encode_s=job.copying_s + billions * _CLIP_NS,
        store_s=billions * _STORE_NS,
        apply_s=billions * (_OUTER_STEP_NS + _DECODE_NS),
        receive_s=billions * (_VALIDATE_NS + _DECODE_NS),
        evaluate_s=sample_s / 3,
        save_s=billions * _SAVE_NS,
        replay_factor=_REPLAY_FACTOR,
    )
    choices = Choices(speeds=(1.0,) * peers, link_mbit=link_mbit)
    return Planner(config, NoSamples(), measured, choices)


class _Peer(SimPeer):
    """A peer that takes time to predict, to store its update, to audit, and to validate."""

    def training_ms(self, train: Train) -> int:
        predict_ns = 0.0 if train.opened.lookahead is None else PREDICT_NS
        host_ns = (predict_ns + _CLIP_NS + _STORE_NS) * self.world.schedule.parameters
        return super().training_ms(train) + round(host_ns / 1e6)

    def resting_ms(self, trained_ms: int) -> int:
        return round(compute_turn_ms(self.state.rules, trained_ms))

    def download(
        self, blob: Hashable, size: int, origins: Iterable[int], on_done: Callable[[bool], None]
    ) -> None:
        schedule = self.world.schedule
        updates = size / schedule.count_update_bytes(self.state.sizing.bits)
        delay_ms = round(_VALIDATE_NS * updates * schedule.parameters / 1e6)
        super().download(blob, size, origins, lambda is_in: self.later(delay_ms, on_done, is_in))


class _World(World):
    """A world that stops after the steady rounds, long before its budget is spent."""

    peer_type = _Peer

    def _is_done(self) -> bool:
        is_measured = self.peers[0].state.closed_count >= _SETTLING_ROUNDS + _STEADY_ROUNDS
        return is_measured or super()._is_done()


def _simulate(cell: Cell, config: RunConfig, seed: int) -> list[State]:
    """Return the states of a planned run's first rounds."""
    job = JOBS[cell.model]
    peers = cell.peers
    parameters = count_parameters(config.model)
    rules = rules_of(config)
    is_sharded = choose_group_size(rules, peers, max_faulty(peers)) is not None
    decoded = 1 if is_sharded else peers
    apply_ns = (_OUTER_STEP_NS + decoded * _DECODE_NS) * parameters
    schedule = Schedule(
        seed=seed,
        peers=peers,
        rounds=1,
        links=LinkModel(_LATENCY_MS, jitter_ms=1, bandwidth_bytes_per_ms=125 * DOWNLINK_MBIT),
        uplinks=(125 * UPLINK_MBIT,) * peers,
        tiers=(0,) * peers,
        speeds=(job.tokens_per_s,) * peers,
        steps_ms=(round(1000 * job.step_s),) * peers,
        optimizer=config.optimizer.name,
        parameters=parameters,
        apply_ms=round(1000 * job.copying_s + apply_ns / 1e6),
        reduce_ms=round(_REDUCE_NS * parameters / 1e6),
        group_size=rules.group_size,
        audit_fraction=config.committee.audit_fraction,
        # With speeds, this only spaces the polls of idle peers.
        batch_ms=round(1000 * config.rounds.max_round_train_s),
    )
    planned = {
        "run.total_tokens": config.run.total_tokens,
        "rounds": config.rounds.model_dump(),
        "optimizer": config.optimizer.model_dump(),
        "data.sequence_length": config.data.sequence_length,
        "model.max_seq_len": config.model.max_seq_len,
    }
    world = _World(schedule, config=with_changes(make_config(schedule), planned))
    result = world.run(limit_ms=2 * (_SETTLING_ROUNDS + _STEADY_ROUNDS) * schedule.batch_ms)
    assert not result.violations, result.violations
    return world.peers[0].disk.states


def measure_utilization(first: State, last: State, tokens_per_s: float) -> float:
    """Return the accepted tokens between two states, as a share of what all GPUs could compute."""
    tokens = (last.trained_samples - first.trained_samples) * last.rules.sequence_length
    return 1000 * tokens / (last.head_since_ms - first.head_since_ms) / tokens_per_s


def _measure_settling_s(states: Sequence[State]) -> float:
    final = states[-1].sizing
    settled = next(
        state
        for state in states
        if state.sizing.bits == final.bits and state.sizing.growth >= _SETTLED_SHARE * final.growth
    )
    return (settled.time_ms - states[0].time_ms) / 1000


def _estimate_early_steps(state: State) -> int:
    """Return the steps that fill the rest of an exchange after an audit's turn."""
    closed = state.closed_rounds[-1]
    if closed.lookahead is None:
        return 0
    early_ms = state.sizing.exchange_ms - compute_turn_ms(state.rules, state.planned_ms)
    steps = math.ceil(closed.local_steps * early_ms / state.planned_ms)
    return max(0, min(steps, closed.local_steps - 1))


def list_figures(cell: Cell, seed: int = 0) -> list[Figure]:
    """Plan and simulate one cell."""
    job = JOBS[cell.model]
    peers = cell.peers
    planner = make_planner(job, peers)
    config = planner.plan_preset()
    states = _simulate(cell, config, seed)
    first = next(state for state in states if state.closed_count >= _SETTLING_ROUNDS)
    last = states[-1]
    utilization = measure_utilization(first, last, peers * job.tokens_per_s)
    rounds = config.run.total_tokens / config.round_tokens / last.sizing.growth
    tokens_per_s = utilization * peers * job.tokens_per_s
    steady_s = config.run.total_tokens / tokens_per_s
    prediction = planner.predict(config)
    began_ms = next(state.head_since_ms for state in states if state.open_rounds)
    start_s = (first.head_since_ms - began_ms) / 1000
    rest_s = (config.run.total_tokens - first.trained_tokens) / tokens_per_s
    run_s = start_s + rest_s + prediction.last_audits_s
    predicted = 100 * prediction.utilization
    percent = 100 * utilization
    error = _MAX_ERROR_PERCENT / 100 * percent
    settling = 100 * _measure_settling_s(states) / steady_s
    closed = last.closed_rounds[-1]
    steps = rounds * closed.local_steps
    early_steps = _estimate_early_steps(last)
    speeds = (1.0,) * peers
    efficiency = estimate_efficiency(config.model, speeds, rounds, closed.local_steps, early_steps)
    assert efficiency is not None, "both models are large enough"
    speedup = peers * utilization * efficiency
    figures = (
        Figure("utilization", percent, "%", least=_LEAST_PERCENT.get(cell, -math.inf)),
        Figure("predicted", predicted, "%", least=percent - error, most=percent + error),
        Figure("tokens per step", config.run.total_tokens / steps / 1e6, "million"),
        Figure("rounds", round(rounds)),
        Figure("bits", last.closed_rounds[-1].bits),
        Figure("round time", steady_s / rounds, "s"),
        Figure("local steps", last.closed_rounds[-1].local_steps, most=MAX_AUDITED_STEPS),
        Figure("early steps", early_steps),
        Figure("time to settle", settling, "%", most=_MAX_SETTLING_PERCENT),
        Figure("last audits", prediction.last_audits_s / 60, "min"),
        Figure("run time", run_s / 3600, "h"),
        Figure("steady speedup", speedup, least=_REQUIRED_SHARE * CELLS[cell]),
        Figure("estimated speedup", speedup * steady_s / run_s),
    )
    return [replace(each, name=f"{cell}: {each.name}") for each in figures]


@click.command(help=__doc__, epilog="Example: tools/bench utilization --check")
@click.option(
    "--model",
    "models",
    type=click.Choice(tuple(JOBS)),
    multiple=True,
    default=tuple(JOBS),
    help="Simulate only this model. Repeatable.",
)
@click.option(
    "--peers",
    "counts",
    type=click.Choice(PEERS),
    multiple=True,
    default=PEERS,
    help="Simulate only this number of peers. Repeatable.",
)
@seed_option
@click.option("--json", "as_json", is_flag=True, help="Print each figure as a line of JSON.")
@check_option
def bench(
    models: tuple[str, ...], counts: tuple[int, ...], seed: int, as_json: bool, check: bool
) -> ExitCode:
    cells = [each for each in CELLS if each.model in models and each.peers in counts]
    figures = (figure for cell in cells for figure in list_figures(cell, seed))
    return print_figures("utilization", figures, as_json, check)
