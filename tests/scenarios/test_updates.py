"""The updates that count: no invalid one, every zero, and a look-ahead from a logged update."""

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.scenes import (
    ADAMW,
    list_dropped,
    read_commands,
    start_run,
    start_with_attacker,
    tiny_run,
)
from lab.virtual.world import World

from psyche_p2p.blobs import read_layout
from psyche_p2p.common import events
from psyche_p2p.wire.commands import CloseRound

_MALFORMED = {
    Attack.FALSE_SIZE: f"a contribution of {1 << 40} bytes",
    Attack.FLIPPED_BITS: "payload_hash: ",
    Attack.ANOTHERS_BLOB: "unexpected: ",  # its header names its trainer
    Attack.WRONG_LENGTH: "the integers take",
    Attack.BOMB: "zstd: ",
    Attack.FALSE_TOKENS: "predicted tokens, its samples have",
}
_OF_MULOCO = {
    Attack.BEYOND_BOUND: "the update's norm is",
    Attack.WRONG_BITS: "bits, the round has",
    Attack.FALSE_PREVIOUS: "it looks ahead from weights that have the previous round",
}
_OF_ADAMW = {
    Attack.HIDDEN_PREVIOUS: "previous: it contradicts the commitment",
    Attack.BEYOND_BOUND: "at most 1.125 is allowed",
    Attack.HUGE_SCALES: "the update's norm is",
}


def until_refused(world: World, attacker: Machine, reason: str) -> int:
    """Pass time until all others refuse a further update for this reason; return its round."""
    known = {m: len(m.seen(events.PeerFaulted)) for m in world.machines if m is not attacker}

    def list_reasons(machine: Machine) -> list[str]:
        faults = machine.seen(events.PeerFaulted)[known[machine] :]
        return [fault.reason for fault in faults if reason in fault.reason]

    world.until(lambda: all(map(list_reasons, known)))
    return int(list_reasons(world.machines[0])[0].removeprefix("round ").partition(":")[0])


@pytest.mark.ci_cases("malformed", "adamw")
@pytest.mark.parametrize(
    ("changes", "reasons"),
    [((), _MALFORMED), ((), _OF_MULOCO), (ADAMW, _OF_ADAMW)],
    ids=["malformed", "muloco", "adamw"],
)
def test_invalid_update_is_refused_with_its_reason(
    world: World, changes: tuple[str, ...], reasons: dict[Attack, str]
) -> None:
    patient = "members.max_missed_rounds=1000"
    *honest, attacker = start_with_attacker(world, (0, 1, 0), *changes, patient)
    refused = []
    for attack, reason in reasons.items():
        attacker.attack(attack)
        refused.append(until_refused(world, attacker, reason))
    world.expect_one_root()
    for index in refused:
        assert set(world.rounds[index].trainers) == {machine.id for machine in honest}


def test_trainer_of_invalid_updates_is_dropped(world: World) -> None:
    *_, attacker = start_with_attacker(world, (0, 0, 0))
    attacker.attack(Attack.BOMB)
    assert world.until(lambda: list_dropped(world)) == [attacker]


@pytest.mark.ci_cases("adamw")
def test_zero_updates_count_and_are_no_copies(world: World, optimizer: tuple[str, ...]) -> None:
    """First two of three trainers have nothing to predict, and then all."""
    machines = [world.add() for _ in range(3)]
    for machine in machines:
        machine.turn_byzantine()
    world.start_run(tiny_run(*optimizer, "committee.audit_fraction=0"))  # the masks are faked
    world.until_round(0)  # they have counted the data's tokens
    for masked in (machines[1:], machines[:1]):
        for machine in masked:
            machine.attack(Attack.MASKED_BATCH)
            machine.is_honest = True
        world.pass_rounds(3 if optimizer == ADAMW else 2)
        assert all(m.seen(events.Trained, round=world.last_round, loss=0) for m in masked)
    world.expect_one_root()
    assert {closed.accepted for closed in world.rounds.values()} == {3}


def test_missed_round_costs_the_update_that_looked_ahead_and_no_more(world: World) -> None:
    founder, _, victim = start_run(world, (0, 0, 0), *ADAMW)
    missed = 3

    def lose_one_update(method: str, data: bytes) -> bytes | None:
        header = read_layout(data).header if method == "Fetch" else None
        return None if header and (header.round, header.producer) == (missed, victim.id) else data

    victim.link.tamper = lose_one_update
    world.until_round(missed + 6)
    lacking = [index for index, closed in world.rounds.items() if victim.id not in closed.trainers]
    assert lacking == [missed, missed + 1]
    assert founder.seen(events.Received, round=missed + 1, peer=victim.id), "and it was valid"
    closes = [command for command in read_commands(founder) if isinstance(command, CloseRound)]
    ahead = [sum(work.needs_previous for work in close.contributions) for close in closes]
    assert 3 in ahead[missed + 2 :], "all look ahead again"
    assert not list_dropped(world)
    world.expect_one_root()
