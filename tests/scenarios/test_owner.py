"""The owner's orders, given through a light client."""

from pathlib import Path

import pytest
from lab.virtual.scenes import (
    ROUND_TOKENS,
    order,
    read_saved_root,
    start_run,
    tiny_run,
)
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import (
    Rejected,
)
from psyche_p2p.node.blocks.light_client import require_begun
from psyche_p2p.observe.model_card import MODEL_CARD_FILE
from psyche_p2p.wire.messages import Amendment, OwnerAction


def test_pause_leaves_equal_checkpoints_and_the_run_resumes_there(world: World) -> None:
    machines = [world.add(), world.add(2, saves_checkpoints=True)]
    world.start_run(tiny_run("checkpoint.every_rounds=2", "checkpoint.keep=2"))
    world.until_round(4)
    with pytest.raises(Rejected, match=f"only from its owner {world.owner.peer_id}"):
        order(world, OwnerAction.PAUSE, machines[1].identity)
    with pytest.raises(Rejected, match="the run is in TRAIN"):
        order(world, OwnerAction.RESUME)
    order(world, OwnerAction.PAUSE)
    world.until(lambda: all(m.seen(events.PhaseEntered, phase="PAUSED") for m in machines))
    world.wait(10)
    state, from_the_log = world.visit(require_begun), set()
    assert state.param_round == world.last_round + 1
    for machine in machines:
        first, *_, last = machine.seen(events.CheckpointWritten)
        assert (first.param_round, last.param_round) == (2, state.param_round)
        assert len(list(Path(last.folder).parent.iterdir())) <= 2
        assert read_saved_root(Path(last.folder)) in state.param_roots
        text = (Path(last.folder) / MODEL_CARD_FILE).read_text()
        from_the_log.add(text.partition("## Evaluation")[0])
    (text,) = from_the_log
    assert f"{state.param_round:,} rounds and {state.trained_tokens:,} tokens" in text
    order(world, OwnerAction.RESUME)
    world.until_training(*machines)
    assert sorted(world.rounds) == list(range(len(world.rounds)))


def test_amended_rate_and_budget_hold_on_every_peer(world: World) -> None:
    machines, rate, tokens = start_run(world, (0, 1)), 2.0**-16, 10 * ROUND_TOKENS
    world.until_round(0)
    order(world, OwnerAction.AMEND, amendment=Amendment(total_tokens=tokens, learning_rate=rate))
    for machine in machines:
        result = world.until_exit(machine)
        assert (result.is_finished, result.tokens) == (True, tokens)
        assert machine.seen(events.Amended, learning_rate=rate, total_tokens=tokens)
    assert 0 < world.rounds[world.last_round].learning_rate <= rate


def test_blocked_peer_is_invited_and_then_banned(world: World) -> None:
    founder, blocked = world.add(), world.add()
    world.create_run(tiny_run(f'members.denylist=["{blocked.id}"]'), founder)
    founder.start()
    world.until_round(0)
    with pytest.raises(Rejected, match=r"blocked \(members.denylist\)"):
        world.until_exit(world.join(blocked))
    order(world, OwnerAction.INVITE, peer=blocked.id)
    world.until_training(world.join(blocked, world.code))
    blocked.is_honest = False
    blocked.kill()
    order(world, OwnerAction.BAN, peer=blocked.id)
    blocked.start()
    with pytest.raises(Rejected, match="ejected"):
        world.until_exit(blocked)
    world.until_training(founder)
