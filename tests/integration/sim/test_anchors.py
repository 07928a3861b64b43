"""Anchors of simulated runs in which a trainer's work is rolled back."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from lab.sim.schedule import OrderKind, Schedule
from lab.sim.world import World

from psyche_p2p.consensus import SignatureChecker
from psyche_p2p.consensus.anchors import AnchorBuilder, find_first_needed_round, verify_anchor
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.rollbacks import find_oldest_needed
from psyche_p2p.ids import RoundIndex
from psyche_p2p.member.history import RoundHistory, list_reverted

ENDS = ((1500, OrderKind.AMEND), (4000, OrderKind.AMEND))
"""An amendment ends the epoch."""


def follow(states: list[State]) -> RoundHistory:
    history = RoundHistory()
    for state in states:
        history.on_state(state)
    return history


def test_history_from_an_anchor_equals_that_from_genesis() -> None:
    """A round that takes back what precedes the anchor is withheld, and never applied in part."""
    reverting = withheld = 0
    for ban_ms in range(6000, 12_000, 1000):  # until a rollback spans one anchor and not the other
        if reverting and withheld:
            break
        orders = (*ENDS, (ban_ms, OrderKind.BAN))
        plain = Schedule(0, 4, 20, byzantine=((3, ()),), audit_fraction=0.0, orders=orders)
        world = World(replace(plain, checks_determinism=False))
        assert not world.run(120_000).violations
        disk = max((p.disk for p in world.peers if p.is_honest), key=lambda disk: len(disk.states))
        checker = SignatureChecker(world.genesis.genesis, world.notary.verify)
        builder, whole = AnchorBuilder(disk.states[0]), follow(disk.states)
        for state in disk.states[1:]:
            anchor = builder.on_state(state, partial(disk.decided.__getitem__, state.height - 1))
            if anchor is None:
                continue
            end = verify_anchor(disk.states[anchor.start_height], anchor, checker)
            assert end == disk.states[end.height]
            short = follow([end, *disk.states[end.height + 1 :]])
            for index in map(RoundIndex, range(short.first_round, short.closed_count)):
                closed = short.round(index)
                assert closed is not None
                assert closed == whole.round(index)
                reverting += bool(list_reverted(closed))
            withheld += short.first_round > end.closed_count
            for later in disk.states[end.height :]:
                if end.closed_count <= find_first_needed_round(later):
                    assert short.known_round <= find_oldest_needed(disk.state)
                    assert short.first_round <= later.closed_count
            assert short.agreement(short.agreed_through) == whole.agreement(whole.agreed_through)
    assert reverting
    assert withheld
