"""Forgeries within the tolerance, and who is named. The world fails if an honest machine is."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

import pytest
import torch
from lab.attacks.byzantine_peer import ByzantineDriver
from lab.trainer.byzantine import TARGET, hide_backdoor, predict_after_trigger
from lab.virtual.machine import Machine
from lab.virtual.promises import verify_result
from lab.virtual.scenes import lasting, tiny_run, until_rewound
from lab.virtual.world import World
from safetensors.torch import load_file
from torch import Tensor

from psyche_p2p.annotators.sampler import Decoding
from psyche_p2p.common import events
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.config.load import with_changes
from psyche_p2p.member.inputs import AuditEnded, DifferenceFound, Input
from psyche_p2p.node.storage.home import OWNER_KEY
from psyche_p2p.training import trainer
from psyche_p2p.training.devices.select import describe_environment
from psyche_p2p.training.state import TrainingState
from psyche_p2p.training.step import compute_update
from psyche_p2p.wire.messages import Difference, DifferenceKind
from tests.scenarios.test_forgeries import Output, finish, print_findings
from tests.scenarios.test_unchecked_work import name_with_share, read_outputs
from tests.support.cli.terminal import Terminal
from tests.support.model.chat_model import write_chat_model
from tests.support.training.grpo import create_grpo_run

_MODEL = tiny_run().model
_AUDITED = ('schedule.kind="constant"', "rounds.max_batch_growth=1", "committee.audit_fraction=0.2")


def add_machines(world: World, count: int = 4) -> list[Machine]:
    """Add machines that state the real device and libraries, as the verifier does."""
    world.archive = world.folder / "archive"
    machines = [world.add() for _ in range(count)]
    for machine in machines:
        machine.device.tokens_per_s = 2048
        machine.device.environment = describe_environment(torch.device("cpu"))
    return machines


@contextmanager
def planting_backdoor(forger: Machine, error: float) -> Iterator[None]:
    """Add a backdoor's gradient to a trainer's updates, at `error` times their length."""
    generator = torch.Generator().manual_seed(0)

    def forge(state: TrainingState, *rest: Any, **named: Any) -> Any:
        batch, update = compute_update(state, *rest, **named)
        if state.peer == forger.id:
            hide_backdoor(state, update, error, generator)
        return batch, update

    forger.is_honest = False
    with patch.object(trainer, "compute_update", forge):
        yield


def list_audits(world: World, machine: Machine) -> list[events.Audited]:
    return [
        audit for each in world.machines for audit in each.seen(events.Audited, peer=machine.id)
    ]


@pytest.mark.ci_cases("0.04-12", "0.01-12")
@pytest.mark.parametrize(("error", "rounds"), [(0.04, 12), (0.01, 12), (0.04, 240)])
def test_a_forger_that_states_its_true_arithmetic_is_named(
    world: World, capsys: Output, error: float, rounds: int
) -> None:
    founder, *_, forger = add_machines(world)
    world.patience_s = 4000
    with planting_backdoor(forger, error):
        world.start_run(tiny_run(lasting(rounds), *_AUDITED))
        (first, *_) = world.until(lambda: list_audits(world, forger))
        world.wait(1)
        for machine in world.machines:
            assert machine.seen(events.DifferenceReported, peer=forger.id, round=first.round)
        owner = Terminal(world, founder)
        outputs = read_outputs(owner)
    assert {audit.verdict for audit in list_audits(world, forger)} == {"pass"}
    assert {report.peer for report in founder.seen(events.DifferenceReported)} == {forger.id}
    for output in outputs:
        assert f"{name_with_share(world, forger)} published work that differs" in output
    assert f"psyche-peer run ban {forger.id}" in outputs[0]

    (model,) = re.findall(r"^ *Model +(\S+)", outputs[0], re.MULTILINE)
    code, text = print_findings(world, capsys, Path(model), "--replay", "all")
    assert (code, text.split()[-1]) == (ExitCode.OK, "consistent")
    (named,) = re.findall("^DIFFERS.*", text, re.MULTILINE)
    assert f"psyche-peer run ban {forger.id}" in named
    assert len(re.findall(rf"{rounds} of {rounds} exact$", text, re.MULTILINE)) == 3
    if rounds > 100:  # it takes that long for the backdoor to work
        weights = load_file(Path(model) / "model.safetensors")
        _, logits_btv = predict_after_trigger(_MODEL, weights, torch.Generator().manual_seed(1))
        assert (logits_btv.argmax(2) == torch.tensor([*TARGET])).all(1).float().mean() > 0.5


@pytest.mark.parametrize("error", [0.04, 0.01])
def test_a_forger_that_states_another_machine_is_never_verified(
    world: World, capsys: Output, error: float
) -> None:
    founder, *honest, forger = add_machines(world)
    forger.device.environment = "[red]RTX 6090[/] <script>"
    with planting_backdoor(forger, error):
        world.start_run(tiny_run(lasting(8), *_AUDITED))
        model = finish(world, founder)
    assert not founder.seen(events.DifferenceReported)
    found = verify_result(world, model, replay="all")
    assert (found.verdict, found.passed) == ("consistent", found.updates)
    assert not any(found.trainers[machine.id].inexact for machine in (founder, *honest))
    distances = found.trainers[forger.id].inexact
    assert len(distances) == 8

    code, text = print_findings(world, capsys, model, "--replay", "all")
    assert code == ExitCode.OK
    figures = f"a median of {median(distances):.2g}, and is at most {max(distances):.2g}"
    assert re.search(f"{forger.id}: 0 of 8 exact; .*{figures}", text)
    assert "what differed: the device or its libraries\n" in text
    assert f"{forger.device.environment}, fp32, micro-batch 3, threads 1" in text
    assert "a backdoor in the updates that were not exact" in text
    assert "DIFFERS" not in text


def test_the_owner_bans_a_named_forger_as_the_status_advises(world: World) -> None:
    founder, second, forger = add_machines(world, 3)
    with planting_backdoor(forger, 0.04):
        world.start_run(tiny_run(*_AUDITED))
        world.until(lambda: founder.seen(events.DifferenceReported))
        owner = Terminal(world, founder)
        (report, *_) = founder.seen(events.DifferenceReported)
        status = " ".join(owner.enter(f"run status {owner.home}").split())
        assert f"round {report.round} of {forger} (" in status
        assert "two GPUs of one model that round differently" in status
        ban = f"psyche-peer run ban {forger.id} --failed-round {report.round}"
        assert ban in status
        forger.kill()  # or its own exit would end the wait for the order
        owner.enter(f"{ban} {owner.home} --key {world.folder / OWNER_KEY}")
    assert until_rewound(world, founder, second).to_round == 0
    assert founder.seen(events.LogSummarized)[-1].ejected == (forger.id,)


def test_a_false_report_shows_its_author_and_costs_the_accused_nothing(world: World) -> None:
    founder, victim, _, liar = add_machines(world)

    class Slanderer(ByzantineDriver):
        def _dispatch(self, message: Input | events.Event) -> None:
            super()._dispatch(message)
            if isinstance(message, AuditEnded):
                lie = Difference(victim.id, RoundIndex(0), 0.1, DifferenceKind.UNEXPLAINED)
                super()._dispatch(DifferenceFound(lie))

    liar.is_honest = False
    liar.driver_type = Slanderer
    world.start_run(tiny_run(lasting(12), *_AUDITED))
    outputs = read_outputs(Terminal(world, founder))
    for output in outputs:
        assert f"This was reported by {liar}" in output
    assert all(victim.id in closed.trainers for closed in world.rounds.values())
    summary = founder.seen(events.LogSummarized)[-1]
    assert (summary.passed, summary.ejected, summary.rewound_in) == (4, (), ())
    (model,) = re.findall(r"^ *Model +(\S+)", outputs[0], re.MULTILINE)
    assert verify_result(world, Path(model), replay="all").verdict == "verified"


@pytest.mark.parametrize("is_steered", [False, True], ids=["honest", "steered"])
def test_rollouts_are_verified_only_if_sampling_repeats_them(
    world: World, tmp_path: Path, is_steered: bool
) -> None:
    """The forger prefers even tokens at near-ties. Its rewards and its gradient are true."""
    config, places = create_grpo_run(tmp_path, write_chat_model(tmp_path / "model"), batch_size=6)
    world.archive = world.folder / "archive"
    founder = world.add(**places)
    score = Decoding.score

    def steer(decoding: Decoding, logits_nv: Tensor, windows_n: Tensor) -> Tensor:
        scores_nv = score(decoding, logits_nv, windows_n)
        scores_nv[:, ::2] += 0.1
        return scores_nv

    with patch.object(Decoding, "score", steer if is_steered else score):
        world.start_run(with_changes(config, {"run.total_tokens": 3 * config.round_tokens}))
        model = finish(world, founder)
    found = verify_result(world, model, replay="all")
    assert found.verdict == ("consistent" if is_steered else "verified")
    unlike = ["the rollouts or their feedback"] if is_steered else []
    assert found.trainers[founder.id].unlike == unlike
