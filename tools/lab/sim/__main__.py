"""`tools/sim`: simulate a run and draw its timeline, or search for a failing schedule."""

import gc
import json
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import click

from lab.attacks.catalogue import SIMULATED
from lab.sim.network import LinkModel
from lab.sim.schedule import (
    DISK_FAULTS,
    DISTILLATION_ATTACKS,
    SHARD_ATTACKS,
    Schedule,
    collusion_schedule,
    conviction_schedule,
    departure_schedule,
    entry_schedule,
    large_schedule,
    random_schedule,
    return_schedule,
    sharded_schedule,
    with_long_rounds,
)
from lab.sim.shrink import describe, reduce_schedule, replay_command, shrink
from lab.sim.timeline import draw_timeline
from lab.sim.trace import Trace
from lab.sim.world import Result, World
from psyche_p2p.common.errors import ExitCode, PsycheError
from psyche_p2p.common.files import write_atomically
from psyche_p2p.coordinator import max_faulty
from psyche_p2p.wire.records import MemberStatus

LIMIT_MS = 600_000
_LONG_LIMIT_MS = 4 * 3_600_000
PROGRESS_S = 2.0
_COLLUDING_DIGITS = (2, 5, 8)
"""The last digits of the seeds that are collusions, unless an option chooses the kind or size."""
_DEPARTING_DIGIT = 7
"""Likewise, the last digit of the seeds whose founder leaves a collusion."""
_ENTERING_DIGIT = 4
"""Likewise, the last digit of the seeds whose peers leave and return to open rounds."""
_LARGE_ENDINGS = (31, 81)
"""Likewise, the last two digits of the seeds that have 16 or 32 peers."""
_KINDS = {
    "convictions": conviction_schedule,
    "collusions": collusion_schedule,
    "departures": departure_schedule,
    "shards": sharded_schedule,
    "returns": return_schedule,
    "entries": entry_schedule,
    "large": large_schedule,
}


def _indices(_context: click.Context, _option: click.Parameter, value: str) -> tuple[int, ...]:
    try:
        return tuple(int(part) for part in value.split(",") if part)
    except ValueError as error:
        raise click.BadParameter("must be numbers with commas between") from error


@click.command(
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="Example: tools/sim --peers 7 --byzantine 2 --loss 0.05 --rounds 10 --json",
)
@click.option("--peers", type=click.IntRange(1, 256), default=None, help="Number of peers.")
@click.option(
    "--byzantine", type=click.IntRange(0, 255), default=None, help="Number of Byzantine peers."
)
@click.option(
    "--loss", type=click.FloatRange(0, 0.9), default=0.0, help="Fraction of messages that are lost."
)
@click.option("--rounds", type=click.IntRange(1, 100_000), default=None, help="Rounds to train.")
@click.option(
    "--seed",
    type=int,
    default=0,
    show_default=True,
    help="The random seed, which determines the whole run.",
)
@click.option(
    "--latency", type=click.IntRange(0, 10_000), default=50, help="Network latency in ms."
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
@click.option(
    "--timeline",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Draw the run as an HTML page.",
)
@click.option(
    "--random",
    "is_random",
    is_flag=True,
    help="Generate faults and network conditions from the seed.",
)
@click.option(
    "--schedules", type=int, default=1, help="With --random: number of consecutive seeds."
)
@click.option(
    "--without", callback=_indices, default="", help="With --random: faults to leave out."
)
@click.option(
    "--honest", callback=_indices, default="", help="With --random: Byzantine peers to make honest."
)
@click.option(
    "--convictions",
    "kind",
    flag_value="convictions",
    help="With --random: runs of 4 to 9 peers that test ejections and rollbacks.",
)
@click.option(
    "--collusions",
    "kind",
    flag_value="collusions",
    help="With --random: runs of 4 to 10 peers in which holders and judges of tier 0 collude.",
)
@click.option(
    "--departures",
    "kind",
    flag_value="departures",
    help="With --random: collusions of 7 or 10 peers, whose founder and other honest voters leave.",
)
@click.option(
    "--shards",
    "kind",
    flag_value="shards",
    help="With --random: runs of 8 to 13 peers that test sharded aggregation.",
)
@click.option(
    "--returns",
    "kind",
    flag_value="returns",
    help="With --random: runs of 3 peers, of which one returns as another goes offline.",
)
@click.option(
    "--entries",
    "kind",
    flag_value="entries",
    help="With --random: runs of 3 to 9 peers, of which some leave and enter during rounds.",
)
@click.option(
    "--large",
    "kind",
    flag_value="large",
    help="With --random: short runs of 16 or 32 peers.",
)
@click.option(
    "--clean-links",
    is_flag=True,
    help="With --random: connections have latency, but no other faults.",
)
def simulate(
    peers: int | None,
    byzantine: int | None,
    loss: float,
    rounds: int | None,
    seed: int,
    latency: int,
    as_json: bool,
    timeline: Path | None,
    is_random: bool,
    schedules: int,
    without: tuple[int, ...],
    honest: tuple[int, ...],
    kind: str | None,
    clean_links: bool,
) -> None:
    """Simulate consensus and training rounds, and check every invariant after every event.

    The simulation uses a virtual clock, and is deterministic for a given seed.
    With --random, some runs are centralized, and seeds that end in 9 have
    rounds of five minutes if their run has at most 8 peers. Seeds that end in 2, 5 or 8 are those
    of --collusions, seeds that end in 7 those of --departures, seeds that end in 4 those of
    --entries, and seeds that end in 31 or 81 those of --large, unless you choose another kind or a
    size. The exit code is 11 if an invariant is violated or one of several --schedules is stuck,
    and 0 otherwise.
    """
    exits = click.get_current_context().exit

    def choose_kind(seed: int) -> str:
        if kind or peers is not None or byzantine is not None:
            return kind or ""
        if seed % 100 in _LARGE_ENDINGS:
            return "large"
        if seed % 10 == _DEPARTING_DIGIT:
            return "departures"
        if seed % 10 == _ENTERING_DIGIT:
            return "entries"
        return "collusions" if seed % 10 in _COLLUDING_DIGITS else ""

    def draw(seed: int) -> Schedule:
        if chosen := choose_kind(seed):
            drawn = _KINDS[chosen](seed, rounds or 4)
        else:
            drawn = random_schedule(seed, peers, byzantine, rounds or 4)
        is_long = seed % 10 == 9 and drawn.peers <= 8  # idle time costs the square of the peers
        return with_long_rounds(drawn) if is_long else drawn

    if is_random and schedules > 1:
        exits(_search(range(seed, seed + schedules), draw, choose_kind))
    if is_random:
        schedule = reduce_schedule(draw(seed), without, honest, clean_links)
    else:
        schedule = _plain_schedule(peers or 4, byzantine or 0, loss, rounds or 10, seed, latency)
    trace = Trace(is_enabled=timeline is not None)
    result = _run(World(schedule, trace))
    if timeline is not None:
        _draw(schedule, trace, result, timeline)
    _print(result, as_json)
    exits(ExitCode.INVALID if result.violations else ExitCode.OK)


def _plain_schedule(
    peers: int, byzantine: int, loss: float, rounds: int, seed: int, latency: int
) -> Schedule:
    """Build a fault-free schedule whose last peers are Byzantine, with two attacks each."""
    if byzantine > max_faulty(peers):
        most = max_faulty(peers)
        click.echo(
            f"warning: {peers} peers tolerate {most} Byzantine peers, not {byzantine}", err=True
        )
    ways = [attack for attack in SIMULATED if attack not in DISTILLATION_ATTACKS + SHARD_ATTACKS]
    cheating = tuple(
        (peers - 1 - number, (ways[number % len(ways)], ways[(number + 1) % len(ways)]))
        for number in reversed(range(min(byzantine, peers)))
    )
    links = LinkModel(latency_ms=latency, jitter_ms=latency // 5, loss=loss)
    return Schedule(
        seed=seed,
        peers=peers,
        rounds=rounds,
        links=links,
        byzantine=cheating,
        checks_determinism=True,
    )


def _search(
    seeds: range, draw: Callable[[int], Schedule], choose_kind: Callable[[int], str]
) -> int:
    """Run random schedules until one fails, then shrink it and print its replay command."""
    printed_s, counts = time.monotonic(), Counter[str]()
    for seed in seeds:
        world = World(schedule := draw(seed))
        result = _run(world)
        counts.update(_find_features(world, result))
        if result.violations:
            smallest = shrink(schedule, _fails)
            click.echo(describe(smallest))
            click.echo(f"again: {replay_command(smallest, schedule, choose_kind(seed))}")
            return ExitCode.INVALID
        if not result.is_finished:
            cause = "a voter that it needs has lost its WAL" if world.is_quorum_lost() else "stuck"
            counts["stuck"] += not world.is_quorum_lost()
            click.echo(f"seed {seed} did not finish: {cause}", err=True)
        if time.monotonic() - printed_s > PROGRESS_S:
            printed_s = time.monotonic()
            click.echo(f"{seed - seeds.start + 1} of {len(seeds)} schedules passed", err=True)
    click.echo(f"{len(seeds)} schedules, no violation")
    for feature, count in counts.items():
        click.echo(f"{count:8} {feature}")
    return ExitCode.INVALID if counts["stuck"] else ExitCode.OK


def _find_features(world: World, result: Result) -> dict[str, int]:
    """Return 1 for each thing that really happened in a run, and 0 for the others."""
    monitor, rewinds = (
        world.monitor,
        max((peer.state.rewinds for peer in world.peers), key=len, default=()),
    )
    states = max((peer.disk.states for peer in world.peers), key=len, default=[])
    committees = {(each.round, each.committee) for state in states for each in state.open_rounds}
    voters = {voter.peer for state in states for voter in state.voters}
    first_voters = {voter.peer for voter in world.genesis.voters}
    entering = {
        member.peer
        for before, after in pairwise(states)
        for member in after.active_members
        if all(member.peer != active.peer for active in before.active_members)
    }
    unsettled_rounds = max((state.closed_count - state.param_round for state in states), default=0)
    has_departure = any(
        member.status is MemberStatus.WITHDRAWN and member.peer in monitor.honest
        for state in states
        for member in state.members
    )
    is_muloco = world.schedule.optimizer == "muloco"
    has_early_steps = any(each.lookahead for state in states for each in state.closed_rounds)
    joiner_slots = [
        (opened, slot)
        for before, after in pairwise(states)
        for old in before.open_rounds
        for opened in after.open_rounds
        if opened.round == old.round
        for slot in opened.slots[len(old.slots) :]
    ]
    accepted = {
        (closed.round, blob.trainer)
        for state in states
        for closed in state.closed_rounds[-1:]
        for blob in closed.accepted
    }
    work = [blob for state in states for each in state.closed_rounds[-1:] for blob in each.work]
    counted = [opened for opened, slot in joiner_slots if (opened.round, slot.trainer) in accepted]
    features = {
        "finished": result.is_finished,
        "with an owner that decides": world.schedule.owner_decides,
        "with a peer that joined and got a vote": voters - first_voters,
        "with 16 or more peers": world.peer_count >= 16,
        "with an absent voter": any(
            state.is_absent(member.peer) for state in states for member in state.members
        ),
        "with MuLoCo": is_muloco,
        "with MuLoCo and early steps": is_muloco and has_early_steps,
        "with a delivered prefix": any(blob.untrained for blob in work),
        "with a batch that has gaps": any(blob.batch.gaps for blob in work),
        "with long rounds": world.schedule.has_long_rounds,
        "with a dispute of 64 rounds": unsettled_rounds >= 64,
        "with an attacker that left and returned": (entering & first_voters) - monitor.honest,
        "with an honest peer that left beside attackers": has_departure
        and world.schedule.byzantine,
        "with an unconfirmed result": states and states[-1].unconfirmed,
        "with a conviction": monitor.convicts,
        "with several convictions": len(monitor.convicts) > 1,
        "with a rewind": rewinds,
        "with a rewind to a later point": any(rewind.to_round for rewind in rewinds),
        "with a second rewind at once": any(b.round == a.round + 1 for a, b in pairwise(rewinds)),
        "with an order of the owner": any(peer.state.owner_nonce for peer in world.peers),
        "with a restart": any(peer.incarnation > 1 for peer in world.peers),
        "with a returning voter seated in an open round": len(committees) > len(dict(committees)),
        "with a joiner's slot": joiner_slots,
        "with a joiner's slot that was accepted": counted,
        "with such a slot in a sharded round": any(opened.groups for opened in counted),
        "with such a slot of an attacker": {s.trainer for _, s in joiner_slots} - monitor.honest,
        "with a wait for the full model": any(state.awaits_full_model for state in states),
        "with a payout": any(peer.state.payouts for peer in world.peers),
    }
    features |= {f"with {kind.value}": kind in world.disk_faults for kind in DISK_FAULTS}
    features |= {f"with {name}": count for name, count in sorted(world.shards.counts.items())}
    return {feature: int(bool(value)) for feature, value in features.items()}


def _run(world: World) -> Result:
    return world.run(_LONG_LIMIT_MS if world.schedule.has_long_rounds else LIMIT_MS)


def _fails(schedule: Schedule) -> bool:
    return bool(_run(World(schedule)).violations)


def _draw(schedule: Schedule, trace: Trace, result: Result, path: Path) -> None:
    attacks = {
        index: ", ".join(attack.value for attack in kinds) for index, kinds in schedule.byzantine
    }
    lanes = [f"peer {index} {attacks.get(index, '')}" for index in range(schedule.peers)]
    summary = f"{result.rounds_decided} rounds, {len(result.violations)} violations, "
    summary += f"{result.virtual_ms / 1000:.1f} s of virtual time; move over a mark to read it"
    page = draw_timeline(trace, lanes, f"{schedule.peers} peers, seed {schedule.seed}", summary)
    write_atomically(path, page.encode())


def _print(result: Result, as_json: bool) -> None:
    latencies = result.decide_latencies_ms
    values: dict[str, Any] = {
        "rounds_decided": result.rounds_decided,
        "violations": len(result.violations),
        "messages_per_round": round(result.messages_per_round, 1),
        "bytes_per_round": round(result.bytes_per_round),
        "blob_bytes_per_round": round(result.blob_bytes_per_round),
        "decide_latency_ms_p50": statistics.median(latencies) if latencies else None,
        "virtual_s": result.virtual_ms / 1000,
        "is_finished": result.is_finished,
    }
    for violation in result.violations:
        click.echo(f"{violation.time_ms} ms: {violation.rule}: {violation.details}", err=True)
    if as_json:
        click.echo(json.dumps(values))
        return
    for name, value in values.items():
        click.echo(f"{name:24} {value}")


def main() -> int:
    """Run the command, turning expected errors into one line and an exit code."""
    gc.freeze()
    gc.set_threshold(50_000)  # millions of objects, and hardly a cycle among them
    try:
        return int(simulate.main(standalone_mode=False) or ExitCode.OK)
    except click.exceptions.Exit as stop:
        return stop.exit_code
    except click.ClickException as error:
        error.show()
        return ExitCode.USAGE
    except PsycheError as error:
        click.echo(f"error: {error}", err=True)
        return error.exit_code
    except click.Abort, KeyboardInterrupt:
        return ExitCode.INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())
