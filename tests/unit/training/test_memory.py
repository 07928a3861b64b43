"""Memory estimates and checks: a refusal names the tier or precision that fits."""

import os
import sys
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import torch
from lab.trainer.commands import make_train

from psyche_p2p.common.errors import ResourceError
from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.config import LoRAConfig, RunConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.nn.quantized import QuantizedLinear, choose_nf4_backend, quantize
from psyche_p2p.model.nn.transformer import Transformer, initial_model, model_from_state
from psyche_p2p.model.spec import memory as estimates
from psyche_p2p.model.spec.lora import BasePrecision
from psyche_p2p.model.spec.memory import (
    Device,
    estimate_bytes,
    estimate_sample_bytes,
)
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.node.permission.footprint import estimate_peer_bytes
from psyche_p2p.training.devices import memory
from psyche_p2p.training.devices.memory import (
    choose_placement,
    choose_recomputation,
    largest_micro_batch,
    require_memory,
    return_freed_memory,
)
from psyche_p2p.training.state import TrainingState, open_training_state, settle_setup
from psyche_p2p.training.trainer import Trainer
from tests.support.model.configs import LLAMA_8B, tiny_config
from tests.support.model.pretrained_models import (
    FAMILIES,
    UNTIERED_FAMILIES,
    store_pretrained_model,
)
from tests.support.paths import ROOT
from tests.support.training.teams import make_setup

CONFIGS = ROOT / "configs"
CPU = torch.device("cpu")
GPU, BF16_GPU = torch.device("cuda"), Device("cuda", is_bfloat16=True)


@pytest.fixture(autouse=True)
def _gpus_have_bf16(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "is_bfloat16_fast", lambda _: True)


@pytest.fixture
def config() -> RunConfig:
    return load_run_config(CONFIGS / "llama-100m.toml")


def with_memory(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    monkeypatch.setattr(memory, "available_bytes", lambda _device: count)


def test_a_larger_tier_or_batch_needs_more(config: RunConfig) -> None:
    needs = [estimate_bytes(config, Tier(tier), 1) for tier in (0, 1, 2)]
    assert needs == sorted(needs, reverse=True)
    assert len(set(needs)) == 3
    assert estimate_bytes(config, Tier(0), 2) > needs[0]


def test_only_cuda_keeps_the_replica_out_of_its_memory(config: RunConfig) -> None:
    devices = (BF16_GPU, Device("mps", is_bfloat16=True))
    cuda, mps = (estimate_bytes(config, Tier(0), 0, device) for device in devices)
    libraries = estimates.estimate_process_bytes(config.model) - estimates._CUDA_BYTES
    assert mps - cuda == (8 + 2 + 4) * count_parameters(config.model) + libraries


def test_activations_in_bf16_take_less(config: RunConfig) -> None:
    bf16, fp32 = (estimate_sample_bytes(config, Tier(0), d) for d in (BF16_GPU, Device("cuda")))
    assert 0.5 * fp32 < bf16 < 0.7 * fp32


@pytest.mark.parametrize(("kind", "more"), [("cuda", 2), ("cpu", 4 - 4)])
def test_local_steps_need_a_momentum_more_and_one_moment_less(
    config: RunConfig, kind: str, more: int
) -> None:
    muloco, adamw = (
        estimate_bytes(run, Tier(0), 1, Device(kind))
        for run in (config, with_changes(config, {"optimizer.name": "adamw"}))
    )
    assert (muloco - adamw) / count_parameters(config.model) == pytest.approx(more, abs=0.01)


def test_mps_memory_estimate_includes_attention_matrix(config: RunConfig) -> None:
    def estimate_sample(kind: str, length: int) -> int:
        data = config.data.model_copy(update={"sequence_length": length})
        longer = config.model_copy(update={"data": data})
        single, two = (estimate_bytes(longer, Tier(0), count, Device(kind)) for count in (1, 2))
        return two - single

    assert estimate_sample("cuda", 2048) == 2 * estimate_sample("cuda", 1024)
    matrices = config.model.num_layers + 2  # the backward pass has two of its own
    kept = 4 * 1024**2 * config.model.num_attention_heads * matrices
    assert estimate_sample("mps", 1024) == estimate_sample("cuda", 1024) + kept


def test_mps_reports_its_available_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.mps, "recommended_max_memory", lambda: 12)
    monkeypatch.setattr(torch.mps, "driver_allocated_memory", lambda: 5)
    assert memory.available_bytes(torch.device("mps")) == 7
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=3))
    assert memory.available_bytes(torch.device("mps")) == 3, "other programs hold the rest"


def test_logits_estimate_depends_on_chunk_size_not_micro_batch(
    config: RunConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    cases = [(samples, Device(kind)) for kind in ("cpu", "cuda") for samples in (1, 8)]
    before = [estimate_bytes(config, Tier(0), *case) for case in cases]
    monkeypatch.setattr(estimates, "GPU_POSITIONS_AT_ONCE", estimates.GPU_POSITIONS_AT_ONCE + 100)
    after = [estimate_bytes(config, Tier(0), *case) for case in cases]
    more = 100 * config.model.vocab_size * 12
    assert [new - old for new, old in zip(after, before, strict=True)] == [0, 0, more, more]


def test_too_little_memory_names_the_tier_that_fits(
    config: RunConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    with_memory(monkeypatch, estimate_bytes(config, Tier(1), 1, recomputes=True))
    with pytest.raises(
        ResourceError, match=r"tier 0 needs about \d\.\d GB.*; use --tier 1 instead"
    ):
        require_memory(config, Tier(0), CPU)
    require_memory(config, Tier(1), CPU)


LLAMA_3B = {
    "vocab_size": 128_256,
    "hidden_size": 3072,
    "intermediate_size": 8192,
    "num_layers": 28,
    "num_attention_heads": 24,
    "num_key_value_heads": 8,
}


def have(monkeypatch: pytest.MonkeyPatch, gpu_gb: float, host_gb: float) -> None:
    sizes = {"cuda": gpu_gb, "cpu": host_gb}
    monkeypatch.setattr(memory, "available_bytes", lambda device: int(sizes[device.type] * 1e9))


@pytest.fixture
def llama_1b(config: RunConfig) -> RunConfig:
    shape = LLAMA_8B | {"hidden_size": 2048, "intermediate_size": 8192, "num_layers": 16}
    model = config.model.model_copy(update=shape | {"tie_word_embeddings": True})
    return config.model_copy(update={"model": model})


@pytest.mark.parametrize(
    ("gpu_gb", "host_gb", "helper", "reason"),
    [
        (24, 32, None, "fits this device"),
        (15, 32, None, "momentum in RAM"),
        (13, 32, Helper(50), "this device has 13.0 GB"),
        (11, 32, Helper(25), "this device has 11.0 GB"),
        (15, 19, Helper(50), "the host has 19.0 GB"),
    ],
)
def test_peer_chooses_the_most_of_1b_parameters_that_fits(
    llama_1b: RunConfig,
    monkeypatch: pytest.MonkeyPatch,
    gpu_gb: float,
    host_gb: float,
    helper: Helper | None,
    reason: str,
) -> None:
    have(monkeypatch, gpu_gb, host_gb)
    chosen, text = memory.choose_helper(llama_1b, GPU)
    assert chosen == helper
    assert reason in text
    assert choose_recomputation(llama_1b, Tier(0), GPU, helper=helper)
    consented_gb = estimate_peer_bytes(llama_1b, Tier(0)) / 1e9
    have(monkeypatch, gpu_gb, consented_gb)
    require_memory(llama_1b, Tier(0), GPU, helper=helper)


@pytest.mark.parametrize(
    ("preset", "card_gib", "helper"),
    [("fineweb-600m", 8, None), ("fineweb-600m", 6, Helper(50)), ("fineweb-124m", 4, None)],
)
def test_community_run_fits_a_small_card_beside_16_gb_of_ram(
    monkeypatch: pytest.MonkeyPatch, preset: str, card_gib: int, helper: Helper | None
) -> None:
    """The driver and the desktop take 1 GB of the card, and other programs 3 GB of the RAM."""
    have(monkeypatch, (card_gib << 30) / 1e9 - 1, 13)
    chosen, _ = memory.choose_helper(load_run_config(CONFIGS / f"{preset}.toml"), GPU)
    assert chosen == helper


@pytest.mark.parametrize(
    ("gpu_gb", "host_gb", "distills", "error"),
    [
        (9.5, 32, False, r"about 1\d\.\d GB, this device has 9\.5 GB; use --tier 2"),
        (13, 32, True, "use --tier 1"),
        (24, 14, False, r"at least 18\.\d GB of host memory.*; use --tier 1"),
        (4, 32, False, "psyche-peer witness"),
        (24, 4, False, "psyche-peer witness"),
    ],
)
def test_slice_is_advised_if_it_fits_but_never_chosen(
    llama_1b: RunConfig,
    monkeypatch: pytest.MonkeyPatch,
    gpu_gb: float,
    host_gb: float,
    distills: bool,
    error: str,
) -> None:
    distillation = llama_1b.distillation.model_copy(update={"enabled": distills})
    have(monkeypatch, gpu_gb, host_gb)
    with pytest.raises(ResourceError, match=error):
        memory.choose_helper(llama_1b.model_copy(update={"distillation": distillation}), GPU)


def test_eight_48_gb_gpus_shard_8b_parameters(
    config: RunConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    large = config.model_copy(update={"model": config.model.model_copy(update=LLAMA_8B)})
    have(monkeypatch, 48, 130)
    require_memory(large, Tier(0), torch.device("cuda"), ranks=8)
    with pytest.raises(ResourceError, match=r"this device has 48\.0 GB"):
        require_memory(large, Tier(0), torch.device("cuda"), ranks=4)


def test_lora_that_does_not_fit_even_offloaded_says_what_it_needs(
    config: RunConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    shape = LLAMA_8B | {"lora": LoRAConfig(rank=16)}
    large = config.model_copy(update={"model": config.model.model_copy(update=shape)})
    have(monkeypatch, 8, 64)
    assert choose_placement(large, GPU).form.offloads
    have(monkeypatch, 2, 64)
    with pytest.raises(ResourceError, match=r"needs about \d\.\d GB, this device has 2\.0 GB"):
        choose_placement(large, GPU)


def test_no_tier_that_fits_needs_another_device(
    config: RunConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    with_memory(monkeypatch, 1 << 20)
    with pytest.raises(ResourceError, match="use a device with more memory"):
        require_memory(config, Tier(0), CPU)


@pytest.mark.parametrize(("kind", "share"), [("cpu", 0.5), ("cuda", 0.8)])
def test_the_micro_batch_shrinks_until_it_fits(
    config: RunConfig, monkeypatch: pytest.MonkeyPatch, kind: str, share: float
) -> None:
    """Free memory is measured after the model is loaded, but before the optimizer is."""
    device, planned = torch.device(kind), memory.plan_for(config, Tier(0), torch.device(kind))
    monkeypatch.setattr(estimates, "CPU_ACTIVATION_BYTES", 1 << 50)
    single, five = (estimate_bytes(config, Tier(0), count, planned) for count in (1, 5))
    sample = (five - single) // 4
    to_come = single - sample
    if kind == "cpu":
        to_come -= estimates.estimate_process_bytes(config.model)
    to_come -= 4 * count_parameters(config.model)
    with_memory(monkeypatch, int((to_come + 5.1 * sample) / share))
    assert largest_micro_batch(config, Tier(0), device, 32) == 4
    with_memory(monkeypatch, 1)
    assert largest_micro_batch(config, Tier(0), device, 32) == 1


def test_cpu_with_ample_memory_takes_large_samples_one_at_a_time(
    config: RunConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    with_memory(monkeypatch, 1 << 40)
    assert largest_micro_batch(config, Tier(0), CPU, 32) == 1
    assert largest_micro_batch(config, Tier(0), torch.device("cuda"), 32) == 32
    assert largest_micro_batch(load_run_config(CONFIGS / "nano.toml"), Tier(0), CPU, 12) == 12


def measure_sample_bytes(config: RunConfig, model: Transformer) -> tuple[int, int]:
    """Return the estimate of a short sample's activations, and what autograd saves of it."""
    saved = {}

    def note(tensor: torch.Tensor) -> torch.Tensor:
        saved[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
        model.hidden(torch.ones(1, 8, dtype=torch.int64))
    for tensor in (*model.parameters(), *model.buffers()):
        saved.pop(tensor.untyped_storage().data_ptr(), None)
    data = config.data.model_copy(update={"sequence_length": 8})
    run = config.model_copy(update={"model": model.config, "data": data})
    return estimate_sample_bytes(run, Tier(0)), sum(saved.values())


@pytest.mark.slow
@pytest.mark.parametrize("family", [*FAMILIES, *UNTIERED_FAMILIES])
def test_activation_estimate_covers_what_autograd_saves(
    config: RunConfig, tmp_path: Path, family: str
) -> None:
    store_pretrained_model(tmp_path, family, num_hidden_layers=6)
    checkpoint = open_checkpoint(tmp_path)
    model = model_from_state(checkpoint.config, checkpoint.read_state())
    estimated, saved = measure_sample_bytes(config, model)
    assert 1 <= estimated / saved < 2.4  # with heap slack


def test_activation_estimate_covers_what_qk_norm_adds(config: RunConfig) -> None:
    llama = initial_model(tiny_config(), 1)
    qwen3 = initial_model(tiny_config(architecture="qwen3"), 1)
    estimated_before, saved_before = measure_sample_bytes(config, llama)
    estimated, saved = measure_sample_bytes(config, qwen3)
    assert 1 <= (estimated - estimated_before) / (saved - saved_before) < 1.4  # with heap slack


def test_a_spare_copy_gets_a_quarter_of_what_the_process_leaves_of_its_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    usage = SimpleNamespace(rss=900, shared=0)
    monkeypatch.setattr(psutil.Process, "memory_info", lambda _: usage)
    monkeypatch.setattr(memory, "_allowance", memory._Allowance(1000, library_bytes=500))
    assert memory.has_spare_ram(25)
    assert not memory.has_spare_ram(26)


@pytest.mark.slow
def test_memory_limit_checkpoints_activations_and_changes_no_update(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = with_changes(load_run_config(CONFIGS / "nano.toml"), {"model.num_layers": 6})
    monkeypatch.setattr(memory, "_allowance", memory._Allowance())
    monkeypatch.setattr(estimates, "_TORCH_BYTES", 4 << 30)  # pytest's own memory must not count
    monkeypatch.setattr(memory, "_free_on_machine", lambda: 1 << 40)
    monkeypatch.setattr(memory, "_free_in_container", lambda: 1 << 40)
    least, usual = (estimate_bytes(config, Tier(0), 1, recomputes=on) for on in (True, False))

    def open_with(limit: int) -> TrainingState:
        setup = make_setup(tmp_path, config, 0, max_memory_bytes=limit)
        return open_training_state(settle_setup(setup))

    payloads = set()
    for limit, recomputes in ((usual, False), (least, True)):
        state, calls = open_with(limit), list[int]()
        first_norm = state.model.get_submodule("model.layers.0.input_layernorm")
        first_norm.register_forward_hook(lambda *_, calls=calls: calls.append(1))
        made = Trainer(state, print).train(make_train(0, 0, 1, learning_rate_to_bits(0.01)))
        assert (state.micro_batch, len(calls)) == (1, 1 + recomputes)
        payloads.add(made.commitment.payload_hash)
    assert len(payloads) == 1
    with pytest.raises(ResourceError, match="left by --max-memory; audit on a machine"):
        memory.choose_audit_device(config, Tier(0), CPU)
    with pytest.raises(ResourceError, match=r"left by --max-memory; use --helper-fraction 0\.5"):
        open_with(least - 1)
    with pytest.raises(ResourceError, match="; raise --max-memory"):
        open_with(1)


def test_this_machine_has_memory() -> None:
    assert memory.available_bytes(CPU) > 1 << 20


def test_cgroup_limit_bounds_free_memory(tmp_path: Path) -> None:
    assert memory._free_in_container(tmp_path) > 1 << 60
    (tmp_path / "memory.max").write_text("1000\n")
    (tmp_path / "memory.current").write_text("700\n")
    (tmp_path / "memory.stat").write_text("anon 500\ninactive_file 150\n")
    assert memory._free_in_container(tmp_path) == 450
    (tmp_path / "memory.max").write_text("max\n")
    assert memory._free_in_container(tmp_path) > 1 << 60


def test_ranks_on_the_same_device_need_room_too(
    config: RunConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    with_memory(monkeypatch, 2 * estimate_bytes(config, Tier(0), 1, recomputes=True, ranks=4))
    require_memory(config, Tier(0), CPU, processes=2, ranks=4)
    with pytest.raises(ResourceError, match=r"cpu, where it is shared, has "):
        require_memory(config, Tier(0), CPU, processes=3, ranks=4)
    with_memory(monkeypatch, 4 * estimate_bytes(config, Tier(0), 5))
    monkeypatch.setattr(estimates, "CPU_ACTIVATION_BYTES", 1 << 50)
    alone = largest_micro_batch(config, Tier(0), CPU, 32)
    assert largest_micro_batch(config, Tier(0), CPU, 32, processes=2) < alone


def run_frozen_layers(precision: BasePrecision) -> None:
    """Dequantize 128 MiB of weights, a thirtieth of a forward pass over a 1B model."""
    layer = QuantizedLinear(quantize(torch.ones(256, 256), precision))
    for _ in range(512):
        layer(torch.ones(1, 256))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("base", [None, BasePrecision.BFLOAT16, BasePrecision.NF4])
def test_holes_in_the_heap_are_returned_on_request_and_within_a_pass(
    base: BasePrecision | None,
) -> None:
    choose_nf4_backend(CPU, torch.float32)  # its import takes memory

    def resident_bytes() -> int:
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    freed = [torch.ones(16 << 10) for _ in range(2048)]  # 64 KiB each, too little for own mappings
    kept = freed[::2]
    del freed
    before = resident_bytes()
    if base is None:
        return_freed_memory()
    else:
        run_frozen_layers(base)
    assert before - resident_bytes() > 32 << 20
    assert len(kept) == 1024
