"""A convict with a small share is ejected without a rollback, unless the owner orders one."""

import re

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.scenes import continue_on, lasting, order, start_run, tiny_run, until_rewound
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.node.jobs.evaluation import Evaluator
from psyche_p2p.observe.summary import describe_verified
from psyche_p2p.wire.messages import OwnerAction
from tests.scenarios.test_audits import OFTEN, expect_ejection


def start_with_light_cheater(world: World, *changes: str) -> tuple[Machine, Machine]:
    """Start a run of two, whose second machine trains a twelfth of the samples, on other text."""
    founder, cheater = world.add(), world.add()
    founder.device.tokens_per_s *= 11
    cheater.turn_byzantine()
    cheater.attack(Attack.OTHER_TEXT)
    world.start_run(tiny_run(*changes))
    return founder, cheater


def test_the_owner_undoes_a_light_cheater_as_the_log_advises(world: World) -> None:
    founder, cheater = start_with_light_cheater(world, OFTEN)
    expect_ejection(world, cheater)
    world.pass_rounds(3)
    assert not founder.seen(events.Rewound)
    (advised,) = re.findall(r"psyche-peer run rewind (\d+)", "\n".join(founder.log))
    order(world, OwnerAction.REWIND, round=int(advised))
    assert until_rewound(world, founder).to_round == 0
    assert not founder.seen(events.LogSummarized)[-1].kept_peers


def test_a_result_names_a_light_cheater_and_how_to_continue_without_it(world: World) -> None:
    # The run outlasts the conviction: one in the last audits would undo the failed round.
    founder, cheater = start_with_light_cheater(world, OFTEN, lasting(24))
    expect_ejection(world, cheater)
    result = world.until_exit(founder)
    assert (result.is_finished, result.rewinds) == (True, ())
    card = (result.newest / "README.md").read_text().replace("\\", "")
    assert re.search(r"machine-1 \([\d.]+% of the samples\) was convicted of cheating", card)
    *_, fact = describe_verified(result.history, result.history.verification.count_run())
    (advised,) = re.findall(r"psyche-peer run continue --round (\d+)", fact.value)
    assert continue_on(world, founder, at_most=int(advised)).resume.round == 0
    assert world.until_exit(founder).is_finished


def test_a_returning_visitor_undoes_nothing(world: World) -> None:
    """It works once, and returns much later with one false update."""
    (founder,) = start_run(world, (0,), OFTEN)
    world.until_round(0)
    visitor = world.add()
    visitor.turn_byzantine()
    code = world.invite()

    def visit() -> None:
        world.join(visitor, code)
        world.until(lambda: visitor.id in world.rounds[world.last_round].trainers)
        visitor.interrupt()
        world.until_exit(visitor)

    visit()
    world.pass_rounds(40)
    visitor.attack(Attack.OTHER_TEXT)
    visit()
    world.until(lambda: founder.seen(events.LogSummarized, convicted=(visitor.id,)))
    world.pass_rounds(3)
    assert not founder.seen(events.Rewound)
    assert founder.seen(events.WorkKept, peer=visitor.id)


def test_a_convicts_loss_spike_stops_no_honest_peer(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The narrow peer cannot audit the cheater, and sees only the loss."""
    founder, narrow, cheater = world.add(), world.add(1), world.add()
    founder.device.tokens_per_s *= 10
    cheater.turn_byzantine()
    world.start_run(tiny_run("checkpoint.every_rounds=1"))
    world.until_round(4)
    cheater.attack(Attack.GRADIENT_ASCENT)
    world.pass_rounds(1)
    watch = Evaluator._watch_heldout

    def watch_spike(evaluator: Evaluator, loss: float, own: dict[int, float]) -> None:
        """Add the spike, which a light cheater's clipped updates cannot cause in this model."""
        watch(evaluator, loss + 10, {sample: value + 10 for sample, value in own.items()})

    monkeypatch.setattr(Evaluator, "_watch_heldout", watch_spike)
    expect_ejection(world, cheater)
    world.pass_rounds(4)
    world.until_training(founder, narrow)
    assert not founder.seen(events.Rewound)
