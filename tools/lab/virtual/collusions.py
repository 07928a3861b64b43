"""Random collusions: f of four to seven voters hold the full model, and attack it together."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from lab.attacks.catalogue import Attack
from lab.virtual.homes import Household, Story, await_moment, pass_time
from lab.virtual.machine import Machine
from lab.virtual.promises import require_final_model
from lab.virtual.scenes import (
    ADAMW,
    LOCAL_STEPS,
    SHORT_EPOCHS,
    draw_latency,
    lasting,
    read_saved_root,
    tiny_run,
)
from lab.virtual.world import World
from psyche_p2p.common import events
from psyche_p2p.common.errors import PsycheError
from psyche_p2p.coordinator import max_faulty

CLOSE_MOMENTS = (
    "committee.audit_fraction=0.2",
    "rounds.max_round_train_s=600",
    "rounds.epoch_s=7200",
)
"""A rewind point every 8 rounds, in an epoch that only a dispute ends."""
_ROUNDS = {
    "forgery": 6,
    "long dispute": 17,
    "judges": 4,
    "false speed": 5,
    "returning keys": 12,
    "absent holder": 14,
}
PLOTS = tuple(_ROUNDS)
_CHEAP_EVALUATION = ("checkpoint.eval_samples=4", "checkpoint.final_eval_samples=4")
_TAMPERED = "model.layers.0.mlp.down_proj.weight"
_WAYS_TO_LEAVE = ("interrupt", "kill", "sleep", "partition")
_LEAVING_SHARE = 0.8
_LONGEST_HALT_S = 180.0
"""The most time between two rounds. It may take a silent peer's timeout, a recount and a rewind."""


def forge_weights(world: World, *holders: Machine) -> Callable[[], bool]:
    """Have these machines change one weight that only tier 0 has, too little for any audit.

    They do so after the next round. Returns the condition that all of them have.
    """
    rounds = world.last_round + 2
    pending = set(holders)

    def tamper(machine: Machine, event: events.Event) -> None:
        if machine in pending and isinstance(event, events.Applied) and event.param_round == rounds:
            machine.replica.weights[_TAMPERED][0, -1] += 0.001
            pending.remove(machine)

    for holder in holders:
        holder.is_honest = False
    world.listeners.append(tamper)
    return lambda: not pending


@dataclass
class _Collusion(Household):
    """A household with attackers, whose peers may end in any way."""

    attackers: list[Machine] = field(default_factory=list)
    rounds: int = 0

    def _tend(self, machine: Machine) -> None:
        try:
            super()._tend(machine)
        except PsycheError:
            if machine not in self.attackers:
                raise
            machine.kill()
            self.results[machine] = None


def play_collusion(world: World, plot: str | None = None) -> str:
    """Play one of `PLOTS` with details from the world's seed, and return what has happened.

    The founder is honest, and holds the full model. With "absent holder" it is away for some
    rounds, and in most other plots another honest peer is, or leaves for good.

    Raises:
        AssertionError: An honest peer holds or saves a forgery, or is accused or ejected. Or the
            result is unconfirmed, or a trainer that has cheated in every round is not ejected.
        TimeoutError: The run halts.
    """
    plot = plot or world.rng.choice(PLOTS)
    home = _start(world, plot)
    founder = home.machines[0]
    match plot:
        case "forgery":
            stories = [_forge(home), _lose_bystander(home)]
        case "long dispute":
            stories = [_dispute(home), _lose_bystander(home)]
        case "judges":
            stories = [_lose_bystander(home)]
            _cheat_and_judge(home, world.rng.choice((Attack.NEGATED, Attack.CONSTANT_PUSH)))
        case "false speed":
            stories = [_lose_bystander(home)]
            _cheat_and_judge(home, Attack.FALSE_SPEED)
        case "returning keys":
            stories = [_come_and_go(home, attacker) for attacker in home.attackers]
        case _:
            stories = [_forge_while_away(home)]
    _play(home, stories)

    result = home.results[founder]
    assert result is not None, "the owner has no model"
    _require_true_checkpoints(world)
    require_final_model(world, result)
    assert result.unconfirmed is None, "the owner's model is not confirmed"
    ejected = {event.peer for event in founder.seen(events.MemberChanged, what="ejected")}
    if plot in ("judges", "false speed"):
        assert home.attackers[0].id in ejected, "the cheater was not ejected"
    if ejected:
        return f"{plot}: finished after an ejection"
    if any(machine.has_logged("recomputing the weights") for machine in home.machines):
        return f"{plot}: finished after a recount"
    return f"{plot}: finished"


def _start(world: World, plot: str) -> _Collusion:
    """Start a run in which at most as many honest peers as attackers hold the full model."""
    rng = world.rng
    # It takes seven voters for two attackers. Long plots mostly have fewer, to save time.
    sizes = (4, 7, 7, 7) if plot in ("forgery", "judges") else (4, 4, 4, 4, 5, 7)
    count = rng.choice(sizes)
    faulty = max_faulty(count)
    for _ in range(rng.randint(1, faulty)):
        world.add()
    attackers = [world.add() for _ in range(faulty)]
    for attacker in attackers:
        attacker.turn_byzantine()
    while len(world.machines) < count:
        world.add(rng.choice((1, 2, None)))
    if plot == "long dispute":
        timing: tuple[str, ...] = CLOSE_MOMENTS
    else:
        timing = rng.choice(((), SHORT_EPOCHS, ("committee.audit_fraction=0.5",)))
    optimizer = rng.choice((ADAMW, LOCAL_STEPS, LOCAL_STEPS))
    rounds = _ROUNDS[plot]
    template = tiny_run(*timing, *optimizer, lasting(rounds), *_CHEAP_EVALUATION)
    draw_latency(world, template)
    world.start_run(template)
    return _Collusion(world, list(world.machines), attackers=attackers, rounds=rounds)


def _play(home: _Collusion, stories: list[Story]) -> None:
    """Play until the founder's peer has ended."""
    world = home.world
    founder = home.machines[0]
    awaited = {story: next(story) for story in stories}
    last_round = world.last_round

    def is_due() -> bool:
        has_moved = world.last_round > last_round or founder in home.results
        return has_moved or any(condition() for condition in awaited.values())

    while founder not in home.results:
        home.until(is_due, _LONGEST_HALT_S)
        last_round = world.last_round
        assert world.now_s < home.deadline_s, "rounds close, but the run does not end"
        for story, condition in awaited.items():
            if condition():
                awaited[story] = next(story, lambda: False)


def _require_true_checkpoints(world: World) -> None:
    """Check that honest peers have saved only weights that one of them computed by itself."""
    honest = [machine for machine in world.machines if machine.is_honest]
    computed = {root for m in honest for event in m.seen(events.Applied) for root in event.roots}
    for machine in honest:
        for written in machine.seen(events.CheckpointWritten):
            folder = Path(written.folder)
            if folder.exists():  # else a newer one has replaced it
                assert read_saved_root(folder).hex() in computed, f"{machine} has saved a forgery"


# Stories


def _forge(home: _Collusion) -> Story:
    """Have all attackers make the same change to their weights, and sign and serve the result."""
    yield from await_moment(home, 2)
    forge_weights(home.world, *home.attackers)


def _dispute(home: _Collusion) -> Story:
    """Have the attackers sign one false root, and perhaps vanish before the recount."""
    world = home.world
    yield lambda: world.last_round >= 0
    for attacker in home.attackers:
        attacker.attack(Attack.FALSE_PARAMETERS)
    yield lambda: world.last_round >= home.rounds - 2 and home.is_settled
    if world.rng.random() < 0.5:
        for attacker in home.attackers:
            if attacker.is_running:
                home.strike(attacker, "kill")


def _cheat_and_judge(home: _Collusion, cheat: Attack) -> None:
    """Have one attacker cheat, while the others pass all work or accuse every trainer."""
    rng = home.world.rng
    cheater, *judges = home.attackers
    cheater.attack(cheat)
    for judge in judges:
        judge.attack(rng.choice((Attack.FALSE_PASS, Attack.FALSE_ACCUSER)))


def _come_and_go(home: _Collusion, attacker: Machine) -> Story:
    """Have a key work honestly, and then leave and return, each time with another attack."""
    world = home.world
    attacks = (Attack.NEGATED, Attack.FALSE_PARAMETERS, Attack.FALSE_ACCUSER, Attack.FALSE_PASS)
    yield lambda: world.last_round >= 0
    for attack in world.rng.sample(attacks, 3):
        yield from pass_time(world, world.rng.uniform(0, 3))
        if not attacker.is_running:  # it was ejected, or the run is over
            return
        home.strike(attacker, world.rng.choice(_WAYS_TO_LEAVE))
        yield from pass_time(world, world.rng.uniform(0, 6))
        attacker.attack(attack)
        home.heal(attacker)
        yield from _await_update(world, attacker)


def _await_update(world: World, trainer: Machine) -> Story:
    before = world.last_round
    yield (
        lambda: world.last_round > before and trainer.id in world.rounds[world.last_round].trainers
    )


def _forge_while_away(home: _Collusion) -> Story:
    """Have the attackers forge the full model while its only honest holder is away."""
    world = home.world
    founder = home.machines[0]
    yield lambda: world.last_round >= 1
    home.strike(founder, world.rng.choice(_WAYS_TO_LEAVE))
    forge_weights(world, *home.attackers)
    back_round = world.last_round + world.rng.randint(2, 7)
    yield lambda: world.last_round >= back_round
    home.heal(founder)


def _lose_bystander(home: _Collusion) -> Story:
    """In most runs, take an honest peer other than the founder away, for seconds or for good."""
    world = home.world
    yield lambda: world.last_round >= 0
    yield from await_moment(home, home.rounds // 2)
    victims = [m for m in home.list_healthy()[1:] if m not in home.attackers]
    if not victims or world.rng.random() >= _LEAVING_SHARE:
        return
    victim = world.rng.choice(victims)
    way = world.rng.choice((*_WAYS_TO_LEAVE, "interrupt"))
    home.strike(victim, way)
    # Only a peer that has withdrawn may stay away: any other could be missing from a quorum.
    if way != "interrupt" or world.rng.random() < 0.5:
        yield from pass_time(world, world.rng.uniform(0, 3))
        home.heal(victim)
