"""The summary, the report and the model card name the work that audits have not cleared."""

import asyncio
import json
import re
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
from lab.attacks.byzantine_peer import ByzantineDriver
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.scenes import lasting, start_run, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.ids import Helper, PeerId, RoundIndex, Tier
from psyche_p2p.member.effects import Effect, Train
from psyche_p2p.member.inputs import AuditEnded, Input
from psyche_p2p.node.storage.home import OWNER_KEY
from psyche_p2p.wire import Verdict
from tests.scenarios.test_audits import OFTEN
from tests.support.cli.terminal import Terminal, find_command

_BOAST = 1000


def read_outputs(terminal: Terminal) -> list[str]:
    """Wait for a peer's end, and return its summary, its report's facts and each model card."""
    summary = terminal.finish()
    (report,) = re.findall(r"Report +(.+)", summary)
    (data,) = re.findall(r'id="report">(.+?)</script>', Path(report).read_text())
    cards = [card.read_text().replace("\\", "") for card in Path(report).parent.glob("*/README.md")]
    assert cards
    return [summary, str(json.loads(data)["verified"]), *cards]


def name_with_share(world: World, machine: Machine) -> str:
    """Return how outputs must name a trainer, according to the batches that were trained."""
    samples: Counter[PeerId] = Counter()
    for trainer in world.machines:
        for trained in trainer.seen(events.Trained):
            if trainer.id in world.rounds[trained.round].trainers:
                samples[trainer.id] += trained.samples
    # A last round may add spare samples, which are no part of the budget.
    budget_samples = world.rounds[world.last_round].tokens // 32
    return f"{machine} ({samples[machine.id] / budget_samples:.1%} of the samples)"


def boast_once_audited(liar: Machine) -> None:
    """Let a trainer pass its audits, then overstate its speed and forge, which takes no time."""
    true_speed = liar.device.tokens_per_s

    class Braggart(ByzantineDriver):
        def _perform(self, effect: Effect) -> None:
            account = self.state.find_account(liar.id)
            me = self.state.find_member(liar.id)
            if isinstance(effect, Train) and me and account and account.has_passed_audits:
                if me.tokens_per_s > 10 * true_speed:
                    liar.device.tokens_per_s = _BOAST * true_speed
                    liar.attack(Attack.NEGATED)
                else:
                    stated = replace(me.join.capabilities, tokens_per_s=int(_BOAST * true_speed))
                    join = replace(me.join, capabilities=stated, nonce=liar.clock.time_ms())
                    self._send_as(liar.identity, join)
            super()._perform(effect)

    liar.driver_type = Braggart


def test_a_liar_that_passed_early_is_named_for_its_unfinished_last_audit(world: World) -> None:
    """Three trainers have no speed cap, so the liar gets more than the others can replay."""
    founder, honest, liar = (world.add() for _ in range(3))
    for machine in world.machines:
        machine.device.tokens_per_s = 40
        machine.device.evaluation_share = 0.01
    boast_once_audited(liar)
    sizes = ("rounds.global_batch_size=28", "rounds.max_round_train_s=6", lasting(40))
    world.start_run(tiny_run(*sizes, "committee.audit_fraction=0.3"))
    world.until(lambda: founder.seen(events.PhaseEntered, phase="COOLDOWN"), 1000)
    for auditor in (founder, honest):  # however long the run waits for its last audits
        auditor.device.tokens_per_s /= 100
        auditor.device.evaluation_share /= 100
    world.until(lambda: founder.seen(events.Finished), 2000)
    outputs = read_outputs(Terminal(world, founder))
    assert founder.seen(events.LogSummarized)[-1].passed == 3
    for output in outputs:
        assert name_with_share(world, liar) in output
        assert "its last rounds are not known to have passed an audit" in output

    founder.start()  # as after a failed export: it has not heard the last audits this time
    for output in read_outputs(Terminal(world, founder)):
        assert name_with_share(world, liar) in output


def test_the_best_checkpoints_card_has_the_last_audits(world: World) -> None:
    """Nobody can audit the cheater, whose later updates make the first checkpoint the best."""
    founder = world.add(helper=Helper(50))
    cheater = world.add()
    cheater.device.tokens_per_s *= 3
    cheater.turn_byzantine()
    world.start_run(tiny_run(lasting(8), "checkpoint.every_rounds=4"))
    world.until_round(3)
    cheater.attack(Attack.NEGATED)
    summary, _, *cards = read_outputs(Terminal(world, founder))
    assert "Best model" in summary
    for card in cards:
        assert name_with_share(world, cheater) in card
        assert "not finished" not in card


def test_the_only_full_peer_among_helpers_is_named(world: World) -> None:
    founder = world.add(helper=Helper(50))
    world.add(helper=Helper(50))
    cheater = world.add()
    cheater.turn_byzantine()
    cheater.attack(Attack.OTHER_TEXT)
    world.start_run(tiny_run(lasting(4)))
    for output in read_outputs(Terminal(world, founder)):
        named = name_with_share(world, cheater)
        assert f"include the work of {named}, but it has not passed an audit" in output


def start_with_full_colluders(world: World) -> list[Machine]:
    """Start a run of seven whose only two full trainers forge their work, and pass each other."""
    for _ in range(5):
        world.add(helper=Helper(50))
    colluders = [world.add(), world.add()]

    class Colluder(ByzantineDriver):
        def _dispatch(self, message: Input | events.Event) -> None:
            if isinstance(message, AuditEnded) and message.verdict is not None:
                message = replace(message, verdict=replace(message.verdict, is_failed=False))
            super()._dispatch(message)

        def _perform(self, effect: Effect) -> None:
            if isinstance(effect, Train) and effect.opened.round == 2:
                (other,) = (each.id for each in colluders if each.id != effect.slot.trainer)
                passed = AuditEnded(Verdict(other, RoundIndex(0), Tier(0)))  # without a replay
                asyncio.get_running_loop().call_soon(self._dispatch, passed)
            super()._perform(effect)

    for colluder in colluders:
        colluder.turn_byzantine()
        colluder.driver_type = Colluder
        colluder.attack(Attack.BACKDOOR)
    world.start_run(tiny_run(OFTEN, "rounds.global_batch_size=14", lasting(6)))
    return colluders


def test_two_colluders_that_alone_train_the_full_model_do_not_clear_each_other(
    world: World,
) -> None:
    colluders = start_with_full_colluders(world)
    founder = world.machines[0]
    for output in read_outputs(Terminal(world, founder)):
        assert all(re.search(rf"{colluder} \(.+? of the samples", output) for colluder in colluders)
    review = founder.seen(events.WorkReviewed)[-1]
    assert set(review.peers) == {colluder.id for colluder in colluders}
    assert set(review.findings) == {"no pass"}, "their passes of each other clear neither"


def test_an_owner_that_missed_the_end_names_the_colluders_too(world: World) -> None:
    colluders = start_with_full_colluders(world)
    founder = world.machines[0]
    world.until_round(1)
    Terminal(world, founder).stop()
    for machine in world.machines[1:]:
        world.until_exit(machine)
        machine.start(serves_result=True)
    founder.start()
    review = world.until_exit(founder).history.review
    assert review.coverage == "missed"
    assert {each.id for each in colluders} <= set(review.peers)


@pytest.mark.ci_cases("0,0,1,1", "1,0,0,0")
@pytest.mark.parametrize("tiers", ["0,0,1,1", "0,0,0,1,1,1,1", "1,0,0,0", "0,0,0,0,0,0,0"])
def test_the_owners_peer_or_more_than_f_judges_clear_each_trainer(world: World, tiers: str) -> None:
    for machine in start_run(world, map(int, tiers.split(",")), lasting(4)):
        assert world.until_exit(machine).history.review == events.WorkReviewed("complete")


@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("count", [2, 3])
def test_a_healthy_run_names_nobody(world: World, count: int) -> None:
    for machine in start_run(world, (0,) * count, lasting(4)):
        for output in read_outputs(Terminal(world, machine)):
            assert not re.search(
                "not checked|not confirmed(?! by)|failed|warning", output, re.IGNORECASE
            )


@pytest.mark.ci_cases("alone")
@pytest.mark.parametrize(
    ("tiers", "changes", "sentence"),
    [
        ((0,), (), "only one machine trained, and no other has audited its work"),
        ((0, 0), ("committee.audit_fraction=0",), "this run has no audits"),
    ],
    ids=["alone", "without-audits"],
)
def test_a_run_without_auditors_gets_one_sentence(
    world: World, tiers: tuple[int, ...], changes: tuple[str, ...], sentence: str
) -> None:
    founder, *_ = start_run(world, tiers, lasting(4), *changes)
    for output in read_outputs(Terminal(world, founder)):
        assert sentence in output
        assert output.lower().count("not checked") == 1


def test_the_owner_undoes_an_accused_trainer_as_the_summary_advises(world: World) -> None:
    """The owner's peer is a helper, and so no judge. One of the two judges shields the cheater."""
    founder = world.add(helper=Helper(50))
    _, colluder, cheater = (world.add() for _ in range(3))
    for machine, attack in ((cheater, Attack.OTHER_TEXT), (colluder, Attack.FALSE_PASS)):
        machine.turn_byzantine()
        machine.attack(attack)
    # Four machines allow for no colluder, so its earlier pass would end the last audit.
    colluder.device.replay_factor = 3.0
    world.start_run(tiny_run(OFTEN, lasting(4)))
    owner = Terminal(world, founder)
    outputs = read_outputs(owner)
    for output in outputs:
        named = name_with_share(world, cheater)
        assert f"{named} failed an audit according to another member" in output

    summary = outputs[0]
    advice = next(line for line in summary.splitlines() if "to undo it" in line)
    key = f"{owner.home} --key {world.folder / OWNER_KEY}"
    owner.enter(f"{find_command(advice, 'run continue')} {key}")
    assert world.until(lambda: founder.seen(events.PhaseEntered, phase="TRAIN")[1:])[0].rounds == 0
    owner.enter(f"{find_command(advice, 'run ban')} {key}")
    for output in read_outputs(owner):
        assert "failed an audit" not in output
    assert founder.seen(events.LogSummarized)[-1].ejected == (cheater.id,)
