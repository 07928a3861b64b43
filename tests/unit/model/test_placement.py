"""The placement of a LoRA base model. `tools/bench gpu offload` traces these plans."""

import pytest

from psyche_p2p.config import LoRAConfig, Quantization, RunConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.spec.lora import BaseForm, BasePrecision
from psyche_p2p.model.spec.memory import CPU, Device
from psyche_p2p.model.spec.placement import (
    Placement,
    estimate_adapter_bytes,
    estimate_least_bytes,
    estimate_ram_bytes,
    estimate_transfer_s,
    plan_placement,
)
from tests.support.model.configs import LLAMA_8B
from tests.support.paths import ROOT

GB = 10**9
GPU = Device("cuda", is_bfloat16=True)


def make_run(
    quantization: Quantization, file_bytes: int = 16 * GB, length: int = 1024
) -> RunConfig:
    config = load_run_config(ROOT / "configs" / "llama-100m.toml")
    config = with_changes(config, {"data.sequence_length": length})
    files = (f"model.safetensors {file_bytes} {'0' * 64}",)
    lora = LoRAConfig(rank=8, quantization=quantization, files=files)
    model = config.model.model_copy(update={**LLAMA_8B, "lora": lora})
    return config.model_copy(update={"model": model})


def plan(config: RunConfig, device: Device, free_gb: float, host_gb: float = 32) -> Placement:
    placement = plan_placement(config, device, round(free_gb * GB), round(host_gb * GB))
    assert placement is not None
    return placement


def test_24_gb_gpu_keeps_the_checkpoints_own_values_of_8b_resident() -> None:
    config = make_run(Quantization.NONE)
    placement = plan(config, GPU, 25)
    assert placement.form == BaseForm(BasePrecision.STORED, recomputes=True)
    assert estimate_transfer_s(config, placement) == 0


def test_a_float32_checkpoint_is_not_rounded_to_fit() -> None:
    assert plan(make_run(Quantization.NONE, 32 * GB), GPU, 25).form.offloads


@pytest.mark.slow
@pytest.mark.parametrize("quantization", Quantization)
def test_every_plan_leaves_room_for_an_audit_in_float32(quantization: Quantization) -> None:
    config = make_run(quantization)
    waits_s = []
    for free_gb in (5.4, 6, 8, 10, 12, 16, 20, 24):
        placement = plan(config, GPU, free_gb)
        form, size = placement
        confirming = estimate_adapter_bytes(
            config, 1, form._replace(recomputes=True), Device("cuda")
        )
        assert max(confirming, estimate_adapter_bytes(config, size, form, GPU)) <= free_gb * GB
        waits_s.append(estimate_transfer_s(config, placement))
    assert waits_s == sorted(waits_s, reverse=True)  # a larger card is never slower
    assert waits_s[0] > 0


def test_nothing_fits_below_the_least_memory() -> None:
    config = make_run(Quantization.NF4)
    least = estimate_least_bytes(config, GPU)
    assert plan_placement(config, GPU, least, 16 * GB) is not None
    assert plan_placement(config, GPU, least - 1, 16 * GB) is None


def test_checkpointed_inputs_go_to_the_host_only_within_its_budget() -> None:
    config = make_run(Quantization.NONE)
    ample, scarce = (plan(config, GPU, 10, host_gb) for host_gb in (64, 1))
    assert ample.form.saves_on_host
    assert not scarce.form.saves_on_host
    assert estimate_ram_bytes(config, ample) > 14 * GB  # the layers' page cache


def test_cpu_widens_the_base_if_it_can_and_would_rather_offload_than_recompute() -> None:
    config = make_run(Quantization.NONE, length=32)
    widened, stored, offloaded = (plan(config, CPU, free_gb).form for free_gb in (64, 20, 8))
    assert widened == BaseForm(BasePrecision.FLOAT32, recomputes=False)
    assert stored == BaseForm(BasePrecision.STORED, recomputes=False)
    assert offloaded.resident_layers in range(1, 32)
    assert not offloaded.recomputes
