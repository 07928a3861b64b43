"""Anchors of simulated runs with several epochs."""

from functools import partial

from lab.sim.schedule import OrderKind, Schedule
from lab.sim.world import World

from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.consensus import SignatureChecker
from psyche_p2p.consensus.anchors import AnchorBuilder, verify_anchor
from psyche_p2p.coordinator import State
from psyche_p2p.member.history import RoundHistory

ORDERS = ((1500, OrderKind.AMEND), (4000, OrderKind.AMEND), (6000, OrderKind.BAN))
"""An amendment ends the epoch."""


def follow(states: list[State]) -> RoundHistory:
    history = RoundHistory()
    for state in states:
        history.on_state(state)
    return history


def test_history_from_an_anchor_equals_that_from_genesis() -> None:
    world = World(Schedule(0, 4, 20, byzantine=((3, ()),), audit_fraction=0.0, orders=ORDERS))
    assert not world.run(120_000).violations
    disk = max((p.disk for p in world.peers if p.is_honest), key=lambda disk: len(disk.states))
    checker = SignatureChecker(world.genesis.genesis, world.notary.verify)
    builder, whole, compared = AnchorBuilder(disk.states[0]), follow(disk.states), 0
    for state in disk.states[1:]:
        anchor = builder.on_state(state, partial(disk.decided.__getitem__, state.height - 1))
        if anchor is None:
            continue
        end = verify_anchor(disk.states[anchor.start_height], anchor, checker)
        assert end == disk.states[end.height]
        short = follow([end, *disk.states[end.height + 1 :]])
        assert short.first_round == end.closed_count
        for index in map(RoundIndex, range(short.first_round, short.closed_count)):
            assert short.round(index) == whole.round(index)
            compared += 1
        assert short.agreement(short.agreed_through) == whole.agreement(whole.agreed_through)
    assert compared
