"""A volunteer who begins to cheat during a night, and how long the run takes to catch it."""

from collections.abc import Iterator

from lab.attacks.catalogue import Attack
from lab.bench.figures import Figure
from lab.bench.goodput.night import Night
from psyche_p2p.common import events

CHEATER = 2
"""The number of its machine, which stays online."""
LAST_ROUNDS = "last-rounds"
CHEATS = {"negated": Attack.NEGATED, "other-text": Attack.OTHER_TEXT, LAST_ROUNDS: Attack.NEGATED}
_MOST_NEGATED_ROUNDS = 10
_MOST_JUDGING_ROUNDS = 10
_ROLLBACK_ROUNDS = 4
"""A rollback takes effect within so many rounds of its ejection."""


def catch_cheater(night: Night, cheat: str, first_round: int) -> Iterator[Figure]:
    """Play until the cheater is ejected or the run ends, and yield what became of it."""
    world = night.world
    organizer = world.machines[0]
    cheater = world.machines[CHEATER]
    if cheat == LAST_ROUNDS:
        night.play(lambda: _has_two_rounds_left(night))
    else:
        night.play(lambda: world.last_round + 1 >= first_round)
    first_round = world.last_round + 1
    cheater.attack(CHEATS[cheat])

    def is_ejected() -> bool:
        return bool(organizer.seen(events.MemberChanged, what="ejected", peer=cheater.id))

    def has_failed_audit() -> bool:
        return any(m.seen(events.Audited, peer=cheater.id, verdict="fail") for m in world.machines)

    night.play(has_failed_audit)
    failed_in = world.last_round
    night.play(is_ejected)
    last_round = world.last_round
    night.play(lambda: world.last_round >= last_round + _ROLLBACK_ROUNDS)
    is_undone = any(each.to_round <= first_round for each in organizer.seen(events.Rewound))
    is_named = any(cheater.id in each.peers for each in organizer.seen(events.WorkReviewed)[-1:])
    rounds = last_round + 1 - first_round
    if cheat == "negated":
        yield Figure("rounds of cheating", rounds, most=_MOST_NEGATED_ROUNDS)
    else:
        yield Figure("rounds of cheating", rounds)
    judging = last_round - failed_in
    yield Figure("rounds since its first failed audit", judging, most=_MOST_JUDGING_ROUNDS)
    yield Figure("ejected", is_ejected(), least=cheat != "other-text")
    yield Figure("ejected or named in the result", is_ejected() or is_named, least=1)
    yield Figure("rolled back in full", is_undone)


def _has_two_rounds_left(night: Night) -> bool:
    state = night.state
    if state is None or state.head_round is None:
        return False
    return state.rules.total_samples - state.trained_samples <= 2 * state.head_round.samples
