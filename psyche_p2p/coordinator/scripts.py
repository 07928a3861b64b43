"""Dealing a round of a script's run, whose steps must stay those of the script on one machine.

The run's samples are the rows of the host's data, in the recipe's order. So a round has exactly the
recipe's batch, and no row is trained twice. A trainer with private data gets none of these samples.
It trains its own rows in a spare slot, which the budget does not count.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.coordinator.shares import Share, SharePlan
from psyche_p2p.coordinator.state.budget import deal_samples
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.wire.records import Member, Slot


def split_trainers(state: State, trainers: Sequence[Member]) -> tuple[list[Member], list[Member]]:
    """Return the trainers that divide the next round's samples, and those that add their own.

    A trainer that has missed a round is left out until its open slot shows whether it is gone,
    because every batch that is dealt to a dead machine makes the run a step longer.
    """
    working = {slot.trainer for opened in state.open_rounds for slot in opened.slots}

    def select_reliable(members: list[Member]) -> list[Member]:
        return [m for m in members if not (m.missed_rounds and m.peer in working)]

    sharing = [m for m in trainers if m.join.capabilities.own_samples is None]
    private = [m for m in trainers if m.join.capabilities.own_samples is not None]
    if not sharing:  # no host does this, but a round must open whatever the members claim
        return private, []
    return select_reliable(sharing) or sharing, select_reliable(private)


def list_private_shares(plan: SharePlan, private: Sequence[Member]) -> list[Share]:
    """Give each trainer the samples that it wants and can finish, but at least one."""
    shares = []
    for member in private:
        wanted = member.join.capabilities.own_samples or 1
        shares.append(Share(member, max(1, min(wanted, plan.count_fitting(member)))))
    return shares


def deal_rows(
    state: State, sharing: Sequence[Slot], private: Sequence[Slot]
) -> tuple[State, tuple[Slot, ...]]:
    """Give a round's planned slots their samples."""
    # A trainer keeps its place in the batch from step to step, so its loader can read ahead.
    state, dealt = deal_samples(state, sorted(sharing, key=lambda slot: slot.trainer))
    # When too few samples are left, other runs give trainers spare ones from beyond the budget. In
    # a script's run those would begin another pass over the data, so such slots are dropped.
    slots = [slot for slot in dealt if not slot.is_spare]
    start = state.data_index
    for slot in private:
        batch = BatchInterval(start, start + slot.batch.size)
        slots.append(replace(slot, batch=batch, is_spare=True))
        start = batch.end
    return state, tuple(slots)
