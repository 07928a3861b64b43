"""The memory of this machine: the checks before a peer joins, and the choices that depend on it.

The estimates are in `model/spec/memory.py`. To fit, a trainer first shrinks its micro-batch, then
checkpoints activations. It then offloads Muon's momentum to host memory, or a LoRA run's base model
(`model/spec/placement.py`).

If the full model still does not fit, a peer can be a helper, or train a higher (smaller) tier.
`recomputes` means activation checkpointing.
"""

import ctypes
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil
import torch

from psyche_p2p.common.errors import ResourceError
from psyche_p2p.common.heap import trim_heap
from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.config import RunConfig
from psyche_p2p.config.rules import find_helper_obstacle
from psyche_p2p.model.nn.precision import is_bfloat16_fast, is_large
from psyche_p2p.model.spec.lora import BasePrecision, without_adapter
from psyche_p2p.model.spec.memory import (
    BF16_BYTES,
    FLOAT_BYTES,
    Device,
    count_frozen,
    count_momentum_bytes,
    count_state_bytes,
    estimate_bytes,
    estimate_host_bytes,
    estimate_process_bytes,
    estimate_replay_bytes,
    limit_cpu_micro_batch,
)
from psyche_p2p.model.spec.placement import (
    PLANNED_SHARE,
    Placement,
    estimate_least_bytes,
    plan_placement,
)
from psyche_p2p.model.spec.schema import count_parameters, parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL

_CPU = torch.device("cpu")
_TENSOR_BYTES = 24 << 10
"""The measured bytes of Python objects and autograd nodes for each tensor, whatever its size."""
_TOKEN_BYTES = 24
"""The bytes per token of a batch while it is read: three int64 copies."""
_SAMPLE_BYTES = 512
"""The bytes per sample of the lists that hold a batch while it is read."""
_UNFRAGMENTED_SHARE = 0.95
"""The fraction of a GPU's free memory beyond which a plan offloads the momentum. Nothing else could
shrink later if the allocator's fragments took the rest.
"""
_SPARE_SHARE = 0.25
"""The fraction of the free RAM that one copy may take. The peer's next round needs the rest."""
_HELPERS = (Helper(50), Helper(25))
"""What a peer tries after the full model. A slice is only ever advised: a later joiner harms a
model whose leading neurons were not trained to work alone.
"""
_SAMPLING_SHARE = 0.9
"""The fraction of a GPU's free memory that sampling uses. A KV cache's size is known exactly."""
# The options of glibc's mallopt, from <malloc.h>.
_M_MXFAST = 1
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
# An allocation of at least this size gets a mapping of its own, which goes back to the kernel when
# it is freed. The first is the usual threshold, and the second applies where memory is short.
_LARGEST_REUSED_BYTES = 32 << 20
_LARGEST_FRUGAL_BYTES = 256 << 10


@dataclass(slots=True)
class _Allowance:
    """This process's part of `--max-memory`."""

    limit_bytes: int = sys.maxsize
    library_bytes: int = 0
    """The resident memory that every estimate includes already."""
    mapped_bytes: int = 0
    """The resident pages of mapped files when the limit was set, which are those of libraries."""


_allowance = _Allowance()


def limit_host_memory(config: RunConfig, limit_bytes: int) -> None:
    """Limit the host memory that this process's later checks count on; 0 means no limit."""
    _allowance.limit_bytes = limit_bytes or sys.maxsize
    _allowance.library_bytes = estimate_process_bytes(config.model)
    _allowance.mapped_bytes = _count_mapped_bytes() if limit_bytes else 0


def share_one_heap() -> None:
    """Let all threads reuse freed tensors, and keep them mapped; call before any thread starts.

    With glibc's heap per thread, training cannot reuse what loading freed. And activations that go
    back to the kernel after every pass cost a tenth of the time in page faults.
    """
    _set_malloc_option(_M_ARENA_MAX, 1)
    _set_malloc_option(_M_MXFAST, 0)
    _set_malloc_option(_M_MMAP_THRESHOLD, _LARGEST_REUSED_BYTES)
    _set_malloc_option(_M_TRIM_THRESHOLD, (1 << 31) - 1)  # the largest C int: never trim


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
    if config.model.lora.rank:
        tensors += len(parameter_shapes(config.model))
    return tensors * _TENSOR_BYTES + _count_batch_bytes(config, config.rounds.global_batch_size)


def _count_batch_bytes(config: RunConfig, samples: int) -> int:
    return samples * ((config.data.slot_length + 1) * _TOKEN_BYTES + _SAMPLE_BYTES)


def require_batch_memory(config: RunConfig, samples: int) -> None:
    """Raise ResourceError unless a batch fits. A log can enlarge it far beyond the first one."""
    if _count_batch_bytes(config, samples) > available_bytes(_CPU):
        raise ResourceError(f"a batch of {samples:,} samples exceeds the host memory")


def require_host_memory(config: RunConfig, tier: Tier, device: torch.device | None) -> None:
    """Raise ResourceError if the host lacks what the checks of a training device do not cover.

    That is the run's overhead, and the replica beside a CUDA GPU. `device` is None for a peer that
    has no model here, and only applies rounds.
    """
    if cause := _find_host_shortage(config, tier, device):
        raise ResourceError(f"this run {cause}", _ask_for_more())


def _find_host_shortage(
    config: RunConfig, tier: Tier, device: torch.device | None, momentum_bytes: int = 0
) -> str | None:
    need = estimate_process_bytes(config.model) + _overhead_bytes(config) + momentum_bytes
    if device is None:
        need += count_state_bytes(config, tier)
    elif device.type == "cuda":
        need += estimate_host_bytes(config, tier)
    have = available_bytes(_CPU)
    if need <= have:
        return None
    return f"needs at least {_gigabytes(need)} of host memory, the host has {_show_free(have)}"


def available_bytes(device: torch.device) -> int:
    """Return the memory that this process can still allocate on a device."""
    if device.type == "cuda":
        return torch.cuda.mem_get_info(device)[0]
    if device.type == "mps":  # it shares the host's memory, and Metal counts only this process
        allowed = torch.mps.recommended_max_memory() - torch.mps.driver_allocated_memory()
        return max(0, min(allowed, _available_host_memory()))
    return _available_host_memory()


def has_spare_ram(size_bytes: int) -> bool:
    """Return whether the host has room for a copy that no memory plan provides for."""
    # What a limit leaves includes the libraries' memory, since a plan counts that too.
    unused_bytes = _left_by_limit() - _allowance.library_bytes
    return size_bytes <= _SPARE_SHARE * min(available_bytes(_CPU), unused_bytes)


def cap_gpu_memory(device: torch.device) -> None:
    """Let torch take no more of a CUDA GPU than it has, and what is free now.

    Under WSL2 a full card raises no error: the driver spills into RAM, which is many times slower
    than a smaller micro-batch. The cap holds for the whole process, so only a process of ours may
    set it, and never a caller of the Python API.
    """
    if device.type == "cuda":
        free_bytes, total_bytes = torch.cuda.mem_get_info(device)
        fraction = (torch.cuda.memory_reserved(device) + free_bytes) / total_bytes
        # By index: this function refuses a device without one, but takes None for the current.
        torch.cuda.set_per_process_memory_fraction(min(1.0, fraction), device.index)


def plan_for(config: RunConfig, tier: Tier, device: torch.device) -> Device:
    """Describe a device for the memory estimates: its type, and whether it computes in bf16."""
    count = count_parameters(without_adapter(config.model), tier)
    uses_bf16 = device.type != "cpu" and is_large(count) and is_bfloat16_fast(device)
    return Device(device.type, uses_bf16)


def is_out_of_memory(error: Exception) -> bool:
    """Return whether an error means out of memory.

    Only CUDA has an exception type for it. Metal, the CPU allocator and libraries such as cuBLAS,
    which allocate per thread, are recognized by their message.
    """
    markers = ("can't allocate memory", "out of memory", "_STATUS_ALLOC_FAILED")
    is_named = isinstance(error, RuntimeError) and any(marker in str(error) for marker in markers)
    return is_named or isinstance(error, torch.OutOfMemoryError | MemoryError)


@contextmanager
def translate_out_of_memory(config: RunConfig, tier: Tier) -> Iterator[None]:
    """Raise ResourceError in place of any library's out-of-memory error."""
    try:
        yield
    except (RuntimeError, MemoryError) as error:
        if not is_out_of_memory(error):
            raise
        traceback.clear_frames(error.__traceback__)  # they hold the tensors
        raise ResourceError("out of memory", advise_on_memory(config, tier)) from error


def advise_on_memory(config: RunConfig, tier: Tier) -> str:
    """Return the remedy for a trainer that has run out of memory."""
    remedy = "close other programs that use the device"
    if tier == UNIVERSAL and find_helper_obstacle(config) is None:
        return f"{remedy}, or train less of each FFN with --helper-fraction"
    return f"{remedy}, or use --tier {tier + 1}" if tier < config.model.max_tier else remedy


def require_memory(
    config: RunConfig,
    tier: Tier,
    device: torch.device,
    processes: int = 1,
    ranks: int = 1,
    *,
    helper: Helper | None = None,
) -> None:
    """Raise ResourceError unless a micro-batch of one sample fits on the device.

    The trainer has `ranks` processes in all, of which `processes` share this device. The error
    names a helper fraction or else the largest tier that would fit.
    """
    cause = _find_shortage(config, tier, device, helper, processes, ranks)
    if cause is None:
        return
    if tier == UNIVERSAL and ranks == 1 and (fitting := _find_fitting_helper(config, device)):
        raise ResourceError(cause, f"use --helper-fraction {fitting.percent / 100:g} instead")
    for other in map(Tier, range(tier + 1, config.model.max_tier + 1)):
        if _find_shortage(config, other, device, None, processes, ranks) is None:
            raise ResourceError(cause, f"use --tier {other} instead")
    raise ResourceError(cause, f"{_ask_for_more()}; to only verify, use `psyche-peer witness`")


def choose_helper(config: RunConfig, device: torch.device) -> tuple[Helper | None, str]:
    """Choose the full model (None) if it fits, or else a helper; also say what and why.

    Raises:
        ResourceError: Neither fits.
    """
    cause = _find_shortage(config, UNIVERSAL, device)
    if cause is not None and (helper := _find_fitting_helper(config, device)):
        return helper, f"{helper.percent}% of each FFN, as a helper, because {cause}"
    require_memory(config, UNIVERSAL, device)
    if choose_momentum_offload(config, UNIVERSAL, device):
        return None, "the full model, which fits this GPU with the optimizer's momentum in RAM"
    return None, "the full model, which fits this device"


def _find_fitting_helper(config: RunConfig, device: torch.device) -> Helper | None:
    if find_helper_obstacle(config) is not None:
        return None
    return next((h for h in _HELPERS if not _find_shortage(config, UNIVERSAL, device, h)), None)


def _find_shortage(
    config: RunConfig,
    tier: Tier,
    device: torch.device,
    helper: Helper | None = None,
    processes: int = 1,
    ranks: int = 1,
) -> str | None:
    """Say what memory is lacking even with activation checkpointing and an offloaded momentum."""
    work = f"tier {tier}" if helper is None else f"a {helper.percent}% helper"
    kind = plan_for(config, tier, device)
    need = processes * estimate_bytes(
        config, tier, 1, kind, recomputes=True, offloads_momentum=True, ranks=ranks, helper=helper
    )
    if need > (have := available_bytes(device)):
        where = "this device" if processes == 1 else f"{device}, where it is shared,"
        free = _gigabytes(have) if device.type == "cuda" else _show_free(have)
        return f"{work} needs about {_gigabytes(need)}, {where} has {free}"
    if ranks > 1:  # only the first has a replica, and checks its host separately
        return None
    is_offloaded = choose_momentum_offload(config, tier, device, helper)
    momentum_bytes = count_momentum_bytes(config, tier, kind, helper) if is_offloaded else 0
    cause = _find_host_shortage(config, tier, device, momentum_bytes)
    return None if cause is None else f"{work} {cause}"


def _show_free(have: int) -> str:
    return f"{_gigabytes(have)} left by --max-memory" if _is_limited() else _gigabytes(have)


def _ask_for_more() -> str:
    if _is_limited():
        return "raise --max-memory"
    return "close other programs, or use a device with more memory"


def _is_limited() -> bool:
    """Return whether `--max-memory` leaves less memory than the machine has free."""
    return _left_by_limit() < _free_on_machine()


def choose_recomputation(
    config: RunConfig,
    tier: Tier,
    device: torch.device,
    processes: int = 1,
    ranks: int = 1,
    *,
    helper: Helper | None = None,
) -> bool:
    """Return whether training all weights needs activation checkpointing, which is slower."""
    need = processes * estimate_bytes(
        config, tier, 1, plan_for(config, tier, device), ranks=ranks, helper=helper
    )
    return need > _find_ample_bytes(device)


def choose_momentum_offload(
    config: RunConfig, tier: Tier, device: torch.device, helper: Helper | None = None
) -> bool:
    """Return whether Muon's momentum must be in host memory, which makes local steps slower."""
    if device.type != "cuda" or not config.optimizer.traits.has_local_steps:
        return False
    need = estimate_bytes(
        config, tier, 1, plan_for(config, tier, device), recomputes=True, helper=helper
    )
    return need > _UNFRAGMENTED_SHARE * available_bytes(device)


def _find_ample_bytes(device: torch.device) -> float:
    """Return the bytes that a plan without activation checkpointing may use.

    On a GPU this leaves a reserve. A plan with checkpointing, the last resort, may use all.
    """
    return available_bytes(device) * (1 if device.type == "cpu" else PLANNED_SHARE)


def choose_placement(
    config: RunConfig, device: torch.device, precision: BasePrecision | None = None
) -> Placement:
    """Plan how to hold a LoRA base model in the free memory; ResourceError if nothing fits.

    Outside a run, `precision` replaces the run's quantization.
    """
    have = available_bytes(device)
    kind = plan_for(config, UNIVERSAL, device)
    placement = plan_placement(config, kind, have, available_bytes(_CPU), precision)
    if placement is None:
        need = estimate_least_bytes(config, kind, precision)
        raise ResourceError(
            f"even with offloading, this model needs about {_gigabytes(need)}, this device has "
            f"{_show_free(have)}",
            _ask_for_more(),
        )
    return placement


def require_replay_memory(config: RunConfig, tier: Tier) -> None:
    """Raise ResourceError if the host lacks the memory that an audit needs beside its files."""
    need = estimate_replay_bytes(config, tier)
    have = available_bytes(_CPU)
    if need > have:
        cause = f"an audit needs about {_gigabytes(need)}, the host has {_show_free(have)}"
        raise ResourceError(cause, "audit on a machine with more memory")


def choose_audit_device(
    config: RunConfig, tier: Tier, device: torch.device, reserved: int = 0
) -> torch.device:
    """Return where a second model fits: on our device, or else on the host; or raise ResourceError.

    The peer's own rounds go on meanwhile, and take `reserved` bytes of what is free on a GPU.
    """
    for place in (device, _CPU):
        need = estimate_bytes(config, tier, 1, plan_for(config, tier, place))
        have = available_bytes(place)
        if place != _CPU:
            have -= reserved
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
    recomputes: bool = False,
    helper: Helper | None = None,
) -> int:
    """Halve `batch` until it fits beside the optimizer state; the model is already loaded.

    The trainer has `ranks` processes in all, of which `processes` share this device. Together they
    may use 80% of a CUDA GPU's free memory, or half of any other device's. With several ranks the
    model is not on its GPU yet. A CPU gains nothing from large micro-batches, so it gets small
    ones.
    """
    share = PLANNED_SHARE if device.type == "cuda" else 0.5
    usable = available_bytes(device) * share / processes
    kind = plan_for(config, tier, device)
    # The estimates include what is loaded already, which is no longer among the free bytes.
    allocated = 0 if device.type == "cuda" else estimate_process_bytes(config.model)
    if ranks == 1:
        allocated += count_parameters(config.model, tier) * FLOAT_BYTES
        allocated -= count_frozen(config.model, helper) * (FLOAT_BYTES - BF16_BYTES)
    is_frugal = recomputes and device.type != "cpu"

    def fits(size: int) -> bool:
        need = estimate_bytes(
            config, tier, size, kind, recomputes=is_frugal, ranks=ranks, helper=helper
        )
        is_allowed = device.type == "cuda" or need * processes <= _allowance.limit_bytes
        return is_allowed and need - allocated <= usable

    size = limit_cpu_micro_batch(config, tier, batch) if device.type == "cpu" else batch
    while size > 1 and not fits(size):
        size = (size + 1) // 2
    return size


def count_fitting_rollouts(rollout_bytes: int, device: torch.device) -> int:
    """Return how many rollouts of this size the free memory holds, and at least one."""
    if device.type != "cpu":
        # Torch keeps the last pass's activations cached, and the driver counts them as used.
        torch.get_device_module(device).empty_cache()
    share = _SAMPLING_SHARE if device.type == "cuda" else 0.5
    return max(1, int(available_bytes(device) * share) // rollout_bytes)


def return_freed_memory(device: torch.device = _CPU) -> None:
    """Release torch's GPU cache and glibc's free heap to the system.

    After a model has been quantized, that is a fifth of the memory.
    """
    if device.type != "cpu":
        torch.get_device_module(device).empty_cache()
    trim_heap()


def _available_host_memory() -> int:
    """Return the least of what the machine, our container and `--max-memory` leave free."""
    return min(_free_on_machine(), _free_in_container(), _left_by_limit())


def _left_by_limit() -> int:
    if _allowance.limit_bytes == sys.maxsize:
        return sys.maxsize
    # The pages of an offloaded model count as resident, but the kernel drops them when it must.
    droppable = max(0, _count_mapped_bytes() - _allowance.mapped_bytes)
    held = max(0, psutil.Process().memory_info().rss - droppable - _allowance.library_bytes)
    return max(0, _allowance.limit_bytes - held)


def _count_mapped_bytes() -> int:
    """Count this process's resident pages of mapped files; only Linux tells them apart."""
    return int(getattr(psutil.Process().memory_info(), "shared", 0))


def _free_on_machine() -> int:
    return int(psutil.virtual_memory().available)


def _free_in_container(groups: Path = Path("/sys/fs/cgroup")) -> int:
    """Return the memory left under the cgroup's limit; inactive page cache counts as free."""
    try:
        limit = int((groups / "memory.max").read_text())
        used = int((groups / "memory.current").read_text())
        stat = dict(line.split() for line in (groups / "memory.stat").read_text().splitlines())
        return max(0, limit - used + int(stat["inactive_file"]))
    except OSError, ValueError, KeyError:  # no such group, or one without a limit
        return sys.maxsize


def _gigabytes(count: int) -> str:
    return f"{count / 1e9:.1f} GB"
