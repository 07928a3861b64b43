"""A base model that is read from files: the same work as a resident one, and what can go wrong."""

import os
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from lab.gpu.meter import Meter
from lab.trainer.audited_run import make_config, make_setup

from psyche_p2p.common.errors import DiskFull, ModelError
from psyche_p2p.config import LoRAConfig, Quantization
from psyche_p2p.model.checkpoint import offload
from psyche_p2p.model.checkpoint.base_model import describe_base
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.nn import quantized
from psyche_p2p.model.spec.memory import estimate_process_bytes
from psyche_p2p.model.spec.placement import count_quantized_bytes
from psyche_p2p.node.jobs.trainer_client import TrainerClient, TrainerProcess
from psyche_p2p.runs.creation.lora_defaults import with_quantization
from psyche_p2p.training.ipc.messages import Evaluate, UpdateStored
from tests.support.model.pretrained_models import (
    FAMILIES,
    LORA_FAMILIES,
    MULTIMODAL,
    UNTIERED_FAMILIES,
    make_pretrained_model,
)
from tests.support.training.gpu.scenes import SCENES, Peer, Run, Stage, order_training
from tests.support.training.offloading import open_offloaded, require_same_work


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage("cpu", Meter(0), tmp_path)


def make_run(
    stage: Stage,
    family: str,
    quantization: Quantization,
    dtype: torch.dtype = torch.bfloat16,
    **sizes: Any,
) -> Run:
    folder = stage.folder / "model"
    make_pretrained_model(family, **sizes).to(dtype).save_pretrained(folder)
    stored = open_checkpoint(folder)
    lora = LoRAConfig(rank=2, quantization=quantization, files=describe_base(stored))
    model = stored.config.model_copy(update={"lora": lora, "max_tier": 0})
    return make_config("adamw").model_copy(update={"model": model}), {"base": str(folder)}


@pytest.mark.ci_cases("llama", "gemma3_text", "qwen3_moe")
@pytest.mark.parametrize("family", [*FAMILIES, *UNTIERED_FAMILIES, *LORA_FAMILIES, *MULTIMODAL])
def test_offloaded_and_resident_trainers_publish_the_same_blob_and_pass_each_others_audits(
    stage: Stage, family: str
) -> None:
    config, options = make_run(stage, family, Quantization.NONE)
    for quantization in Quantization:
        require_same_work(stage, (with_quantization(config, quantization), options), "cpu")


@pytest.mark.parametrize("dtype", [torch.float16, torch.float32])
def test_the_checkpoints_own_values_are_not_rounded_in_slices_either(
    stage: Stage, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quantized, "WEIGHTS_AT_ONCE", 1)
    run = make_run(stage, "qwen3", Quantization.NONE, dtype, intermediate_size=160)
    require_same_work(stage, run, "cpu")


def test_first_round_in_nf4_does_not_wait_for_bitsandbytes(stage: Stage) -> None:
    run = make_run(stage, "llama", Quantization.NF4)
    peer = Peer(stage, run, device="cpu")
    quantized.choose_nf4_backend.cache_clear()
    peer.trainer.warm_up()
    chosen = quantized.choose_nf4_backend.cache_info().misses
    peer.train(order_training(run[0], 0))
    assert quantized.choose_nf4_backend.cache_info().misses == chosen == 1


@pytest.mark.ci_cases("nf4")
@pytest.mark.parametrize("quantization", Quantization)
def test_dpo_and_its_reference_pass_offload(stage: Stage, quantization: Quantization) -> None:
    config, options = SCENES["dpo"].make_run(stage)
    require_same_work(stage, (with_quantization(config, quantization), options), "cpu")


@pytest.mark.parametrize(("scene", "passes"), [("packed-chats", 1), ("dpo", 2)])
def test_evaluation_reads_the_base_once_for_a_micro_batch_and_keeps_each_samples_loss(
    stage: Stage, scene: str, passes: int
) -> None:
    run = SCENES[scene].make_run(stage)
    together, singly = (Peer(stage, run, device="cpu", micro_batch=size) for size in (2, 1))
    for peer in (together, singly):  # initial adapters would make DPO's loss a constant
        for weight in peer.state.masters.values():
            weight.normal_(std=0.1, generator=torch.Generator().manual_seed(0))
    calls: list[object] = []
    together.state.model.model.register_forward_hook(lambda *_: calls.append(None))
    losses = together.ask(Evaluate(2)).sample_losses
    assert len(calls) == passes
    assert len(set(losses)) == 2
    assert losses == pytest.approx(singly.ask(Evaluate(2)).sample_losses, rel=1e-4)


def test_an_unquantized_base_needs_no_copy(stage: Stage) -> None:
    run = make_run(stage, "llama", Quantization.NONE)
    open_offloaded(stage, run, device="cpu", quantized_dir=stage.folder / "quantized")
    assert not (stage.folder / "quantized").exists()


def test_quantized_base_is_written_once_and_again_if_it_is_damaged(stage: Stage) -> None:
    run = make_run(stage, "llama", Quantization.NF4)
    folder = stage.folder / "quantized"

    def start() -> Path:
        open_offloaded(stage, run, device="cpu", quantized_dir=folder)
        (path,) = folder.iterdir()
        return path

    path = start()
    first = path.stat()
    content = path.read_bytes()
    assert 0 < first.st_size - count_quantized_bytes(run[0].model) < 1000  # padding and checksum
    assert start().stat().st_mtime_ns == first.st_mtime_ns
    path.write_bytes(bytes([content[0] ^ 1]) + content[1:])
    (folder / ".left-by-a-kill").touch()
    assert start().read_bytes() == content


def test_the_node_learns_of_every_file_that_the_base_comes_from(stage: Stage) -> None:
    run = make_run(stage, "llama", Quantization.NF4)
    peer = Peer(stage, run, device="cpu", quantized_dir=stage.folder / "quantized")
    names = [Path(stamp.path).name for stamp in peer.trainer.ready(0.0).base_stamps]
    assert names == ["config.json", "model.safetensors", "base.nf4"]


def test_quantized_file_of_another_base_is_not_used(stage: Stage) -> None:
    folder = stage.folder / "quantized"
    contents = set()
    for dtype in (torch.bfloat16, torch.float16):  # the same shapes, and other values
        run = make_run(stage, "llama", Quantization.NF4, dtype)
        Peer(stage, run, device="cpu", quantized_dir=folder)
        contents.add((folder / "base.nf4").read_bytes()[:-32])
    assert len(contents) == 2


def test_a_base_that_changes_while_it_is_quantized_leaves_no_file(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = make_run(stage, "llama", Quantization.NF4)

    def touch_and_quantize(*arguments: Any) -> quantized.Matrix:
        os.utime(stage.folder / "model" / "model.safetensors", ns=(0, 0))
        return quantized.quantize(*arguments)

    monkeypatch.setattr(offload, "quantize", touch_and_quantize)
    with pytest.raises(ModelError, match="was changed while it was quantized"):
        Peer(stage, run, device="cpu", quantized_dir=stage.folder / "quantized")
    assert not list((stage.folder / "quantized").iterdir())


def test_too_little_disk_is_said_before_quantizing(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = make_run(stage, "llama", Quantization.NF4)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1000))
    monkeypatch.delattr(offload, "quantize")
    with pytest.raises(DiskFull, match=r"^the quantized base model takes .* free; free some"):
        Peer(stage, run, device="cpu", quantized_dir=stage.folder / "quantized")


@pytest.mark.nightly
async def test_truncated_base_file_stops_the_peer_with_one_line_after_sigbus(stage: Stage) -> None:
    """A real trainer process, which offloads because of its --max-memory."""
    sizes = {"hidden_size": 1024, "intermediate_size": 4096, "num_hidden_layers": 6}
    config, options = make_run(stage, "qwen2", Quantization.NONE, torch.bfloat16, **sizes)
    limit_bytes = estimate_process_bytes(config.model) + 205 * 10**6
    setup = replace(make_setup(stage.folder, config, 0, **options), max_memory_bytes=limit_bytes)
    path = stage.folder / "model" / "model.safetensors"
    async with TrainerClient(TrainerProcess, setup) as trainer:
        assert (await trainer.started()).offloaded_layers
        assert isinstance(await trainer.ask(order_training(config, 0, samples=1)), UpdateStored)
        os.truncate(path, 0)
        for command in (order_training(config, 0, 1, samples=1), Evaluate(1)):
            with pytest.raises(ModelError, match=r"^the base model's file .* was changed.*again"):
                await trainer.ask(command)
        assert trainer.restarts == 0
