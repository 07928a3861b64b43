"""A round that its heavy trainer misses takes a shorter step, which limits a light cheater."""

from collections.abc import Container

from lab.attacks.byzantine_peer import ByzantineDriver
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.promises import replay_whole, verify_result
from lab.virtual.scenes import find_log, lasting, tiny_run
from lab.virtual.world import World, open_world

from psyche_p2p.common import events
from psyche_p2p.member.effects import Effect, Train

_RUN = (
    "rounds.max_batch_growth=1",
    "rounds.max_round_train_s=600",
    "rounds.epoch_s=7200",
    "checkpoint.eval_samples=4",
    "checkpoint.final_eval_samples=64",
    'schedule.kind="linear"',
    "schedule.final_ratio=0.0",
)
_RESTART_ROUND = 16


def start_run(
    world: World, forged_rounds: Container[int], *changes: str
) -> tuple[Machine, Machine]:
    """Start a founder, a trainer that is ten times as fast, a light cheater and a witness."""
    founder, heavy, light, _ = world.add(), world.add(), world.add(), world.add(None)
    heavy.device.tokens_per_s *= 10

    class Cheater(ByzantineDriver):
        def _perform(self, effect: Effect) -> None:
            if isinstance(effect, Train):
                is_forged = effect.opened.round in forged_rounds
                light.attack(Attack.GRADIENT_ASCENT if is_forged else Attack.NONE)
            super()._perform(effect)

    light.driver_type = Cheater
    world.start_run(tiny_run(*_RUN, *changes))
    return founder, heavy


def measure_restart(world: World, forged_rounds: Container[int]) -> float:
    """Return the final loss of a run whose heavy trainer restarts, and misses its next rounds."""
    # An audit would undo the harm that is measured here.
    founder, heavy = start_run(world, forged_rounds, lasting(24), "committee.audit_fraction=0")
    world.until_round(_RESTART_ROUND - 1)
    heavy.kill()
    heavy.start()
    world.until_exit(founder)
    return founder.seen(events.Evaluated)[-1].loss


def test_light_cheater_does_little_harm_while_the_heavy_trainer_restarts(world: World) -> None:
    with open_world(world.seed) as calm:
        honest_loss = measure_restart(calm, forged_rounds=())
    attacked_loss = measure_restart(world, forged_rounds=(_RESTART_ROUND, _RESTART_ROUND + 1))
    # With the default seed, the harm is 0.08 nats, and 0.51 if the two rounds take full steps.
    assert 0 < attacked_loss - honest_loss < 0.2


def test_updates_of_scaled_rounds_pass_their_replay(world: World) -> None:
    """The weight decay counts tokens, so that peers and the verifier must agree on that too."""
    world.archive = world.folder / "archive"
    decay = ("optimizer.weight_decay=0.5", "optimizer.weight_decay_tokens=64")
    founder, heavy = start_run(world, (), lasting(5), *decay)
    world.until_round(1)
    heavy.kill()
    world.until_round(2)
    heavy.start()
    result = world.until_exit(founder)
    states = replay_whole(find_log(founder))
    assert any(closed.step_permille < 500 for state in states for closed in state.closed_rounds)
    assert verify_result(world, result.newest, replay="all").verdict == "verified"
