"""The check of a GPU by real training: `psyche-peer doctor --gpu`.

A trainer on the GPU and one on the CPU play one round each of a LoRA run and of a pre-training run,
and audit each other. The base model has random weights, so nothing is downloaded.
"""

import gc
import platform
import time
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from psyche_p2p import __version__
from psyche_p2p.api.doctor import Finding, examine_compiler
from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.ids import BatchInterval, EpochIndex, RoundIndex
from psyche_p2p.config import LoRAConfig, RunConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.model.checkpoint.base_model import describe_base
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.hf.hub import hub_offline
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.training.audits.repetition import MAX_OVERHEAD, Repetition
from psyche_p2p.training.devices.health import describe_error, require_sound_device
from psyche_p2p.training.devices.memory import available_bytes, return_freed_memory
from psyche_p2p.training.devices.select import describe_driver, find_device_problem, find_gpu
from psyche_p2p.training.gradients import wait_for_device
from psyche_p2p.training.in_process import InProcessTrainer
from psyche_p2p.training.ipc.messages import ComputeUpdate, Warned, Work
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.records import ClosedRound

_BASE: dict[str, Any] = {
    "hidden_size": 1024,
    "intermediate_size": 3072,
    "num_hidden_layers": 8,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "vocab_size": 32_000,
    "tie_word_embeddings": True,
}
"""A Qwen3 of 127M parameters, which a CPU can audit in seconds."""
_PRETRAINED = {"model.hidden_size": 256, "model.intermediate_size": 1024}
"""The overrides that make the built-in configuration `nano` just large enough to use bf16."""
_CHECKED_VOCAB_SIZE = 50_304
"""That of the FineWeb presets. The models above are too small to show faults of long matmuls."""
_LENGTH = 512
_SAMPLES = 4
_RANK = 8
_LOCAL_STEPS = 4
_TIMED_STEPS = 3
_UPDATE_BITS = 4  # per parameter
_RATE_BITS = learning_rate_to_bits(1e-3)
_LEAST_SPEED = 0.8  # the lowest acceptable speed, as a fraction of eager peft's
_REPORT = "please report this output; meanwhile try --no-compile, or --device cpu"


def _train(peer: InProcessTrainer, first: int, steps: int, samples: int = 1) -> AttestedBlob:
    batch = BatchInterval(first, first + steps * samples)
    command = ComputeUpdate(EpochIndex(0), RoundIndex(0), batch, _RATE_BITS, local_steps=steps)
    return AttestedBlob.of(peer.train(command), peer.key.peer_id)


def examine_gpu() -> Iterator[Finding]:
    """Train on this machine's GPU, and check its results, its speed and its memory."""
    libraries = ", ".join(f"{name} {version(name)}" for name in ("transformers", "peft"))
    yield Finding("version", f"{__version__}, {libraries}, {platform.platform()}")
    device = find_gpu() or torch.device("cpu")  # not `auto`, which skips a faulty GPU
    try:
        problem = find_device_problem("auto", device)
        if device.type == "cpu":
            yield Finding("device", describe_driver(device), problem or "there is no GPU to check")
            return
        yield Finding("device", describe_driver(device), problem)
        require_sound_device(device, _CHECKED_VOCAB_SIZE)
        yield Finding("memory", f"{available_bytes(device) / 1e9:.1f} GB free on {device}")
        if device.type == "cuda":
            yield examine_compiler()
        with TemporaryDirectory(prefix="psyche-doctor-") as folder:
            yield from _examine_lora(Path(folder), device)
            yield from _examine_pretraining(Path(folder), device)
    except PsycheError as error:
        yield Finding("failure", error.cause, error.remedy or _REPORT)
    except Exception as error:  # noqa: BLE001 - finding these is the purpose
        yield Finding("failure", f"{type(error).__name__}: {describe_error(error)}", _REPORT)


def _examine_lora(folder: Path, device: torch.device) -> Iterator[Finding]:
    """Train adapters on a random base: audits first, then memory, then speed against peft."""
    from transformers import AutoConfig, AutoModelForCausalLM
    from transformers.utils.logging import disable_progress_bar

    disable_progress_bar()
    base = AutoModelForCausalLM.from_config(
        AutoConfig.for_model("qwen3", **_BASE), trust_remote_code=False
    )
    base.save_pretrained(folder / "base")
    stored = open_checkpoint(folder / "base")
    lora = LoRAConfig(rank=_RANK, files=describe_base(stored))
    config = _change_nano({"optimizer.name": "adamw", "rounds.global_batch_size": _SAMPLES})
    config = config.model_copy(
        update={
            "model": stored.config.model_copy(update={"lora": lora, "max_tier": 0}),
            "data": config.data.model_copy(update={"sequence_length": _LENGTH}),
        }
    )
    gpu = InProcessTrainer(config, folder / "store", device=str(device), base=str(stored.folder))
    began_s = time.monotonic()
    repetition = gpu.trainer.warm_up()
    compiling_s = time.monotonic() - began_s
    yield _describe_repetition("LoRA", repetition)
    yield _compare_devices("LoRA", gpu, folder, 1)
    gradients = gpu.trainer.gradients
    how = f"compiled in {compiling_s:.0f} s" if gradients.compiles else "eager"
    precision = gradients.precision
    size = gradients.micro_batch
    yield Finding("trainer", f"{precision.value}, {how}, micro-batch {size}")
    yield from _list_warnings(gpu)
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats(device)
    step_s = _time_step(lambda: _train(gpu, 0, 1, size), device)
    yield _compare_memory(device, gpu.state.estimate_memory(size))
    tokens_bt = gpu.state.read_batch(BatchInterval(0, size)).tokens_bt[:, :-1]
    peft_s = _time_step(_make_peft_step(base, tokens_bt, precision), device)
    detail = f"{tokens_bt.numel() / step_s:,.0f} tokens/s, {peft_s / step_s:.2f} times eager peft's"
    is_slow = peft_s < _LEAST_SPEED * step_s
    yield Finding("speed", detail, "please report this output" if is_slow else None)


def _examine_pretraining(folder: Path, device: torch.device) -> Iterator[Finding]:
    # Free the models of the LoRA check first.
    gc.collect()
    return_freed_memory(device)
    gpu = InProcessTrainer(_change_nano(_PRETRAINED), folder / "store", device=str(device))
    # The built-in decoder has graphs of its own. Without a reset, they would be made for the
    # shapes of both models, and so differ from those of a real run.
    torch.compiler.reset()
    yield _describe_repetition("pre-training", gpu.trainer.warm_up())
    yield _compare_devices("pre-training", gpu, folder, _LOCAL_STEPS)
    yield from _list_warnings(gpu)


def _describe_repetition(subject: str, found: Repetition) -> Finding:
    """Say whether replays of this GPU's updates can be exact. It trains soundly either way."""
    detail = "do not repeat bit for bit, so its updates claim no exactness"
    if found.does_repeat:
        choice = "uses" if found.overhead < MAX_OVERHEAD else "does without"
        detail = f"repeat bit for bit with deterministic kernels, which cost {found.overhead:+.1%}"
        detail += f", so a trainer {choice} them"
    return Finding("repetition", f"{subject} steps {detail}")


def _change_nano(changes: dict[str, Any]) -> RunConfig:
    return with_changes(load_run_config(Path("nano")), changes)


def _list_warnings(peer: InProcessTrainer) -> Iterator[Finding]:
    for event in peer.events:
        if isinstance(event, Warned):
            yield Finding("warning", event.text, "please report this output")


def _compare_devices(subject: str, gpu: InProcessTrainer, folder: Path, steps: int) -> Finding:
    """Play a round with a peer on the CPU, and let each audit the other."""
    cpu = InProcessTrainer(
        gpu.state.config, folder / "store", device="cpu", base=gpu.state.options.base
    )
    initial = cpu.snapshot()
    updates = _train(gpu, 0, steps), _train(cpu, steps, steps)
    closed = ClosedRound(RoundIndex(0), _RATE_BITS, steps, _UPDATE_BITS, updates)
    audits = [
        auditor.audit(Work(EpochIndex(0), closed, update, initial))
        for auditor, update in zip((cpu, gpu), updates, strict=True)
    ]
    is_equal = gpu.apply(closed) == cpu.apply(closed)
    by_cpu, by_gpu = (f"{audit.outcome} at {audit.distance:.3f}" for audit in audits)
    roots = "equal" if is_equal else "different"
    detail = f"audit by the CPU: {by_cpu}, of the CPU: {by_gpu}; {roots} roots"
    is_sound = is_equal and all(audit.outcome == "pass" for audit in audits)
    return Finding(subject, detail, None if is_sound else _REPORT)


def _compare_memory(device: torch.device, planned: int) -> Finding:
    """Compare the peak memory of the timed steps with the trainer's estimate."""
    if device.type == "cuda":
        peak = torch.cuda.max_memory_allocated(device)
    else:
        # Metal records no peak, but its cache has not been emptied since those steps.
        peak = torch.mps.driver_allocated_memory()
    remedy = None
    if peak > planned:
        remedy = "please report this output; a lower --micro-batch avoids retries"
    return Finding("peak memory", f"{peak / 1e9:.2f} GB, planned {planned / 1e9:.2f}", remedy)


def _make_peft_step(base: Any, tokens_bt: torch.Tensor, precision: Precision) -> Callable[[], None]:
    with hub_offline():  # peft imports bitsandbytes: see `model/nn/quantized.py`
        from peft import LoraConfig, get_peft_model

        adapters = LoraConfig(r=_RANK, target_modules="all-linear")
        model = get_peft_model(base.to(tokens_bt.device, precision.dtype), adapters)
    optimizer = torch.optim.AdamW(p for p in model.parameters() if p.requires_grad)

    def step() -> None:
        with precision.autocast(tokens_bt.device):
            loss = model(input_ids=tokens_bt, labels=tokens_bt, use_cache=False).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def _time_step(step: Callable[[], object], device: torch.device) -> float:
    """Return the least time of a few steps; the first one also allocates."""
    timings_s = []
    for _ in range(_TIMED_STEPS):
        began_s = time.perf_counter()
        step()
        wait_for_device(device)
        timings_s.append(time.perf_counter() - began_s)
    return min(timings_s)
