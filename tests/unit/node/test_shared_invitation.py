"""An open founder under a flood of join requests."""

import gc
import sys
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import Rejected
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.membership import ban
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.node.joining.admission import Gatekeeper, make_pass
from psyche_p2p.node.joining.invite_code import open_voucher
from psyche_p2p.node.joining.inviter import Inviter
from psyche_p2p.node.storage.home import Home
from psyche_p2p.wire.messages import Denial
from psyche_p2p.wire.requests import AdmissionReply, AdmissionRequest, Knock
from tests.support.coordinator.invited import (
    FOUNDERS,
    MEMBER,
    OWNER,
    Code,
    close_rounds,
    join_with,
    offer_joins,
    start_invited,
)
from tests.support.coordinator.world import identity

pytestmark = pytest.mark.slow
_MONTH_S = 30 * 86_400


def start_founder(folder: Path, state: State) -> Gatekeeper:
    clock = SystemClock()
    inviter = Inviter(OWNER, state.rules, Home(folder), clock, Random(0), admits_anyone=True)
    inviter.follow(state)
    gate = Gatekeeper(state.rules, MEMBER.peer_id, clock, inviter)
    gate.roster = state.roster
    return gate


def ask(gate: Gatekeeper, key: Identity) -> AdmissionReply:
    run = gate.roster.rules.run_id
    shown = make_pass(key, run, None, MEMBER.peer_id)
    return gate.answer(AdmissionRequest(run, shown, Knock("flood", b"A", b"")))


def test_flood_of_requests_costs_no_memory_and_no_disk(tmp_path: Path) -> None:
    gate = start_founder(tmp_path, start_invited().state)
    files = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}
    entropy = Random(1)

    def flood(count: int) -> int:
        vouchers = {ask(gate, Identity.generate(entropy)).voucher for _ in range(count)}
        assert len(vouchers - {None}) == len(vouchers) == 1
        gc.collect()
        return sys.getallocatedblocks()

    # The first fills the caches of 4,096 keys. The count includes other threads' objects, but a
    # leak would show in every later flood.
    blocks = [flood(count) for count in (5000, 2000, 2000, 2000)]
    growth = [after - before for before, after in pairwise(blocks)]
    assert min(growth) < 200, "a request leaves an object behind"
    assert {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")} == files


def test_flood_of_keys_gets_32_places_over_bans_restarts_and_weeks(tmp_path: Path) -> None:
    world = start_invited()
    keys = map(identity, range(100, 200))

    def fetch_code() -> Code:
        voucher = ask(start_founder(tmp_path, world.state), identity(99)).voucher
        assert voucher is not None
        return Code(*open_voucher(world.run_id, voucher))

    def flood(code: Code, count: int) -> None:
        for _ in range(count):
            join_with(world, next(keys), code)

    first = fetch_code()
    flood(first, 10)
    world.state = ban(world.state, identity(100).peer_id)
    with pytest.raises(Rejected, match="has been revoked"):
        flood(first, 1)
    banned = ask(start_founder(tmp_path, world.state), identity(100))
    assert banned == AdmissionReply(Denial.EJECTED)
    flood(fetch_code(), 10)
    world.wait(_MONTH_S)
    second = fetch_code()
    offer_joins(world, [next(keys) for _ in range(50)], second)  # all at once, as by gossip
    close_rounds(world, 3)
    assert len(world.state.invitees) == FOUNDERS + 32
    with pytest.raises(Rejected, match="is used up"):
        flood(second, 1)
    for folder in (tmp_path, tmp_path / "another machine"):
        assert ask(start_founder(folder, world.state), next(keys)) == AdmissionReply(Denial.CLOSED)
    world.state = ban(world.state, identity(115).peer_id)
    assert ask(start_founder(tmp_path, world.state), next(keys)) == AdmissionReply(Denial.CLOSED)
