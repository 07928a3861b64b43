"""A friend joins a GPU-paced run over a home uplink.

The scene has the ratios of an 8B model with LoRA at 20 Mbit/s: a lone trainer makes 4-bit updates
1.65 times as fast as its link carries them.
"""

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import ADAMW, order, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.runs.creation.create import pin_initial_weights
from psyche_p2p.wire.messages import Amendment, OwnerAction

BATCHES = 256
BATCH_TOKENS = 16 * 2
BATCH_S = 1.06
RUN = tiny_run(
    *ADAMW,
    f"run.total_tokens={BATCHES * BATCH_TOKENS}",
    "data.sequence_length=2",
    "model.hidden_size=128",  # or consensus would outweigh the updates
    "model.intermediate_size=512",
    "model.max_tier=0",
    "rounds.global_batch_size=16",
    "rounds.max_batch_growth=16",
)
HOME_MBIT = 4.15e-6 * count_parameters(RUN.model) / (1.65 * BATCH_S)


def join_mid_run(
    world: World, mbit: float, age: int, run: RunConfig = RUN, batch_s: float = BATCH_S
) -> tuple[Machine, Machine]:
    """Return the founder and its friend, once that has loaded its model."""
    founder = world.add()
    friend = world.add()
    for machine in (founder, friend):
        machine.device.tokens_per_s = BATCH_TOKENS / batch_s
        machine.link.mbit = mbit
    world.create_run(run, founder)
    founder.start()
    world.until_round(age)
    world.join(friend)
    world.until(lambda: friend.seen(events.PhaseEntered))
    return founder, friend


@pytest.mark.nightly
def test_friend_trains_within_60_rounds_and_the_run_ends_sooner(world: World) -> None:
    founder, friend = join_mid_run(world, HOME_MBIT, age=16)
    ready_round = world.last_round
    alone_until_s = world.now_s + (BATCHES - ready_round - 2) * BATCH_S
    world.until(lambda: friend.id in world.rounds[world.last_round].trainers)
    assert world.last_round - ready_round <= 60
    assert friend.seen(events.CatchingUp, trend="gaining")
    world.until(lambda: world.rounds[world.last_round].tokens >= RUN.run.total_tokens)
    assert world.now_s < alone_until_s
    assert not founder.seen(events.Slowdown)
    assert not founder.seen(events.MemberChanged, what="dropped")


@pytest.mark.nightly
def test_friend_that_needs_a_snapshot_trains_within_60_rounds(world: World) -> None:
    """Chunks are not scaled down, so one takes longer here than a source may be silent at first."""
    _, friend = join_mid_run(world, HOME_MBIT, age=34)
    ready_round = world.last_round
    world.until(lambda: friend.id in world.rounds[world.last_round].trainers)
    assert world.last_round - ready_round <= 60
    assert friend.seen(events.Resynced)


@pytest.mark.nightly
@pytest.mark.parametrize(
    "changes",
    [
        {"rounds.max_batch_growth": 1},
        {"run.total_tokens": 127 * BATCH_TOKENS},
        {"distillation.enabled": True, "model.max_tier": 1},
    ],
    ids=["fixed batch", "short run", "teachers"],
)
def test_run_that_cannot_grow_takes_one_bit_only_until_its_friend_is_in(
    world: World, changes: dict[str, object]
) -> None:
    founder, friend = join_mid_run(world, HOME_MBIT, age=6, run=with_changes(RUN, changes))
    ready_round = world.last_round
    world.until(lambda: friend.id in world.rounds[world.last_round].trainers)
    assert world.last_round - ready_round <= 60
    world.pass_rounds(12)
    sizes = [(size.bits, size.samples) for size in founder.seen(events.RoundResized)]
    assert sizes == [(1, 16), (2, 16)]
    assert friend.id in world.rounds[world.last_round].trainers


@pytest.mark.nightly
def test_friend_that_cannot_catch_up_says_so_and_frees_the_uplink(world: World) -> None:
    fixed_batch = with_changes(RUN, {"rounds.max_batch_growth": 1})
    founder, friend = join_mid_run(
        world, HOME_MBIT / 2, age=2, run=fixed_batch, batch_s=BATCH_S / 1.5
    )
    world.until(lambda: friend.seen(events.CatchingUp, trend="resting"))
    assert friend.has_logged("cannot catch up")
    assert friend.has_logged("--batch-size (fewer steps can give a worse model)")
    world.until(lambda: founder.seen(events.RoundResized)[-1].bits == 4, within_s=35)
    sent_bytes = founder.link.sent_bytes
    world.wait(20)
    sent_mbit = 8e-6 * (founder.link.sent_bytes - sent_bytes) / 20
    assert sent_mbit < founder.link.mbit / 5, "it still follows the log"
    founder.link.mbit = 100
    friend.link.mbit = 100
    amendment = Amendment(learning_rate=0.001)
    order(world, OwnerAction.AMEND, amendment=amendment)  # which ends the epoch
    world.until_training(friend)


@pytest.mark.nightly
def test_advised_larger_batch_lets_that_friend_catch_up(world: World) -> None:
    larger = with_changes(RUN, {"rounds.max_batch_growth": 1, "rounds.global_batch_size": 64})
    _, friend = join_mid_run(world, HOME_MBIT / 2, age=2, run=larger, batch_s=BATCH_S / 1.5)
    world.until(lambda: friend.id in world.rounds[world.last_round].trainers)
    assert not friend.has_logged("cannot catch up")


def test_friend_fetches_no_new_update_before_the_old_ones(world: World) -> None:
    _, friend = join_mid_run(world, HOME_MBIT, age=6)
    world.until(lambda: friend.seen(events.CatchingUp))
    assert len(friend.seen(events.Applied)) >= 4
    assert not friend.seen(events.Received)


@pytest.mark.quick
def test_small_weights_arrive_over_a_slow_link(world: World) -> None:
    """They are one chunk, which takes 16 s: longer than a first call waits."""
    initial = world.folder / "initial"  # a joiner would draw seeded weights itself
    host = world.add(checkpoint=initial)
    newcomer = world.add()
    model = tiny_run().model
    write_checkpoint(initial, model, initial_state(model, 1))
    run = pin_initial_weights(tiny_run(), open_checkpoint(initial))
    weights_mbit = 32e-6 * count_parameters(model)
    host.link.mbit = weights_mbit / 16
    for machine in (host, newcomer):
        machine.device.tokens_per_s = run.round_tokens / 4
    world.create_run(run, host)
    host.start()
    world.until_round(0)
    world.join(newcomer)
    world.until(lambda: newcomer.has_logged("weights downloaded"), within_s=60)
