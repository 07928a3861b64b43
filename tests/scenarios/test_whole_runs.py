"""Runs of every shape, from the founding to the finished model."""

import shutil
from typing import Any
from unittest.mock import patch

import pytest
import torch
from lab.virtual.machine import Machine
from lab.virtual.promises import verify_result
from lab.virtual.scenes import (
    ADAMW,
    lasting,
    start_run,
)
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.checkpoint.reader import load_model, open_checkpoint, plan_load
from psyche_p2p.runs import audit
from psyche_p2p.training.state import open_training_state
from tests.support.model.pretrained_models import make_pretrained_run

_ROUNDS = 8
_SHAPES = {
    "mostly small tiers": ((0, 1, 2), ()),
    "mostly small tiers, adamw": ((0, 1, 2), ADAMW),
    "local steps": ((0, 1), ("optimizer.local_steps=2",)),
    "signs without overlap": ((0, 1), (*ADAMW, "optimizer.overlap=false", "optimizer.bits=1")),
    "experts": ((0, 1), ("model.num_experts=4",)),
    "experts, adamw": ((0, 1), (*ADAMW, "model.num_experts=4")),
}


@pytest.fixture(autouse=True)
def _keep_archive(world: World) -> None:
    world.archive = world.folder / "archive"


def finish(world: World, trainers: list[Machine], **verify_options: Any) -> list[Any]:
    """Let the run end, with each trainer in every round and a lower loss; return their results."""
    results = [world.until_exit(machine) for machine in trainers]
    assert {(result.is_finished, result.rounds) for result in results} == {(True, _ROUNDS)}
    finals = [machine.seen(events.Applied, param_round=_ROUNDS)[0].roots for machine in trainers]
    assert len({roots[0] for roots in finals}) == 1, "the world has compared the larger tiers"
    everyone = {machine.id for machine in trainers}
    assert all(set(closed.trainers) == everyone for closed in world.rounds.values())
    first, *_, last = trainers[0].seen(events.Evaluated, tier=0)
    assert last.loss < first.loss
    if world.archive is not None:
        found = verify_result(world, results[0].newest, replay=4, **verify_options)
        assert found.verdict == "spot-checked", found
    return results


@pytest.mark.ci_cases("adamw")
def test_each_sample_is_trained_once_by_a_teacher_or_its_student(
    world: World, optimizer: tuple[str, ...]
) -> None:
    *trainers, witness = start_run(
        world, (0, 1, None), *optimizer, lasting(_ROUNDS), "distillation.enabled=true"
    )
    finish(world, trainers)
    assert world.until_exit(witness) is None
    assert witness.seen(events.Attested)
    assert trainers[1].has_logged("distillation stats")
    batches = [event for machine in trainers for event in machine.seen(events.Trained)]
    samples = sorted(
        index for b in batches for index in range(b.batch_start, b.batch_start + b.samples)
    )
    assert samples == list(range(12 * _ROUNDS))


@pytest.mark.ci_cases("local steps", "experts, adamw")
@pytest.mark.parametrize("shape", _SHAPES)
def test_run_finishes(world: World, shape: str) -> None:
    tiers, changes = _SHAPES[shape]
    finish(world, start_run(world, tiers, lasting(_ROUNDS), *changes))


def test_lora_on_a_quantized_base_that_one_peer_has_cached(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    template = make_pretrained_run(world.folder, "llama", lora=4)
    files: dict[str, Any] = {
        "data_dir": world.folder / "tokens",
        "base": str(world.folder / "known"),
    }
    cache = world.folder / "cache"
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(cache))
    snapshot = cache / "models--acme--known" / "snapshots" / ("0" * 40)
    shutil.copytree(world.folder / "known", snapshot)
    (snapshot / "vocab.json").write_text("{}")  # the run does not pin it
    trainers = [world.add(**files), world.add(**files), world.add(data_dir=files["data_dir"])]
    changes = {
        "schedule.learning_rate": 1e-2,
        "model.lora.quantization": "nf4",
        "model.pretrained.name": "acme/known",
    }
    world.start_run(with_changes(_shorten(template), changes))
    cached = finish(world, trainers)[-1]  # neither a hub nor a peer has offered the model
    assert (cached.base / "model.safetensors").samefile(snapshot / "model.safetensors")
    assert (cached.newest / "tokenizer.json").exists()
    assert not (cached.newest / "vocab.json").exists()
    with patch.object(audit, "open_training_state", wraps=open_training_state) as opened:
        report = audit.audit_run(trainers[0].options.home, round_index=2, **files)
    assert [each.verdict for each in report.trainers] == ["pass"] * 3
    assert opened.call_count == 1, "the base is opened once for all trainers"


@pytest.mark.nightly
def test_joiner_ends_with_a_pretrained_model_that_transformers_loads(world: World) -> None:
    from transformers import AutoModelForCausalLM

    template = make_pretrained_run(world.folder, "qwen3")
    data, checkpoint = world.folder / "tokens", world.folder / "run" / "checkpoint"
    trainers = [world.add(data_dir=data, checkpoint=checkpoint), world.add(1, data_dir=data)]
    world.start_run(_shorten(template))
    tokens_bt, tokenizer = torch.arange(40).view(2, 20), (checkpoint / "tokenizer.json").read_text()
    for result in finish(world, trainers, base=str(world.folder / "known")):
        assert (result.newest / "tokenizer.json").read_text() == tokenizer
        with torch.no_grad():
            theirs = AutoModelForCausalLM.from_pretrained(result.newest)(tokens_bt).logits
            ours = load_model(plan_load(open_checkpoint(result.newest)))(tokens_bt)
        torch.testing.assert_close(theirs, ours, rtol=1e-4, atol=1e-4)


def _shorten(template: RunConfig) -> RunConfig:
    short = with_changes(template, {"data.sequence_length": 16, "schedule.warmup_tokens": 0})
    return with_changes(short, {"run.total_tokens": _ROUNDS * short.round_tokens})
