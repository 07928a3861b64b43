"""The recorded logs replay to their state roots: a change here is a change of the protocol."""

import json
from dataclasses import replace
from functools import cache
from itertools import pairwise

import pytest

from psyche_p2p.common.errors import PsycheError
from psyche_p2p.coordinator import decode_command
from psyche_p2p.coordinator.log_format import BrokenLog, begin_log
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.wire import Phase
from psyche_p2p.wire.commands import COMMAND_TYPES, AnyCommand, CloseEpoch, OwnerCommand, Rewind
from psyche_p2p.wire.messages import OwnerAction
from tests.support.logs import replay
from tests.support.vectors.pin import CHANGED

STORED = json.loads(replay.FILE.read_text())
replay_once = cache(replay.replay)


def list_commands() -> list[AnyCommand]:
    blocks = (block for name in STORED for block in replay_once(name).blocks)
    return [decode_command(data) for block in blocks for data in block.commands]


def test_the_logs_are_the_pinned_ones() -> None:
    paths = replay.FOLDER.glob("*.bin")
    hashes = {path.stem: hash_bytes(path.read_bytes()).hex() for path in paths}
    assert hashes == {name: vectors["blake3"] for name, vectors in STORED.items()}, CHANGED


@pytest.mark.parametrize("name", STORED)
def test_a_log_replays_to_its_roots(name: str) -> None:
    try:
        log = replay_once(name)
    except PsycheError as error:
        pytest.fail(f"{error.cause}: {CHANGED}")
    assert replay.list_roots(log) == STORED[name]["roots"], CHANGED
    assert log.states[-1].phase is Phase.FINISHED


@pytest.mark.slow
@pytest.mark.parametrize("name", STORED)
def test_the_same_other_blocks_are_accepted_and_refused(name: str) -> None:
    assert replay.list_probe_results(replay_once(name)) == STORED[name]["probes"], CHANGED


def test_a_log_needs_the_signature_of_its_founder() -> None:
    head = replay_once("orders").head
    with pytest.raises(BrokenLog, match="has not signed"):
        begin_log(replace(head, signature=replay_once("shards").head.signature))


def test_the_logs_have_every_command_and_every_order() -> None:
    commands = list_commands()
    assert {type(command) for command in commands} == set(COMMAND_TYPES.values())
    orders = (command.order for command in commands if isinstance(command, OwnerCommand))
    assert {order.action for order in orders} == set(OwnerAction)


def test_the_logs_have_each_kind_of_event() -> None:
    steps = [step for name in STORED for step in pairwise(replay_once(name).states)]
    states = [after for _, after in steps]
    closed_rounds = [closed for state in states for closed in state.closed_rounds]
    accounts = [account for state in states for account in state.accounts]
    commands = list_commands()
    occurs = {
        "shards": any(len(closed.sums) > 1 for closed in closed_rounds),
        "tiers": any(len({each.lowest_tier for each in s.accounts} - {None}) > 2 for s in states),
        "a joiner with a slot in an open round": any(
            slot.trainer not in {member.peer for member in before.members}
            for before, after in steps
            if before.open_rounds
            for opened in after.open_rounds
            for slot in opened.slots
        ),
        "an absence": any(s.is_absent(member.peer) for s in states for member in s.members),
        "a conviction": any(account.failed_round is not None for account in accounts),
        "a rollback": any(
            after.trained_samples < before.trained_samples for before, after in steps
        ),
        "a recount": any(isinstance(each, CloseEpoch) and each.is_recounted for each in commands),
        "a lost snapshot": any(isinstance(each, Rewind) and each.lacking for each in commands),
        "a copied update": any(closed.copies for closed in closed_rounds),
        "early steps": any(closed.lookahead and closed.local_steps > 1 for closed in closed_rounds),
    }
    assert [event for event, has_occurred in occurs.items() if not has_occurred] == []
