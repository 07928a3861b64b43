"""The simulated GPU's tensors and operators, which compute on the host."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import Tensor
from torch._decomp import get_decompositions

from lab.gpu.meter import Meter

aten: Any = torch.ops.aten
ATTENTION = aten._scaled_dot_product_flash_attention_for_cpu
_ATTENTION_FLOPS = {ATTENTION: 2, aten._scaled_dot_product_flash_attention_for_cpu_backward: 5}
"""Per query value and position; a causal mask has halved them."""
_MATMULS = {aten.mm, aten.bmm, aten.addmm, aten.addmm_, aten.baddbmm}
_READ_BACK = {aten._local_scalar_dense, aten.equal, aten.nonzero, aten.masked_select}
_READ_BACK |= {aten.bincount, aten._unique2}
_INDEXED = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_}
_LOOKUPS = {aten.embedding, aten.gather, aten.index, aten.index_select, aten.scatter_add_}
_LOOKUPS |= {aten.index_copy_}
"""They touch only a part of their first argument."""
_NO_KERNEL = {aten.empty_like, aten.new_empty, aten.new_empty_strided, aten._unsafe_view}
_GPU_ONLY = get_decompositions([aten._fused_rms_norm, aten._fused_rms_norm_backward])
_HOST, _SHAPES_ONLY = torch.device("cpu"), torch.device("meta")
_Untyped: Any = Tensor


class GpuTensor(_Untyped):  # type: ignore[misc]
    """A tensor on the simulated GPU, whose values are in `inner`."""

    gpu: ClassVar[Gpu]
    inner: Tensor
    __torch_function__ = torch._C._disabled_torch_function_impl

    @classmethod
    def __torch_dispatch__(cls, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        return cls.gpu.run(func, args, kwargs or {})

    def __setattr__(self, name: str, value: Any) -> None:
        """Make an assignment to `data`, which reaches no operator, replace the values too."""
        super().__setattr__(name, value)
        if name == "data":
            super().__setattr__("inner", value.inner)

    def tolist(self) -> Any:
        return self.cpu().tolist()


class GpuGenerator(torch.Generator):
    """The replacement of `torch.Generator`, which may claim a device; all draw on the host."""

    device_seeds: ClassVar[set[int]] = set()
    """An operator gets a generator without its Python attributes, so its seed identifies it."""

    def __new__(cls, device: Any = "cpu") -> GpuGenerator:  # noqa: ARG004, PYI034
        return super().__new__(cls)

    def __init__(self, device: Any = "cpu") -> None:
        self._is_on_host = torch.device(device).type == "cpu"

    def manual_seed(self, seed: int) -> torch.Generator:
        (self.device_seeds.discard if self._is_on_host else self.device_seeds.add)(seed)
        return super().manual_seed(seed)


@dataclass
class Gpu:
    """The executor of every operator that has a tensor on the simulated GPU."""

    device: torch.device
    meter: Meter
    has_values: bool
    _results: dict[str, Any] = field(default_factory=dict)
    """The shapes that operators have given: torch infers many of them slowly, in Python."""

    def create(self, func: Any, *args: Any, **kwargs: Any) -> Tensor:
        """Run an operator that has no tensor among its arguments."""
        has_values = self.has_values or kwargs.get("dtype") in (torch.int64, torch.bool)
        place = _HOST if has_values or func.overloadpacket is aten.arange else _SHAPES_ONLY
        return self._wrap(func(*args, **kwargs | {"device": place, "pin_memory": False}))

    def copy(self, target: Tensor, source: Tensor, _non_blocking: bool = False) -> Tensor:
        """Copy within the GPU or over the bus. Values that do not exist arrive as ones."""
        if isinstance(target, GpuTensor) == isinstance(source, GpuTensor):
            self.meter.launch(_count_bytes(target) + _count_bytes(source))
        else:
            direction = "to device" if isinstance(target, GpuTensor) else "to host"
            self.meter.transfer(direction, _count_bytes(target))
        into, values = _unwrap(target), _unwrap(source)
        if into.is_meta:
            return target
        if not values.is_meta:
            into.copy_(values)
        elif into.ndim < 3:  # filling the activations that wait on the host would take gigabytes
            into.fill_(1)
        return target

    def run(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Check, compute and count one operator."""
        name, tensors = func.overloadpacket, list(_find_tensors((*args, *kwargs.values())))
        if name is aten.copy_:
            return self.copy(*args)
        if kwargs.get("device") == _HOST:
            made = func(
                *_map(lambda tensor: torch.empty_like(tensor.inner, device=_HOST), args), **kwargs
            )
            return self.copy(made, args[0]) if name is aten._to_copy else made
        self._require_possible(func, args, kwargs, tensors)
        has_mask = name in _INDEXED and any(t.dtype == torch.bool for t in _find_tensors(args[1]))
        if has_mask or name in _READ_BACK:
            self.meter.wait()
        if any(_unwrap(tensor).is_meta for tensor in tensors):
            made = self._infer(func, args, kwargs)
        else:
            made = _compute(func, _map(_unwrap, args), _place(kwargs, _HOST))
        if func._schema.is_mutable and not func._schema.returns:  # such as `_foreach_add_`
            self._count(name, tensors, list(map(_unwrap, _find_tensors(args[:1]))))
            return None
        if not func.is_view and name not in _NO_KERNEL:
            self._count(name, tensors, list(_find_tensors((made,))))
        given = {id(_unwrap(tensor)): tensor for tensor in tensors if func._schema.is_mutable}
        if torch.Tag.inplace_view in func.tags:  # the wrapper's shape changes too
            with torch._C._DisableTorchDispatch():
                return _reshape(args[0], args[0].inner)
        return _map(lambda t: given[id(t)] if id(t) in given else self._wrap(t), made)

    def _wrap(self, inner: Tensor) -> Tensor:
        if self.device.type == "mps" and inner.dtype == torch.float64:
            raise TypeError("Metal has no float64")
        if not self.meter.allocate(inner.untyped_storage()):
            if self.device.type == "mps":
                raise RuntimeError("MPS backend out of memory")
            raise torch.OutOfMemoryError("CUDA out of memory")
        tensor = _Untyped._make_wrapper_subclass(
            GpuTensor,
            inner.shape,
            inner.stride(),
            inner.storage_offset(),
            dtype=inner.dtype,
            device=self.device,
        )
        tensor.inner = inner
        return tensor  # type: ignore[no-any-return]

    def _require_possible(
        self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], tensors: list[Tensor]
    ) -> None:
        on_host = [t for t in tensors if t.ndim and not isinstance(t, GpuTensor)]
        if func.overloadpacket in _INDEXED:  # torch moves indices by itself
            indices = {id(index) for index in args[1]}
            for index in (tensor for tensor in on_host if id(tensor) in indices):
                self.meter.transfer("to device", _count_bytes(index))
            on_host = [tensor for tensor in on_host if id(tensor) not in indices]
        if on_host:
            raise RuntimeError(f"{func} got tensors on {self.device} and on the host")
        if (generator := kwargs.get("generator")) is not None and (
            generator.initial_seed() not in GpuGenerator.device_seeds
        ):
            raise RuntimeError(f"{func} on {self.device} got a generator of the host")
        if func.overloadpacket in _MATMULS and len({tensor.dtype for tensor in tensors}) > 1:
            raise RuntimeError(f"{func} got tensors of several dtypes")
        if self.device.type == "mps" and not _is_on_metal(func.name().removeprefix("aten::")):
            raise NotImplementedError(f"Metal has no {func}")

    def _infer(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Return an operator's result without values."""
        if func.overloadpacket is aten._local_scalar_dense:
            return 1.0 if args[0].is_floating_point() else 1
        if func._schema.is_mutable and torch.Tag.inplace_view not in func.tags:
            return _unwrap(kwargs.get("out", args[0]))
        args = _map(lambda tensor: _unwrap(tensor).to(_SHAPES_ONLY), args)
        kwargs = _place(kwargs, _SHAPES_ONLY)
        if func.is_view or func._schema.is_mutable or func.overloadpacket is aten._unsafe_view:
            return func(*args, **kwargs)
        key = repr((func, _map(lambda t: (t.shape, t.stride(), t.dtype), (*args, *kwargs.items()))))
        if key not in self._results:
            self._results[key] = _compute(func, args, kwargs)
        return _map(lambda t: t.new_empty_strided(t.shape, t.stride()), self._results[key])

    def _count(self, name: Any, inputs: list[Tensor], outputs: list[Tensor]) -> None:
        if self.meter.counts["kernels"] in self.meter.spoiled:
            for output in filter(Tensor.is_floating_point, outputs):
                output.fill_(torch.nan)
        flops = 0
        if name in _MATMULS:
            terms = inputs[-1].shape[-2]
            flops = 2 * outputs[0].numel() * terms
            if self.meter.spoils_matmul(name.__name__, terms):
                outputs[0].add_(outputs[0].flip(-1), alpha=0.5)
        elif name in _ATTENTION_FLOPS:
            flops = _ATTENTION_FLOPS[name] * inputs[0].numel() * inputs[0].shape[2]
        read = inputs[1:] if name in _LOOKUPS else inputs
        touched = read + outputs
        if name is aten.scatter_add_:
            touched = read
        elif name is aten.index_copy_:  # it writes its source, and leaves the rest of a KV cache
            touched = [*read, read[-1]]
        is_bfloat16 = inputs[0].dtype == torch.bfloat16
        self.meter.launch(sum(map(_count_bytes, touched)), flops, is_bfloat16=is_bfloat16)


def _compute(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Compute on the host what only a GPU can, or what the host would do too slowly."""
    name = func.overloadpacket
    if name in (aten._softmax, aten._log_softmax) and args[2]:  # from half to float
        return func(args[0].float(), args[1], False)
    is_product = (name in _MATMULS or name in _ATTENTION_FLOPS) and name is not aten.addmm_
    if not (is_product and args[0].dtype in (torch.bfloat16, torch.float16)):
        return _GPU_ONLY.get(func, func)(*args, **kwargs)
    named = {key: _map(Tensor.float, value) for key, value in kwargs.items()}
    made = func(*_map(Tensor.float, args), **named)
    narrow = Tensor.half if args[0].dtype == torch.float16 else Tensor.bfloat16
    return (narrow(made[0]), made[1]) if name is ATTENTION else _map(narrow, made)


def _reshape(wrapper: Tensor, like: Tensor) -> Tensor:
    """Give a wrapper the shape of a tensor, by the operator of meta tensors, which has no data."""
    with torch._C._IncludeDispatchKeyGuard(torch._C.DispatchKey.Meta):
        return wrapper.as_strided_(like.shape, like.stride(), like.storage_offset())


def _unwrap(tensor: Tensor) -> Tensor:
    return tensor.inner if isinstance(tensor, GpuTensor) else tensor


def _place(kwargs: Mapping[str, Any], device: torch.device) -> dict[str, Any]:
    return {k: device if k == "device" else _map(_unwrap, value) for k, value in kwargs.items()}


def _map(function: Callable[[Any], Any], value: Any) -> Any:
    if isinstance(value, Tensor):
        return function(value)
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(_map(function, v) for v in value)
    return value


def _find_tensors(values: Sequence[Any]) -> Iterator[Tensor]:
    for value in values:
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, list | tuple):
            yield from _find_tensors(value)


def _count_bytes(tensor: Tensor) -> int:
    """Count a tensor's distinct bytes: an expanded dimension has a stride of 0."""
    sizes = [size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride]
    return torch.Size(sizes).numel() * tensor.element_size()


@cache
def _is_on_metal(operator: str) -> bool:
    """Return whether torch declares an MPS or a composite implementation of an operator."""
    entry = _read_declarations().get(operator, "")
    if delegate := re.search(r"structured_delegate: (\S+)", entry):
        return _is_on_metal(delegate[1])
    return "dispatch:" not in entry or bool(re.search(r"\b(MPS|Composite\w+)\b", entry))


@cache
def _read_declarations() -> dict[str, str]:
    folder = Path(torch.__path__[0]).with_name("torchgen") / "packaged/ATen/native"
    entries = (folder / "native_functions.yaml").read_text().split("\n- func: ")[1:]
    return {entry.partition("(")[0]: entry for entry in entries}
