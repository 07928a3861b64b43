"""Simulate pre-training by 3, 8 and 32 GPUs on home connections, with default settings.

Utilization is the fraction of a GPU's time that goes into the forward and backward passes of
accepted updates, in steady state. The planner and the protocol are the real code. Compute is a
delay with the times of a simulated RTX 4090, the connections of 20 Mbit/s up and 100 down are
ideal, and no machine fails. As a cross-check, virtual peers with the complete node code repeat the
case of 100M parameters and 8 peers.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path

import click

from lab.bench.figures import Figure, print_figures, seed_option
from lab.bench.report import check_option
from lab.bench.scaling.whole_nodes import measure_whole_nodes
from lab.sim.network import LinkModel
from lab.sim.peer import SimPeer
from lab.sim.schedule import Schedule
from lab.sim.world import World, make_config
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import State, rules_of
from psyche_p2p.coordinator.state.rules import MAX_AUDITED_STEPS
from psyche_p2p.data.samples import NoSamples
from psyche_p2p.member.effects import Train
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.runs.creation.efficiency import estimate_speedup_on_free_links
from psyche_p2p.runs.creation.measure import Measurement
from psyche_p2p.runs.creation.plan import Planner
from psyche_p2p.runs.creation.request import Choices

UPLINK_MBIT = 20
DOWNLINK_MBIT = 100
PEERS = (3, 8, 32)
_LATENCY_MS = 30
_SETTLING_ROUNDS = 10
_STEADY_ROUNDS = 4
_SETTLED_SHARE = 0.8
"""A run has found its round size once its rounds have this share of their final samples."""
_MAX_SETTLING_PERCENT = 5
_MAX_PREDICTION_ERROR = 0.15
_CONFIRMED_CELL = ("100M", 8)
_CONFIRMED_POINTS = 10
# The host's nanoseconds per parameter, measured on one core. More threads get no credit here.
_CLIP_NS = 1.6
_STORE_NS = 2.0
_VALIDATE_NS = 3.5
_DECODE_NS = 4.3
_OUTER_STEP_NS = 9.8
_REDUCE_NS = 22.0
_SAVE_NS = 14.0


@dataclass(frozen=True, slots=True)
class Job:
    """A change to the `llama-100m` preset, and its times on a simulated RTX 4090."""

    sizes: dict[str, int]
    tokens: int | None
    tokens_per_s: int
    step_s: float
    copying_s: float
    """Loading a round's weights, and quantizing its update."""
    least_percent: dict[int, int]
    """The required utilization, by the number of peers."""


_LLAMA_1B = {
    "model.vocab_size": 128_256,
    "model.hidden_size": 2048,
    "model.intermediate_size": 8192,
    "model.num_layers": 16,
    "model.num_attention_heads": 32,
    "model.num_key_value_heads": 8,
    "data.token_bytes": 4,
}
JOBS = {
    "100M": Job({}, None, 77_000, 0.026, 0.066, {3: 80, 8: 75, 32: 45}),
    "1.2B": Job(_LLAMA_1B, 25 * 10**9, 7435, 0.43, 0.84, {3: 80, 8: 75, 32: 38}),
}


def make_planner(job: Job, peers: int, link_mbit: float = UPLINK_MBIT) -> Planner:
    """Return the planner of `run create llama-100m --predict-for PEERS` on a simulated GPU."""
    config = with_changes(load_run_config(Path("llama-100m")), job.sizes)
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
    )
    choices = Choices(tokens=job.tokens, speeds=(1.0,) * peers, link_mbit=link_mbit)
    return Planner(config, NoSamples(), measured, choices)


class _Peer(SimPeer):
    """A peer that takes time to store its update, to audit, and to validate its downloads."""

    def training_ms(self, train: Train) -> int:
        host_ns = (_CLIP_NS + _STORE_NS) * self.world.schedule.parameters
        return super().training_ms(train) + round(host_ns / 1e6)

    def _train(self, train: Train) -> None:
        super()._train(train)
        audited = self.world.config.committee.audit_fraction
        self._busy_until_ms += round(self.training_ms(train) * audited / (1 - audited))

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


def _simulate(job: Job, config: RunConfig, peers: int, seed: int) -> list[State]:
    """Return the states of a planned run's first rounds."""
    parameters = count_parameters(config.model)
    group_size = rules_of(config).group_size
    decoded = 1 if peers >= 2 * group_size else peers
    apply_ns = (_OUTER_STEP_NS + decoded * _DECODE_NS) * parameters
    schedule = Schedule(
        seed=seed,
        peers=peers,
        rounds=1,
        links=LinkModel(_LATENCY_MS, jitter_ms=1, bandwidth_bytes_per_ms=125 * DOWNLINK_MBIT),
        uplinks=(125 * UPLINK_MBIT,) * peers,
        speeds=(job.tokens_per_s,) * peers,
        steps_ms=(round(1000 * job.step_s),) * peers,
        optimizer=config.optimizer.name,
        parameters=parameters,
        apply_ms=round(1000 * job.copying_s + apply_ns / 1e6),
        reduce_ms=round(_REDUCE_NS * parameters / 1e6),
        group_size=group_size,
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


def list_figures(name: str, peers: int, seed: int = 0) -> list[Figure]:
    """Plan and simulate one cell. The first figure is its utilization."""
    job = JOBS[name]
    planner = make_planner(job, peers)
    config = planner.plan_preset()
    states = _simulate(job, config, peers, seed)
    first = next(state for state in states if state.closed_count >= _SETTLING_ROUNDS)
    last = states[-1]
    utilization = measure_utilization(first, last, peers * job.tokens_per_s)
    rounds = config.run.total_tokens / config.round_tokens / last.sizing.growth
    run_s = config.run.total_tokens / (utilization * peers * job.tokens_per_s)
    predicted = 100 * planner.predict(config).utilization
    percent = 100 * utilization
    error = _MAX_PREDICTION_ERROR * percent
    settling = 100 * _measure_settling_s(states) / run_s
    figures = (
        Figure("utilization", percent, "%", least=job.least_percent[peers]),
        Figure("predicted", predicted, "%", least=percent - error, most=percent + error),
        Figure("rounds", round(rounds)),
        Figure("round time", run_s / rounds, "s"),
        Figure("local steps", last.closed_rounds[-1].local_steps, most=MAX_AUDITED_STEPS),
        Figure("time to settle", settling, "%", most=_MAX_SETTLING_PERCENT),
        Figure("estimated speedup", utilization * estimate_speedup_on_free_links(peers, rounds)),
    )
    return [replace(each, name=f"{name}, {peers} peers: {each.name}") for each in figures]


def _confirm(percent: float, seed: int) -> Iterator[Figure]:
    """Compare the simulator's utilization in one cell with that of whole virtual nodes."""
    name, peers = _CONFIRMED_CELL
    planner = make_planner(JOBS[name], peers)
    result = measure_whole_nodes(planner.plan_preset(), planner.measured, peers, seed)
    label = f"{name}, {peers} whole nodes"
    least = percent - _CONFIRMED_POINTS
    most = percent + _CONFIRMED_POINTS
    yield Figure(f"{label}: utilization", 100 * result["utilization"], "%", least, most)
    yield Figure(f"{label}: upload", result["bits"], "bits per parameter and round")


@click.command(help=__doc__, epilog="Example: tools/bench utilization --check")
@click.option(
    "--model",
    "models",
    type=click.Choice(tuple(JOBS)),
    multiple=True,
    help="Simulate only this model. Repeatable.",
)
@click.option(
    "--peers",
    "counts",
    type=click.Choice(PEERS),
    multiple=True,
    help="Simulate only this number of peers. Repeatable.",
)
@seed_option
@click.option("--json", "as_json", is_flag=True, help="Print each figure as a line of JSON.")
@check_option
def bench(
    models: tuple[str, ...], counts: tuple[int, ...], seed: int, as_json: bool, check: bool
) -> ExitCode:
    def list_all() -> Iterator[Figure]:
        for name, peers in product(models or JOBS, counts or PEERS):
            figures = list_figures(name, peers, seed)
            yield from figures
            if (name, peers) == _CONFIRMED_CELL:
                yield from _confirm(figures[0].value, seed)

    return print_figures("utilization", list_all(), as_json, check)
