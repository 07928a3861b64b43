"""Votes and a round's statements are sent once, and anti-entropy repairs what is lost."""

from collections import Counter

from lab.virtual.scenes import ROUND_TOKENS, list_dropped, start_run
from lab.virtual.world import World


def test_nothing_is_gossiped_twice_without_faults(world: World) -> None:
    """Eight peers aggregate in shards, and the slow half keeps the others' statements waiting."""
    machines = start_run(world, (0,) * 8, "committee.group_size=4", "rounds.equal_batches=true")
    for machine in machines[4:]:
        machine.device.tokens_per_s = ROUND_TOKENS / 8 / 6  # a batch takes 6 s
    world.until_round(0)
    sent = Counter[bytes]()

    def count(method: str, data: bytes) -> bytes:
        if method == "Gossip":
            sent[data] += 1
        return data

    for machine in machines:
        machine.link.tamper = count
    world.pass_rounds(1)
    assert world.rounds[world.last_round].shards > 1
    assert set(sent.values()) == {1}


def test_pulls_that_hang_cost_no_update_while_gossip_is_lost(world: World) -> None:
    """Two colluders of seven work, but leave every pull unanswered."""
    machines = start_run(world, (0,) * 7)
    world.until_round(1)
    for machine in machines:
        machine.link.loss = 0.1  # on both ends, so 19% of all gossip
    for colluder in machines[-2:]:
        colluder.link.tamper = lambda method, data: None if method == "Pull" else data
    first = world.last_round + 1
    world.pass_rounds(5)
    assert [world.rounds[index].missed for index in range(first, first + 5)] == [()] * 5
    assert not list_dropped(world)
    world.expect_one_root()
