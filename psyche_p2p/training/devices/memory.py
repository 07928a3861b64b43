"""The memory of this machine: the checks before a peer joins, and the choices that depend on it.

The estimates are in `model/spec/memory.py`. To fit, a trainer first shrinks its micro-batch, then
checkpoints activations, and on a GPU finally offloads the optimizer state.
"""

from __future__ import annotations

import ctypes
import math
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import psutil
import torch

from psyche_p2p.config import RunConfig
from psyche_p2p.errors import ResourceError
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.precision import is_large
from psyche_p2p.model.spec.lora import BaseForm, BasePrecision, without_adapter
from psyche_p2p.model.spec.memory import (
    BF16_BYTES,
    FLOAT_BYTES,
    GPU,
    count_state_bytes,
    count_working_bytes,
    estimate_adapter_bytes,
    estimate_audit_bytes,
    estimate_bytes,
    estimate_host_bytes,
    estimate_logits_bytes,
    estimate_process_bytes,
    estimate_replay_bytes,
    estimate_sample_bytes,
    limit_cpu_micro_batch,
)
from psyche_p2p.model.spec.schema import count_parameters, parameter_shapes

_CPU = torch.device("cpu")
_OFFLOAD_LARGEST_BYTES = 6  # per parameter of the largest tensor: its gradient in bf16 and fp32
_STEP_BYTES = 512 << 20  # matrices that are orthogonalized together
_TENSOR_BYTES = 24 << 10  # measured: Python objects and autograd nodes of any one tensor
_TOKEN_BYTES, _SAMPLE_BYTES = 24, 512  # of a batch while it is read: three int64 copies, and lists
_GPU_SHARE = 0.8  # of what is free; the estimate may be wrong
_M_MXFAST, _M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = 1, -1, -3, -8  # <malloc.h>
_LARGEST_REUSED_BYTES, _LARGEST_FRUGAL_BYTES = 32 << 20, 256 << 10


@dataclass(slots=True)
class _Allowance:
    """This process's part of `--max-memory`."""

    limit_bytes: int = sys.maxsize
    library_bytes: int = 0
    """The resident memory that every estimate includes already."""


_allowance = _Allowance()


def limit_host_memory(config: RunConfig, limit_bytes: int) -> None:
    """Make every later check and choice of this process count on at most so much host memory."""
    _allowance.limit_bytes = limit_bytes or sys.maxsize
    _allowance.library_bytes = estimate_process_bytes(config.model)


def share_one_heap() -> None:
    """Let all threads reuse freed tensors, and keep them mapped; call before any thread starts.

    With glibc's heap per thread, training cannot reuse what loading freed. And activations that go
    back to the kernel after every pass cost a tenth of the time in page faults.
    """
    _set_malloc_option(_M_ARENA_MAX, 1)
    _set_malloc_option(_M_MXFAST, 0)
    _set_malloc_option(_M_MMAP_THRESHOLD, _LARGEST_REUSED_BYTES)
    _set_malloc_option(_M_TRIM_THRESHOLD, (1 << 31) - 1)


def unmap_freed_tensors() -> None:
    """Return every freed tensor to the kernel from now on, which trades time for memory.

    Otherwise the holes that each layer leaves in the heap undo much of activation checkpointing.
    """
    _set_malloc_option(_M_MMAP_THRESHOLD, _LARGEST_FRUGAL_BYTES)
    return_freed_memory()


def _set_malloc_option(option: int, value: int) -> None:
    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:  # of glibc
        mallopt(option, value)


def _overhead_bytes(config: RunConfig) -> int:
    """Return the host memory that grows with the number of tensors and with the batch size.

    It is negligible in an honest run, but a founder chooses both numbers.
    """
    tensors = len(parameter_shapes(without_adapter(config.model)))
    tensors += len(parameter_shapes(config.model)) if config.model.lora.rank else 0
    sample = (config.data.sequence_length + 1) * _TOKEN_BYTES + _SAMPLE_BYTES
    return tensors * _TENSOR_BYTES + config.rounds.global_batch_size_end * sample


def require_host_memory(config: RunConfig, tier: Tier, *, only_applies: bool) -> None:
    """Raise ResourceError if the run's overhead does not fit, or the weights that a recount needs.

    The checks of a training device do not cover host memory, and a recount has no such device.
    """
    weights = estimate_host_bytes(config, tier) + count_working_bytes(config, tier)
    need = estimate_process_bytes(config.model) + _overhead_bytes(config) + weights * only_applies
    if need > (have := available_bytes(_CPU)):
        raise ResourceError(
            f"this run needs at least {_gigabytes(need)} of host memory for its tensors and "
            f"batches, and {_gigabytes(have)} are free",
            "use a machine with more memory",
        )


def estimate_offloaded_bytes(config: RunConfig, tier: Tier, micro_batch: int) -> int:
    """Estimate the GPU's memory with the optimizer state offloaded to the host."""
    sizes = [math.prod(shape) for shape in parameter_shapes(config.model, tier).values()]
    fixed = sum(sizes) * BF16_BYTES + max(sizes) * _OFFLOAD_LARGEST_BYTES + _STEP_BYTES
    fixed += estimate_process_bytes(config.model) + estimate_logits_bytes(config.model, GPU)
    return fixed + micro_batch * estimate_sample_bytes(config, tier, GPU, recomputes=True)


def available_bytes(device: torch.device) -> int:
    """Return the memory that this process can still allocate on a device."""
    if device.type == "cuda":
        return torch.cuda.mem_get_info(device)[0]
    if device.type == "mps":  # macOS does not say what is free
        return torch.mps.recommended_max_memory() - torch.mps.driver_allocated_memory()
    return _available_host_memory()


def require_memory(
    config: RunConfig,
    tier: Tier,
    device: torch.device,
    processes: int = 1,
    ranks: int = 1,
    *,
    recomputes: bool = False,
) -> None:
    """Raise ResourceError, naming the largest tier that fits, if a micro-batch of 1 does not.

    Of the trainer's `ranks`, `processes` share this device.
    """

    def find_needs(tier: Tier) -> tuple[int, ...]:
        return (
            processes * estimate_bytes(config, tier, 1, device, recomputes=recomputes, ranks=ranks),
        )

    have, (need,) = available_bytes(device), find_needs(tier)
    if need <= have:
        return
    where = "this device" if processes == 1 else f"{device}, where it is shared,"
    cause = f"tier {tier} needs about {_gigabytes(need)}, {where} has {_show_free(have)}"
    raise ResourceError(cause, _name_smaller_tier(config, tier, find_needs, (have,)))


def _name_smaller_tier(
    config: RunConfig,
    tier: Tier,
    find_needs: Callable[[Tier], tuple[int, ...]],
    have: tuple[int, ...],
) -> str:
    """Return a hint that names the next tier that fits, with its need of each kind of memory."""
    for other in map(Tier, range(tier + 1, config.model.max_tier + 1)):
        needs = find_needs(other)
        if all(need <= free for need, free in zip(needs, have, strict=True)):
            return f"use --tier {other}, which needs {' and '.join(map(_gigabytes, needs))}"
    return _ask_for_more()


def _show_free(have: int) -> str:
    return _gigabytes(have) + " left by --max-memory" * _is_limited()


def _ask_for_more() -> str:
    return "raise --max-memory" if _is_limited() else "use a device with more memory"


def _is_limited() -> bool:
    return _left_by_limit() < _free_on_machine()


def choose_recomputation(
    config: RunConfig, tier: Tier, device: torch.device, processes: int = 1, ranks: int = 1
) -> bool:
    """Return whether training all weights needs activation checkpointing, which is slower."""
    need = processes * estimate_bytes(config, tier, 1, device, ranks=ranks)
    return need > available_bytes(device)


def choose_offload(config: RunConfig, tier: Tier, device: torch.device, wanted: str) -> bool:
    """Decide whether to offload the optimizer state: if `wanted`, or if it does not fit the GPU.

    Raises:
        ResourceError: The model fits neither way, or cannot be offloaded.
    """
    is_possible = is_large(count_parameters(config.model, tier))
    if wanted != "on":
        try:
            require_memory(config, tier, device, recomputes=True)
        except ResourceError:
            if wanted == "off" or device.type != "cuda" or not is_possible:
                raise
        else:
            return False
    if not is_possible:
        raise ResourceError(
            "offload needs a model of 4 million parameters or more",
            "leave out --offload on",
        )

    def find_needs(tier: Tier) -> tuple[int, ...]:
        host_need = count_state_bytes(config, tier) + count_working_bytes(config, tier)
        host_need -= FLOAT_BYTES * count_parameters(config.model, tier)  # the working weights
        return estimate_offloaded_bytes(config, tier, 1), host_need

    need, host_need = find_needs(tier)
    have, host_have = available_bytes(device), available_bytes(_CPU)
    if need > have or host_need > host_have:
        raise ResourceError(
            f"tier {tier} needs about {_gigabytes(need)} of {device}, which has "
            f"{_gigabytes(have)}, and {_gigabytes(host_need)} of host memory, where "
            f"{_gigabytes(host_have)} are free",
            _name_smaller_tier(config, tier, find_needs, (have, host_have)),
        )
    return True


def choose_base_form(config: RunConfig, wanted: str, device: torch.device) -> BaseForm:
    """Choose the LoRA base model's precision and checkpointing; ResourceError if none fits.

    `auto` takes the highest precision that fits. On GPUs it starts at bf16, which is fastest there
    and is how most models are stored. Activation checkpointing takes 50% longer, and is the last
    resort.
    """
    precisions = list(BasePrecision)
    if wanted != "auto":
        precisions = [BasePrecision(wanted)]
    elif device.type != "cpu":
        precisions = precisions[1:]
    have = available_bytes(device)
    for form in (
        BaseForm(precision, recomputes) for recomputes in (False, True) for precision in precisions
    ):
        if estimate_adapter_bytes(config, 1, form, device) <= have:
            return form
    need, smallest = (
        estimate_adapter_bytes(config, 1, BaseForm(precision, recomputes=True), device)
        for precision in (precisions[-1], BasePrecision.NF4)
    )
    raise ResourceError(
        f"with the model in {precisions[-1].value} a trainer needs about {_gigabytes(need)}, this "
        f"device has {_show_free(have)}",
        f"use --base-precision nf4, which needs {_gigabytes(smallest)}"
        if smallest <= have
        else _ask_for_more(),
    )


def require_replay_memory(config: RunConfig, tier: Tier) -> None:
    """Raise ResourceError if the host cannot hold the replicated state of an audited round."""
    if (need := estimate_replay_bytes(config, tier)) > (have := available_bytes(_CPU)):
        cause = f"an audit needs about {_gigabytes(need)}, the host has {_show_free(have)}"
        raise ResourceError(cause, "audit on a machine with more memory")


def choose_audit_device(
    config: RunConfig, tier: Tier, device: torch.device, precision: BasePrecision
) -> torch.device:
    """Return where a second model fits: on our device, or else on the host; or raise ResourceError.

    `precision` is that of the base model in a LoRA run.
    """
    for place in (device, _CPU):
        need, have = estimate_audit_bytes(config, tier, precision, place), available_bytes(place)
        if need <= have:
            return place
    cause = f"a second model needs about {_gigabytes(need)}, the host has {_show_free(have)}"
    raise ResourceError(cause, "audit on a machine with more memory")


def largest_micro_batch(
    config: RunConfig,
    tier: Tier,
    device: torch.device,
    batch: int,
    processes: int = 1,
    ranks: int = 1,
    *,
    is_offloaded: bool = False,
) -> int:
    """Halve `batch` until it fits beside the optimizer state; the model is already loaded.

    Of the trainer's `ranks`, `processes` share 80% of a GPU's free memory, or half of the host's.
    With `is_offloaded` or several ranks the model is not on its GPU yet. A CPU gains nothing from
    large micro-batches, so it gets small ones.
    """
    share = _GPU_SHARE if device.type == "cuda" else 0.5
    usable = available_bytes(device) * share / processes
    allocated = estimate_process_bytes(config.model)
    allocated += count_parameters(config.model, tier) * FLOAT_BYTES * (ranks == 1)

    def fits(size: int) -> bool:
        if is_offloaded:
            return estimate_offloaded_bytes(config, tier, size) <= usable
        need = estimate_bytes(config, tier, size, device, ranks=ranks)
        is_allowed = device.type == "cuda" or need * processes <= _allowance.limit_bytes
        return is_allowed and need - allocated <= usable

    size = limit_cpu_micro_batch(config, tier, batch) if device.type == "cpu" else batch
    while size > 1 and not fits(size):
        size = (size + 1) // 2
    return size


def return_freed_memory(device: torch.device = _CPU) -> None:
    """Release torch's GPU cache and glibc's free heap to the system.

    After a model has been quantized, that is a fifth of the memory.
    """
    if device.type != "cpu":
        torch.get_device_module(device).empty_cache()
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # of glibc
    if trim is not None:
        trim(0)


def _available_host_memory() -> int:
    """Return the least of what the machine, our container and `--max-memory` leave free."""
    return min(_free_on_machine(), _free_in_container(), _left_by_limit())


def _left_by_limit() -> int:
    if _allowance.limit_bytes == sys.maxsize:
        return sys.maxsize
    held = max(0, psutil.Process().memory_info().rss - _allowance.library_bytes)
    return max(0, _allowance.limit_bytes - held)


def _free_on_machine() -> int:
    meminfo = Path("/proc/meminfo")
    if meminfo.exists():
        for line in meminfo.read_text().splitlines():
            if line.startswith("MemAvailable:"):
                return int(line.split()[1]) * 1024
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def _free_in_container(groups: Path = Path("/sys/fs/cgroup")) -> int:
    """Return the memory left under the cgroup's limit; inactive page cache counts as free."""
    try:
        limit = int((groups / "memory.max").read_text())
        used = int((groups / "memory.current").read_text())
        stat = dict(line.split() for line in (groups / "memory.stat").read_text().splitlines())
        return max(0, limit - used + int(stat["inactive_file"]))
    except (OSError, ValueError, KeyError):  # no such group, or one without a limit
        return sys.maxsize


def _gigabytes(count: int) -> str:
    return f"{count / 1e9:.1f} GB"
