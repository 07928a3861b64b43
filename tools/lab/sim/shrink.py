"""Shrinking of a failing schedule to a minimal one that still fails."""

from collections.abc import Callable, Iterator
from dataclasses import replace

from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule, random_schedule


def shrink(schedule: Schedule, fails: Callable[[Schedule], bool]) -> Schedule:
    """Greedily remove faults, attackers, link noise and rounds while the schedule still fails."""
    smaller = next((candidate for candidate in _simpler(schedule) if fails(candidate)), None)
    return schedule if smaller is None else shrink(smaller, fails)


def describe(schedule: Schedule) -> str:
    """Format a schedule for reading."""
    lines = [f"{schedule.peers} peers, {schedule.rounds} rounds, seed {schedule.seed}"]
    lines.append(str(schedule.links))
    if schedule.owner_decides:
        lines.append("the owner decides")
    if schedule.newcomers:
        lines.append(f"peers from {schedule.founders} on join after the genesis")
    if any(helpers := [schedule.helper_of(peer) for peer in range(schedule.peers)]):
        lines.append(f"helpers' percents: {[helper and helper.percent for helper in helpers]}")
    if schedule.tiers:
        tiers = ("none" if tier is None else str(tier) for tier in schedule.tiers)
        lines.append(f"tiers: {', '.join(tiers)}{', distilling' if schedule.is_distilling else ''}")
    if schedule.speeds:
        lines.append(f"tokens per second: {', '.join(map(str, schedule.speeds))}")
    lines += [
        f"peer {index} attacks: {', '.join(attack.value for attack in attacks)}"
        for index, attacks in schedule.byzantine
    ]
    lines += [f"order at {at_ms} ms: {kind.value}" for at_ms, kind in schedule.orders]
    lines += [str(fault) for fault in schedule.faults]
    return "\n".join(lines)


def replay_command(schedule: Schedule, original: Schedule, kind: str = "") -> str:
    """Return the `tools/sim` command that replays a shrunk random schedule of this kind."""
    command = f"tools/sim --random --seed {original.seed}"
    if kind:
        command += f" --{kind}"
    elif original != random_schedule(original.seed, rounds=original.rounds):
        # only if they were given: a size that is not drawn shifts all later draws
        command += f" --peers {original.peers} --byzantine {len(original.byzantine)}"
    command += f" --rounds {schedule.rounds}"
    gone = [i for i, fault in enumerate(original.faults) if fault not in schedule.faults]
    honest = sorted(original.byzantine_indices - schedule.byzantine_indices)
    if gone:
        command += f" --without {','.join(map(str, gone))}"
    if honest:
        command += f" --honest {','.join(map(str, honest))}"
    if schedule.links != original.links:
        command += " --clean-links"
    return command


def reduce_schedule(
    schedule: Schedule, without: tuple[int, ...], honest: tuple[int, ...], clean_links: bool
) -> Schedule:
    """Apply the reductions that `replay_command` encodes in its options."""
    faults = tuple(f for i, f in enumerate(schedule.faults) if i not in without)
    byzantine = tuple(entry for entry in schedule.byzantine if entry[0] not in honest)
    links = LinkModel() if clean_links else schedule.links
    return replace(schedule, faults=faults, byzantine=byzantine, links=links)


def _simpler(schedule: Schedule) -> Iterator[Schedule]:
    for index in range(len(schedule.faults)):
        kept = schedule.faults[:index] + schedule.faults[index + 1 :]
        yield replace(schedule, faults=kept)
    for index in range(len(schedule.byzantine)):
        kept_byzantine = schedule.byzantine[:index] + schedule.byzantine[index + 1 :]
        yield replace(schedule, byzantine=kept_byzantine)
    if schedule.links != LinkModel():
        yield replace(schedule, links=LinkModel())
    if schedule.rounds > 1:
        yield replace(schedule, rounds=schedule.rounds - 1)
