"""Whole runs whose replicated state is in float16."""

import pytest
import torch
from lab.attacks.catalogue import Attack
from lab.virtual.promises import require_final_model, verify_result
from lab.virtual.scenes import continue_on, lasting, start_with_attacker, tiny_run, until_rewound
from lab.virtual.world import World
from safetensors.torch import load_file

from psyche_p2p.common import events
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import Helper
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.node.jobs.snapshots import read_offers
from psyche_p2p.runs.creation.create import pin_initial_weights
from tests.scenarios.test_audits import expect_ejection
from tests.scenarios.test_early_steps import add_slow, start
from tests.scenarios.test_inspection import Output, inspect
from tests.support.cli import shell

_FLOAT16 = 'optimizer.state_dtype="float16"'


def test_tiers_and_helpers_take_early_steps_that_replay_exactly(world: World) -> None:
    """The founder holds a slice, so its node derives the full model's first root from the seed."""
    small, full, other, helper = add_slow(world, (1, 0, 0, Helper(50)))
    start(world, 12, _FLOAT16, "committee.audit_fraction=0.2")
    results = [world.until_exit(machine) for machine in (full, other, helper, small)]
    require_final_model(world, results[2])
    assert all(machine.device.rebased_rounds for machine in world.machines)
    audits = [*full.seen(events.Audited), *other.seen(events.Audited)]
    assert {audit.peer for audit in audits} >= {small.id, helper.id}
    assert all(audit.is_exact for audit in audits)
    found = verify_result(world, results[0].newest, replay="all")
    assert (found.verdict, found.faults, found.gaps) == ("verified", [], [])


def test_finished_run_is_exported_and_continued(world: World, capsys: Output) -> None:
    world.archive = world.folder / "archive"
    founder = world.add()
    world.start_run(tiny_run(_FLOAT16, lasting(4)))
    model = world.until_exit(founder).newest
    saved = open_checkpoint(model)
    assert saved.dtype == "float16"
    exported = world.folder / "exported"
    assert shell.run("checkpoint", "export", model, exported) == ExitCode.OK
    for name, weight in load_file(exported / "model.safetensors").items():
        assert torch.equal(weight, saved.read_tensor(name).float())
    assert verify_result(world, exported, replay="all").verdict == "verified"

    config = continue_on(world, founder)
    world.until_training(founder, small := world.join(world.add(1)))
    world.expect_one_root()
    assert small.seen(events.Resynced)
    folder = founder.open_home().newest_run()
    assert folder is not None
    offer = next(each for each in read_offers(folder.snapshots) if each.tier == 0)
    assert 4 < offer.size_bytes / count_parameters(config.model) < 4.2
    report = inspect(capsys, founder.options.home, "blob", offer.blob_hash.hex(), "--json")
    assert "float16" in report
    assert "float32" not in report


def test_cheater_is_rolled_back(world: World) -> None:
    *honest, cheater = start_with_attacker(world, (0, 0, 0, 0), _FLOAT16)
    cheater.attack(Attack.NEGATED)
    expect_ejection(world, cheater)
    until_rewound(world, *honest)
    world.until_training(*honest)
    world.expect_one_root()


def test_float32_checkpoint_is_rounded_and_saturates_alike_on_all_peers(world: World) -> None:
    initial = world.folder / "initial"
    template = tiny_run(_FLOAT16)
    state = initial_state(template.model, seed=1)
    state["model.embed_tokens.weight"][255, 0] = -1e6  # of a byte that the text lacks
    write_checkpoint(initial, template.model, state)
    founder = world.add(checkpoint=initial)
    machines = [founder, world.add(1, checkpoint=initial), world.add()]
    world.start_run(pin_initial_weights(template, open_checkpoint(initial)))
    world.until_training(*machines)
    world.expect_one_root()
    for machine in machines:
        weight = machine.replica.weights["model.embed_tokens.weight"][255, 0]
        assert float(weight) == pytest.approx(-65504, rel=0.01)
