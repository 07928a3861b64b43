"""Archives that peers keep through faults, and what `verify` finds in them."""

import errno
import json
import shutil
import tracemalloc
from collections.abc import Iterable
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.promises import verify_result
from lab.virtual.scenes import (
    ADAMW,
    SHORT_EPOCHS,
    continue_on,
    lasting,
    order,
    start_run,
    tiny_run,
    until_rewound,
)
from lab.virtual.world import World
from safetensors.torch import load_file, save_file
from torch import Tensor

from psyche_p2p import Verification
from psyche_p2p.annotators.targets import make_targets
from psyche_p2p.codec import Quantized, Stripe
from psyche_p2p.common import events
from psyche_p2p.common.ids import Helper
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.node.archiver import Archiver
from psyche_p2p.node.permission import disk
from psyche_p2p.optim.aggregation import WeightedMean
from psyche_p2p.runs.progress import Progress, Tracker
from psyche_p2p.runs.result import Stamp, export_result, find_stamp
from psyche_p2p.runs.verification.history import read_lineage
from psyche_p2p.training.audits.past import HeldWeights
from psyche_p2p.wire.messages import Amendment, OwnerAction
from tests.support.model.chat_model import write_chat_model
from tests.support.model.pretrained_models import make_pretrained_run
from tests.support.training.grpo import create_grpo_run

_SHARDED = "committee.group_size=2"
_NO_AUDITS = "committee.audit_fraction=0.0"


@pytest.fixture(autouse=True)
def archive(world: World) -> Path:
    world.archive = world.folder / "archive"
    return world.archive


def require_verified(world: World, model: Path, **options: Any) -> Verification:
    found = verify_result(world, model, **{"replay": "all"} | options)
    verdict = "spot-checked" if "replay" in options else "verified"
    assert (found.verdict, found.faults, found.gaps) == (verdict, [], [])
    return found


def start_with_witness(world: World, tiers: Iterable[int], *changes: str) -> list[Machine]:
    """Start a run whose last machine is a witness, and keeps the only archive."""
    machines = [world.add(tier, archive=None) for tier in tiers]
    machines.append(world.add(None, archive=world.archive))
    world.start_run(tiny_run(*changes))
    return machines


def finish_all(world: World) -> Any:
    """Let all running peers end, and return the first machine's result."""
    running = [machine for machine in world.machines if machine.is_running]
    return [world.until_exit(machine) for machine in running][0]  # noqa: RUF015


def has_line(lines: list[str], *parts: str) -> bool:
    return any(all(part in line for part in parts) for line in lines)


@pytest.mark.ci_cases("adamw")
def test_witness_archives_shards_and_fetches_what_it_missed(
    world: World, optimizer: tuple[str, ...], archive: Path
) -> None:
    *_, witness = start_with_witness(world, (0, 0, 0, 1), _SHARDED, lasting(12), *optimizer)
    world.until_round(2)
    witness.kill()
    world.pass_rounds(4)
    witness.start()
    model = finish_all(world).newest
    assert witness.has_logged("its updates can reveal the training data")
    require_verified(world, model)

    (updates,) = archive.glob("*/updates")
    shutil.rmtree(updates)
    found = verify_result(world, model, replay=3)
    assert found.verdict == "incomplete"
    assert has_line(found.proved, "the weights", "are the run's, at"), "the sums give them"


@pytest.mark.nightly
def test_others_stay_until_a_slow_archive_has_the_last_round(world: World) -> None:
    *_, witness = start_with_witness(world, (0, 0, 0, 0), _SHARDED, _NO_AUDITS, lasting(4))
    witness.link.down_mbit = 0.1
    require_verified(world, finish_all(world).newest, replay=1)


@pytest.mark.nightly
def test_blocks_that_a_returning_peer_skips_are_fetched(world: World) -> None:
    changes = (*SHORT_EPOCHS, _NO_AUDITS, lasting(30))
    *_, witness = start_with_witness(world, (0, 0, 0), *changes)
    world.until_round(1)
    witness.kill()
    world.until_round(26)
    witness.start()
    require_verified(world, finish_all(world).newest, replay=1)


def test_gap_is_reported_while_the_run_goes_on(world: World) -> None:
    founder = world.add(archive=None)
    founder.device.tokens_per_s /= 4
    world.start_run(tiny_run())
    world.until_round(5)
    (pin,) = founder.options.home.glob("runs/*/store/pins/*03/*")
    (pin.parents[2] / "blobs" / pin.name[:2] / pin.name).unlink()
    witness = world.join(world.add(None, archive=world.archive))
    world.until(lambda: witness.has_logged("the archive has a gap round=3"), 60)
    founder.interrupt()
    found = verify_result(world, world.until_exit(founder).newest, replay=0)
    assert found.verdict == "incomplete"
    assert has_line(found.gaps, "round 3", pin.name)


@pytest.mark.parametrize("is_shared", [False, True], ids=["unwritable", "shared and nearly full"])
def test_archive_stops_and_its_peer_trains_on(
    world: World, archive: Path, is_shared: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder = world.add()
    if is_shared:  # as if other programs had taken the space that the store counts on
        monkeypatch.setattr(disk, "limit_to_disk", lambda *_: shutil.disk_usage(world.folder).total)
    else:
        archive.touch()
    world.start_run(tiny_run(lasting(4)))
    assert world.until_exit(founder).is_finished
    assert founder.has_logged("the archive has stopped")


def test_disk_that_fills_up_leaves_an_incomplete_archive(world: World) -> None:
    (founder,) = start_run(world, [0], lasting(6))
    world.until_round(2)
    full = OSError(errno.ENOSPC, "No space left on device")
    with patch("psyche_p2p.node.archiver.write_atomically", side_effect=full):
        result = world.until_exit(founder)
    assert result.is_finished
    assert founder.has_logged("the archive has stopped")
    assert verify_result(world, result.newest, replay=1).verdict == "incomplete"


def test_helper_rollback_amendment_and_successor(world: World, archive: Path) -> None:
    founder, helper = world.add(), world.add(helper=Helper(50))
    world.start_run(tiny_run(*ADAMW))
    world.until_round(3)
    order(world, OwnerAction.REWIND, round=0)
    undone = until_rewound(world, founder)
    world.until_training(founder, helper)
    order(world, OwnerAction.AMEND, amendment=Amendment(learning_rate=0.001))
    world.until(lambda: founder.seen(events.Amended))
    world.pass_rounds(2)
    founder.interrupt()
    stopped = world.until_exit(founder)
    *_, model = export_result(stopped, world.folder)
    found = require_verified(world, model)
    kept = stopped.rounds - undone.round - 1
    assert has_line(found.proved, f"{stopped.rounds} rounds ({kept} kept after rollbacks)")
    assert has_line(found.not_excluded, "the log is not finished")

    helper.kill()
    (first,) = archive.iterdir()
    config = continue_on(world, founder)
    world.until(lambda: founder.seen(events.Applied, param_round=config.resume.round + 3))
    founder.interrupt()
    *_, model = export_result(world.until_exit(founder), world.folder)
    assert len(require_verified(world, model).runs) == 2

    shutil.rmtree(first)
    found = verify_result(world, model, replay=1)
    assert has_line(found.gaps, f"lacks run {first.name}")
    assert has_line(found.proved, "are the run's"), "from the archived initial state"


def test_successor_completes_the_archive_that_a_crash_has_cut_short(world: World) -> None:
    (founder,) = start_run(world, [0])
    world.until_round(2)
    with patch.object(Archiver, "_copy_blocks"):  # it falls behind
        world.pass_rounds(3)
        founder.kill()
    config = continue_on(world, founder)
    world.until(lambda: founder.seen(events.Applied, param_round=config.resume.round + 2))
    founder.interrupt()
    *_, model = export_result(world.until_exit(founder), world.folder)
    assert len(require_verified(world, model).runs) == 2


def test_weights_that_the_run_has_rolled_back_are_not_verified(world: World, archive: Path) -> None:
    (founder,) = start_run(world, [0])
    world.until_round(3)
    founder.interrupt()
    *_, model = export_result(world.until_exit(founder), world.folder)
    model = shutil.copytree(model, world.folder / "early")
    require_verified(world, model)
    founder.start()
    world.pass_rounds(1)
    order(world, OwnerAction.REWIND, round=0)
    rewound = until_rewound(world, founder)
    founder.interrupt()
    world.until_exit(founder)
    assert verify_result(world, model, replay=1).gaps == ["the run has rolled these weights back"]

    stamp = find_stamp(model)
    assert stamp is not None
    assert not read_lineage(archive, Stamp(stamp.run, rewound.round + 1))[-1].is_undone
    assert read_lineage(archive, Stamp(stamp.run, rewound.round))[-1].is_undone, (
        "the last before it"
    )


def test_honest_work_in_bf16_passes(world: World) -> None:
    with patch(
        "psyche_p2p.training.state.best_precision", return_value=Precision.BFLOAT16
    ) as chosen:
        start_run(world, (0, 1), lasting(4))
        model = finish_all(world).newest
    assert chosen.called
    require_verified(world, model)


def test_updates_are_drawn_by_their_samples(world: World, archive: Path) -> None:
    _, slow = world.add(), world.add()
    slow.device.tokens_per_s /= 4
    world.start_run(tiny_run(_NO_AUDITS, lasting(6)))
    model = finish_all(world).newest
    (run,) = read_lineage(archive, None)
    sizes = sorted(blob.batch.size for each in run.list_rounds() for blob in each.closed.accepted)
    assert sizes[0] < sizes[-4]
    # With equal luck for all updates, their weights alone decide.
    with (
        patch("secrets.SystemRandom.random", return_value=0.5),
        patch("psyche_p2p.runs.verification.verify.HeldWeights", wraps=HeldWeights) as held,
    ):
        require_verified(world, model, replay=7)
    # Four go by their samples, one by the length of its step, and two are uniform.
    drawn = sorted(call.args[2].update.batch.size for call in held.call_args_list)
    assert (len(drawn), drawn[3:]) == (7, sizes[-4:])


def test_every_false_update_that_stayed_is_named(world: World) -> None:
    _, cheater = world.add(), world.add()
    cheater.turn_byzantine()
    cheater.attack(Attack.NEGATED)
    world.start_run(tiny_run(_NO_AUDITS, lasting(4)))
    found = verify_result(world, finish_all(world).newest, replay="all")
    assert found.verdict == "refuted"
    named = [fault.partition(" is false")[0] for fault in found.faults]
    assert named == [f"round {index}: the update of {cheater.id}" for index in range(4)]


def test_false_targets_are_named_with_their_teacher(world: World) -> None:
    def reverse(model: Transformer, tokens_bt: Tensor, *rest: Any, **settings: Any) -> Any:
        return make_targets(model, tokens_bt.flip(1), *rest, **settings)

    taught = ("distillation.enabled=true", "distillation.start_round=0")
    with patch("psyche_p2p.training.targets_io.make_targets", reverse):
        teacher, _ = start_run(world, (0, 1), _NO_AUDITS, lasting(5), *taught)
        model = finish_all(world).newest
    found = verify_result(world, model, replay="all")
    assert found.verdict == "refuted"
    assert all(f"the teaching of {teacher.id} is false" in fault for fault in found.faults)


@pytest.mark.nightly
def test_memory_does_not_grow_with_the_rounds(world: World) -> None:
    world.patience_s *= 20
    start_run(world, [0], lasting(4 * 130))
    model = finish_all(world).newest
    used: list[int] = []

    def track(_label: str, _steps: int) -> Tracker:
        tracemalloc.start()
        return nullcontext(lambda _: used.append(tracemalloc.get_traced_memory()[0]))

    verify_result(world, model, replay=0, progress=Progress(track_steps=track))
    tracemalloc.stop()
    # The first half fills the cache of blob headers.
    assert max(used[390:]) - max(used[260:390]) < 130 * 1000


def test_forged_root_that_the_run_accepted_is_refuted(world: World) -> None:
    (founder,) = start_run(world, [0], lasting(4))
    world.until(lambda: founder.seen(events.Applied, param_round=1))
    founder.device.bit_flips = 1
    found = verify_result(world, finish_all(world).newest, replay=0)
    assert found.verdict == "refuted"
    assert has_line(found.faults, "round ", "the log's root")


def test_false_sum_that_the_run_accepted_is_refuted(world: World) -> None:
    compute = WeightedMean.compute

    def reduce(mean: WeightedMean, stripe: Stripe, bits: float) -> Quantized:
        with patch.object(mean, "compute", lambda *given: -compute(mean, *given)):
            return honest(mean, stripe, bits)

    honest = WeightedMean.reduce
    with patch.object(WeightedMean, "reduce", reduce):  # on all peers
        start_run(world, (0, 0, 0, 0), _SHARDED, lasting(4))
        model = finish_all(world).newest
    found = verify_result(world, model, replay=0)
    assert found.faults == ["round 0: the sum of shard 0 does not follow from its updates"]


def test_archived_initial_weights_count_only_if_they_are_the_bases(world: World) -> None:
    template = _shorten(make_pretrained_run(world.folder, "llama"))
    data, checkpoint = world.folder / "tokens", world.folder / "run" / "checkpoint"
    world.add(data_dir=data, checkpoint=checkpoint, archive=None)
    world.add(None, archive=world.archive)
    world.start_run(template)
    model = finish_all(world).newest
    unproved = verify_result(world, model, replay=1)
    assert (unproved.verdict, unproved.passed) == ("incomplete", 1)
    assert has_line(unproved.gaps, "origin of the initial state is unproved")
    base = world.folder / "known"
    found = require_verified(world, model, base=str(base))
    assert has_line(found.proved, f"the model in {base}, with its FFN neurons in another order")

    # Each of these bases has all the values of the run's start, but computes something else.
    (base / "psyche.json").unlink(missing_ok=True)
    path = base / "model.safetensors"
    original = {name: tensor.clone() for name, tensor in load_file(path).items()}
    for matrix in ("mlp.up_proj", "self_attn.q_proj"):
        name = f"model.layers.0.{matrix}.weight"
        save_file(original | {name: original[name].flip(0)}, path)
        assert verify_result(world, model, replay=1, base=str(base)).gaps == unproved.gaps

    (initial,) = world.folder.glob("archive/*/initial")
    shutil.rmtree(initial)
    assert verify_result(world, model, replay=1).verdict == "incomplete"
    require_verified(world, model, base=str(checkpoint))


def test_adapter_is_exact_and_its_merge_within_rounding(world: World) -> None:
    template = _shorten(make_pretrained_run(world.folder, "llama", lora=4))
    world.add(data_dir=world.folder / "tokens", base=str(world.folder / "known"))
    world.start_run(with_changes(template, {"schedule.learning_rate": 1e-2}))
    list(export_result(finish_all(world), world.folder))
    adapter, merged = world.folder / "adapter", world.folder / "model"
    found = require_verified(world, adapter)
    assert has_line(found.proved, f"the run adapts the model in {world.folder / 'known'}")
    assert verify_result(world, adapter, base="").verdict == "incomplete"

    settings = json.loads((adapter / "adapter_config.json").read_text())
    (hidden := adapter / ".cache").mkdir()
    for name, verdict in ((str(hidden), "incomplete"), ("stranger/model", "refuted")):
        text = json.dumps(settings | {"base_model_name_or_path": name}, indent=2)
        (adapter / "adapter_config.json").write_text(text + "\n")
        assert verify_result(world, adapter, replay=1).verdict == verdict

    path = merged / "model.safetensors"
    original = path.read_bytes()
    weight = load_file(path)["model.layers.0.self_attn.q_proj.weight"].clone()
    rounded = torch.nextafter(weight, torch.ones(()))
    for changed, verdict in ((rounded, "verified"), (weight * 1.0001, "refuted")):
        path.write_bytes(original.replace(weight.numpy().tobytes(), changed.numpy().tobytes()))
        assert verify_result(world, merged, replay="all").verdict == verdict


def test_reward_runs_only_if_the_verifier_gives_it(world: World, tmp_path: Path) -> None:
    config, places = create_grpo_run(tmp_path, write_chat_model(tmp_path / "model"), batch_size=6)
    world.add(**places)
    world.start_run(with_changes(config, {"run.total_tokens": 3 * config.round_tokens}))
    model = finish_all(world).newest
    require_verified(world, model)
    found = verify_result(world, model, reward=None)
    assert found.verdict == "incomplete"
    assert has_line(found.gaps, "--reward")


def _shorten(template: RunConfig) -> RunConfig:
    short = with_changes(template, {"data.sequence_length": 16, "schedule.warmup_tokens": 0})
    return with_changes(short, {"run.total_tokens": 3 * short.round_tokens})
