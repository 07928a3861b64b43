"""How much memory training takes and a device has: the check before a peer joins.

An estimate, not a promise: buffers are counted exactly, activations by what a decoder block keeps
for its backward pass.
"""

from __future__ import annotations

import ctypes
import math
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import torch

from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.errors import ResourceError
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.gradients import is_large
from psyche_p2p.model.nn.loss import positions_at_once
from psyche_p2p.model.spec.lora import BaseForm, BasePrecision, estimate_base_bytes, without_adapter
from psyche_p2p.model.spec.schema import count_parameters, parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL, tier_width
from psyche_p2p.optim.aggregation import MOST_KEPT
from psyche_p2p.train.devices.offload import assign_layers

_FLOAT_BYTES = 4
# the working copy, its gradient, momentum, and what is not said yet; the masters are in main memory
_COPIES = 4
_HALF_BYTES = 2
_CPU, _CARD = torch.device("cpu"), torch.device("cuda")
# where only the model is on a card: there in half the precision, and the largest tensor's gradient
# in both; in main memory masters, momentum, what is not said, and the sum of gradients
_APART_LARGEST_BYTES, _APART_MAIN_BYTES = 6, 16
_STEP_BYTES = 512 << 20  # matrices that are orthogonalized together
_WORKER_COPIES = 2
# masters, momentum and what is not said, before and after a round, in both precisions
_AUDIT_COPIES = 12
_PROCESS_BYTES = 300 << 20  # torch itself
_TENSOR_BYTES = (
    24 << 10
)  # Python objects and autograd nodes of one tensor, however small (measured)
_TOKEN_BYTES, _SAMPLE_BYTES = 24, 512  # of a batch while it is read: three int64 copies, and lists
_CARD_SHARE = 0.8  # of what is free; the estimate may be wrong
_EXPERT_COPIES = 3  # of what comes to an expert, and what it says
_HIDDEN_COPIES, _FFN_COPIES = 12, 4  # of a block's activations that autograd keeps


def estimate_bytes(
    config: RunConfig, tier: Tier, micro_batch: int, device: torch.device = _CPU
) -> int:
    """What a trainer at this tier needs of its device, with so many samples at once."""
    count = count_parameters(config.model, tier)
    copies = _COPIES + _has_masters(device)
    fixed = _PROCESS_BYTES + count * copies * _FLOAT_BYTES + _passing_bytes(config, tier, device)
    sums = count if _has_masters(device) and count <= MOST_KEPT else 0
    return fixed + sums + micro_batch * _sample_bytes(config, tier, device)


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
    weights = count_parameters(config.model, tier) * (_COPIES + 1) * _FLOAT_BYTES
    need = _PROCESS_BYTES + _overhead_bytes(config) + weights * only_applies
    if need > (have := available_bytes(_CPU)):
        raise ResourceError(
            f"this run needs at least {_gigabytes(need)} of host memory for its tensors and "
            f"batches, and {_gigabytes(have)} are free",
            "use a machine with more memory",
        )


def _has_masters(device: torch.device) -> bool:
    """Whether they are in the same memory: Metal's is the machine's own."""
    return device.type != "cuda"


def estimate_offloaded_bytes(
    config: RunConfig, tier: Tier, micro_batch: int, cards: int = 1
) -> int:
    """What a trainer needs of each card while its optimizer is in main memory."""
    shapes, held = parameter_shapes(config.model, tier), [0] * cards
    for name, card in assign_layers(config.model, tier, range(cards)).items():
        held[card] += math.prod(shapes[name])
    largest = max(map(math.prod, shapes.values()))
    fixed = max(held) * _HALF_BYTES + largest * _APART_LARGEST_BYTES
    fixed += _logits_bytes(config.model, _CARD)
    sample = _recomputed_sample_bytes(config, tier, _CARD)
    return _PROCESS_BYTES + _STEP_BYTES + fixed + micro_batch * sample


def estimate_adapter_bytes(
    config: RunConfig, micro_batch: int, form: BaseForm, device: torch.device = _CPU
) -> int:
    """What a trainer of adapters needs, beside the model that it does not train."""
    model = config.model
    count = count_parameters(model)
    fixed = _PROCESS_BYTES + count * (_COPIES + 1) * _FLOAT_BYTES + _logits_bytes(model, device)
    base = estimate_base_bytes(parameter_shapes(without_adapter(model)), form.precision)
    if device.type == "cpu" and form.precision is not BasePrecision.FLOAT32:
        base += model.vocab_size * model.hidden_size * _FLOAT_BYTES  # the output layer
    estimate_sample = _recomputed_sample_bytes if form.recomputes else _sample_bytes
    return fixed + base + micro_batch * estimate_sample(config, UNIVERSAL, device)


def estimate_worker_bytes(
    config: RunConfig, tier: Tier, micro_batch: int, device: torch.device = _CPU
) -> int:
    """What each further process of a trainer needs: parameters, gradients, activations."""
    count = count_parameters(config.model, tier)
    fixed = _PROCESS_BYTES + count * _WORKER_COPIES * _FLOAT_BYTES
    fixed += _passing_bytes(config, tier, device)
    return fixed + micro_batch * _sample_bytes(config, tier, device)


def available_bytes(device: torch.device) -> int:
    """The memory this process could still get."""
    if device.type == "cuda":
        return torch.cuda.mem_get_info(device)[0]
    if device.type == "mps":  # macOS does not say what is free
        return torch.mps.recommended_max_memory() - torch.mps.driver_allocated_memory()
    return _available_main_memory()


def require_memory(
    config: RunConfig, tier: Tier, device: torch.device, *, trainers: int = 1, workers: int = 0
) -> None:
    """ResourceError, naming the largest tier that fits, if one sample at a time is too much.

    So many processes share the device: `trainers` with an optimizer, `workers` without.
    """

    def find_needs(tier: Tier) -> tuple[int, ...]:
        each = estimate_bytes(config, tier, 1, device)
        return (trainers * each + workers * estimate_worker_bytes(config, tier, 1, device),)

    have, (need,) = available_bytes(device), find_needs(tier)
    if need <= have:
        return
    where = "this device" if trainers + workers == 1 else f"{device}, where it is shared,"
    cause = f"tier {tier} needs about {_gigabytes(need)}, {where} has {_gigabytes(have)}"
    raise ResourceError(cause, _name_smaller_tier(config, tier, find_needs, (have,)))


def _name_smaller_tier(
    config: RunConfig,
    tier: Tier,
    find_needs: Callable[[Tier], tuple[int, ...]],
    have: tuple[int, ...],
) -> str:
    """The cure where one does not fit: the next that does, with what it needs of each memory."""
    for other in map(Tier, range(tier + 1, config.model.max_tier + 1)):
        needs = find_needs(other)
        if all(need <= free for need, free in zip(needs, have, strict=True)):
            return f"use --tier {other}, which needs {' and '.join(map(_gigabytes, needs))}"
    return "use a device with more memory"


def choose_offload(
    config: RunConfig, tier: Tier, devices: Sequence[torch.device], wanted: str
) -> bool:
    """Whether the optimizer stays in main memory: if it is wanted, or does not fit on the card.

    Several cards then share the model, instead of having a copy each.
    ResourceError if there is not enough memory either way.
    """
    device, sharing = devices[0], devices.count(devices[0])
    count, is_custom = count_parameters(config.model, tier), config.model.architecture == "custom"
    is_possible = not is_custom and is_large(count)
    if wanted != "on":
        try:
            require_memory(config, tier, device, workers=sharing - 1)
        except ResourceError:
            if wanted == "off" or device.type != "cuda" or sharing > 1 or not is_possible:
                raise
        else:
            return False
    if not is_possible:
        raise ResourceError(
            "only a model of 4 million parameters or more that is not of somebody's own can leave "
            "its optimizer in main memory",
            "leave out --offload on",
        )

    def find_needs(tier: Tier) -> tuple[int, ...]:
        main_need = _APART_MAIN_BYTES * count_parameters(config.model, tier)
        return estimate_offloaded_bytes(config, tier, 1, len(devices)), main_need

    need, main_need = find_needs(tier)
    have, main_have = min(available_bytes(one) for one in devices), available_bytes(_CPU)
    if need > have or main_need > main_have:
        raise ResourceError(
            f"tier {tier} needs about {_gigabytes(need)} of {_name(devices)}, which has "
            f"{_gigabytes(have)}, and {_gigabytes(main_need)} of main memory, where "
            f"{_gigabytes(main_have)} are free",
            _name_smaller_tier(config, tier, find_needs, (have, main_have)),
        )
    return True


def choose_base_form(config: RunConfig, wanted: str, device: torch.device) -> BaseForm:
    """How to hold a model that is not trained; ResourceError if that does not fit.

    Unless a precision is named it is the first that fits: on graphics cards from bfloat16 on, which
    they are fastest with, and most models come in. Activations are computed again, which takes half
    as long again, only where nothing else helps.
    """
    known = list(BasePrecision)
    if wanted != "auto":
        known = [BasePrecision(wanted)]
    elif device.type != "cpu":
        known = known[1:]
    have = available_bytes(device)
    for form in (BaseForm(one, again) for again in (False, True) for one in known):
        if estimate_adapter_bytes(config, 1, form, device) <= have:
            return form
    need, smallest = (
        estimate_adapter_bytes(config, 1, BaseForm(one, recomputes=True), device)
        for one in (known[-1], BasePrecision.NF4)
    )
    raise ResourceError(
        f"with the model in {known[-1].value} a trainer needs about {_gigabytes(need)}, this "
        f"device has {_gigabytes(have)}",
        f"use --base-precision nf4, which needs {_gigabytes(smallest)}"
        if smallest <= have
        else "use a device with more memory",
    )


def require_audit_memory(
    config: RunConfig, tier: Tier, device: torch.device, precision: BasePrecision
) -> None:
    """ResourceError if there is no room to do a trainer's work again beside our own.

    The precision is that of the model beside adapters, where those are trained.
    """
    count = count_parameters(config.model, tier)
    need = count * _AUDIT_COPIES * _FLOAT_BYTES + (
        estimate_adapter_bytes(config, 1, BaseForm(precision, recomputes=True), device)
        if config.model.lora.rank
        else estimate_bytes(config, tier, 1, device)
    )
    have = available_bytes(device)
    if need > have:
        what = f"an audit at tier {tier} needs about {_gigabytes(need)}"
        cause = f"{what}, this device has {_gigabytes(have)}"
        raise ResourceError(cause, "audit on a machine with more memory")


def largest_micro_batch(
    config: RunConfig,
    tier: Tier,
    device: torch.device,
    batch: int,
    processes: int = 1,
    *,
    is_apart: bool = False,
    cards: int = 1,
) -> int:
    """How many of a batch's samples fit at once beside the optimizer; the model is there already.

    A process takes its part of most of what is free on a card, and of half where others live.
    `is_apart`: the optimizer stays in main memory, and the model is not on its cards yet.
    """
    share = _CARD_SHARE if device.type == "cuda" else 0.5
    usable = available_bytes(device) * share / processes
    there = _PROCESS_BYTES + count_parameters(config.model, tier) * _FLOAT_BYTES

    def fits(size: int) -> bool:
        if is_apart:
            return estimate_offloaded_bytes(config, tier, size, cards) <= usable
        return estimate_bytes(config, tier, size, device) - there <= usable

    size = batch
    while size > 1 and not fits(size):
        size = (size + 1) // 2
    return size


def _sample_bytes(config: RunConfig, tier: Tier, device: torch.device) -> int:
    model, length = config.model, config.data.sequence_length
    chosen = model.experts_per_token if model.num_experts else 0
    block = _HIDDEN_COPIES * model.hidden_size + _FFN_COPIES * tier_width(model, tier)
    block += chosen * (_EXPERT_COPIES * model.hidden_size + _FFN_COPIES * tier_width(model, tier))
    if device.type == "mps":  # torch's attention keeps there what each token thinks of each other
        block += model.num_attention_heads * length
    return length * block * model.num_layers * _FLOAT_BYTES


def _recomputed_sample_bytes(config: RunConfig, tier: Tier, device: torch.device) -> int:
    """The same where only what goes into each block is kept, and one block is computed again."""
    model = config.model
    kept = config.data.sequence_length * model.hidden_size * model.num_layers * _FLOAT_BYTES
    return kept + _sample_bytes(config, tier, device) // model.num_layers


def _passing_bytes(config: RunConfig, tier: Tier, device: torch.device) -> int:
    """What is there while a portion of samples passes, however many they are."""
    count = count_parameters(config.model, tier)
    # cards multiply in half the precision, and autocast keeps all matrices in it
    rounded = _HALF_BYTES * count if device.type != "cpu" and is_large(count) else 0
    return rounded + _logits_bytes(config.model, device)


def _logits_bytes(model: ModelConfig, device: torch.device) -> int:
    """With their logarithms and gradients."""
    return 3 * positions_at_once(device) * model.vocab_size * _FLOAT_BYTES


def return_freed_memory(device: torch.device = _CPU) -> None:
    """Give the system what torch keeps of a card, and the C library of main memory.

    After a model was made small, that is a fifth of it.
    """
    if device.type != "cpu":
        torch.get_device_module(device).empty_cache()
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # of glibc
    if trim is not None:
        trim(0)


def _available_main_memory() -> int:
    """What is free on this machine, or in the container we are in, whichever is less."""
    return min(_free_on_machine(), _free_in_container())


def _free_on_machine() -> int:
    meminfo = Path("/proc/meminfo")
    if meminfo.exists():
        for line in meminfo.read_text().splitlines():
            if line.startswith("MemAvailable:"):
                return int(line.split()[1]) * 1024
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def _free_in_container(groups: Path = Path("/sys/fs/cgroup")) -> int:
    """What the control group of a container leaves us; files that can be dropped count as free."""
    try:
        limit = int((groups / "memory.max").read_text())
        used = int((groups / "memory.current").read_text())
        stat = dict(line.split() for line in (groups / "memory.stat").read_text().splitlines())
        return max(0, limit - used + int(stat["inactive_file"]))
    except (OSError, ValueError, KeyError):  # no such group, or one without a limit
        return sys.maxsize


def _name(devices: Sequence[torch.device]) -> str:
    return f"each of {len(devices)} devices" if len(devices) > 1 else str(devices[0])


def _gigabytes(count: int) -> str:
    return f"{count / 1e9:.1f} GB"
