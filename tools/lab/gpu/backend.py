"""The simulated GPU's place in torch: its dispatch key, its device guard and its Python module."""

import ctypes
from contextlib import nullcontext
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
import torch.utils._device
from torch import Tensor, nn
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend
from torch.utils.checkpoint import DefaultDeviceType

from lab.gpu.kernels import ATTENTION, Gpu, GpuGenerator, GpuTensor, aten
from lab.gpu.meter import Meter
from lab.trainer.patch import Wrapper, wrap
from psyche_p2p.model.hf.hub import hub_offline
from psyche_p2p.model.nn import precision

_GUARDS = "_ZN3c104impl26device_guard_impl_registryE"
"""`c10::impl::device_guard_impl_registry`, which has a pointer for each type of device."""
_FACTORIES = (
    *(aten.empty.memory_format, aten.empty_strided.default, aten.eye.default),
    *(aten.arange.default, aten.arange.start, aten.arange.start_step),
    *(aten.linspace.default, aten.logspace.default),
)
_GENERATOR_STATE = {
    "get_rng_state": lambda *_, **__: torch.get_rng_state(),
    "set_rng_state": lambda state, *_, **__: torch.set_rng_state(state),
}
"""The simulated GPU draws from the host's generator."""
_torch: Any = torch  # its types leave out the internals


def register(kind: str, meter: Meter, *, has_values: bool) -> None:
    """Make torch run the tensors of `kind` on a simulated GPU."""
    if kind == "cuda":
        with hub_offline():  # it would load its CUDA library later; its CPU kernels serve instead
            import bitsandbytes  # noqa: F401
    gpu = GpuTensor.gpu = Gpu(torch.device(kind, 0), meter, has_values)
    _register_guard(kind.upper())
    for factory in _FACTORIES:
        _implement(factory.name(), kind.upper(), partial(gpu.create, factory))
    _implement("aten::copy_", kind.upper(), gpu.copy)
    _implement("aten::scaled_dot_product_attention", f"Autograd{kind.upper()}", _attend)
    _patch_core(meter)
    (_patch_cuda if kind == "cuda" else _patch_metal)(meter)
    wrap(precision, "_time_product", partial(_time_on_meter, meter))


def _implement(operator: str, key: str, function: Wrapper) -> None:
    torch.library.impl(operator, key, function)


def _register_guard(name: str) -> None:
    """Python can only make the guard of a private backend, so it is copied to the GPU's place."""
    types = _torch._C._autograd.DeviceType
    device_type, private = getattr(types, name), int(types.PrivateUse1)
    guard = type("Guard", (_torch._C._acc.DeviceGuard,), {"type_": lambda _: device_type})()
    _setup_privateuseone_for_python_backend("simulated", device_guard=guard)
    library = ctypes.CDLL(str(Path(torch.__path__[0], "lib", "libc10.so")))
    table = (ctypes.c_void_p * (private + 1)).in_dll(library, _GUARDS)
    table[int(device_type)] = table[private]


def _attend(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    **named: Any,
) -> Any:
    """Compute attention in one kernel where CUDA has one, and otherwise with the whole matrix."""
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = query.new_zeros(attn_mask.shape).masked_fill(~attn_mask, -torch.inf)
    if query.device.type == "mps" or (named.get("enable_gqa") and query.dtype == torch.float32):
        unfused = aten._scaled_dot_product_attention_math
        return unfused(query, key, value, attn_mask, dropout_p, is_causal, **named)[0]
    scale = named.get("scale")
    return ATTENTION(query, key, value, dropout_p, is_causal, attn_mask=attn_mask, scale=scale)[0]


def _time_on_meter(meter: Meter, original: Wrapper, matrix: Tensor) -> Any:
    """Make the benchmark of bf16 read the GPU's computed clock, not the host's."""
    began_s, host_s = meter.busy_s, original(matrix)
    return host_s if matrix.is_cpu else meter.busy_s - began_s


def _patch_core(meter: Meter) -> None:
    def move(original: Wrapper, module: nn.Module, convert: Wrapper, **named: Any) -> Any:
        """Keep the identity of parameters, as a real move does, by swapping their contents."""
        for parameter in module.parameters(recurse=False):
            with torch.no_grad():
                moved = convert(parameter)
            if moved is not parameter:
                _torch.utils.swap_tensors(parameter, nn.Parameter(moved, parameter.requires_grad))
        return original(module, convert, **named)

    def backward(original: Wrapper, *args: Any, **named: Any) -> Any:
        with torch.autograd.set_multithreading_enabled(False):  # the device has no such thread
            return original(*args, **named)

    _torch.utils._device._device_constructors()  # it caches them, and must see the originals
    DefaultDeviceType.set_device_type("cpu")  # or a checkpoint on the host would ask the guard
    wrap(nn.Module, "_apply", move)
    wrap(torch.autograd, "_engine_run_backward", backward)
    wrap(torch, "empty", lambda empty, *args, **named: empty(*args, **named | {"pin_memory": None}))
    _replace(torch, Generator=GpuGenerator)
    methods = {"__init__": _ignore, "record": _ignore, "synchronize": lambda _: meter.wait()}
    _replace(torch, Event=type("Event", (), methods))
    _replace(torch.random, fork_rng=lambda *_, **__: nullcontext())
    _replace(torch.accelerator, synchronize=lambda *_: meter.wait(), empty_cache=_ignore)
    _replace(torch.cuda, _lazy_init=_ignore)


def _patch_cuda(meter: Meter) -> None:
    total_bytes = meter.capacity_bytes  # less capacity, later, is another program's doing

    def set_fraction(fraction: float, _index: int | None) -> None:
        meter.cap_bytes = fraction * total_bytes

    _replace(
        torch.cuda,
        is_available=lambda: True,
        device_count=lambda: 1,
        current_device=lambda: 0,
        device=lambda _: nullcontext(),
        set_device=_ignore,
        get_device_capability=lambda *_: (8, 9) if meter.has_bfloat16 else (7, 5),
        get_device_name=lambda *_: "simulated GPU",
        is_bf16_supported=lambda including_emulation=True: (
            including_emulation or meter.has_bfloat16
        ),
        is_current_stream_capturing=lambda: False,
        mem_get_info=lambda *_: (meter.capacity_bytes - meter.held_bytes, total_bytes),
        memory_reserved=lambda *_: meter.held_bytes,
        set_per_process_memory_fraction=set_fraction,
        max_memory_allocated=lambda *_: meter.peak_bytes,
        reset_peak_memory_stats=lambda *_: meter.reset_peak(),
        synchronize=lambda *_: meter.wait(),
        empty_cache=_ignore,
        manual_seed_all=_ignore,
        **_GENERATOR_STATE,
    )


def _patch_metal(meter: Meter) -> None:
    is_available = cache(lambda: True)  # torch's compiler unwraps it
    _replace(torch.backends.mps, is_available=is_available, is_macos_or_newer=lambda *_: True)
    _replace(torch.backends.mps, is_built=lambda: True)
    _replace(
        torch.mps,
        recommended_max_memory=lambda: meter.capacity_bytes,
        driver_allocated_memory=lambda: meter.held_bytes,
        synchronize=meter.wait,
        empty_cache=_ignore,
        manual_seed=_ignore,
        **_GENERATOR_STATE,
    )


def _replace(module: object, **functions: Any) -> None:
    for name, function in functions.items():
        getattr(module, name)  # a renamed function must not go unnoticed
        setattr(module, name, function)


def _ignore(*_: object, **__: object) -> None:
    pass
