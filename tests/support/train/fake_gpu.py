"""A simulated GPU: `python -m tests.support.train.fake_gpu` trains on it.

Its tensors live in host memory but report another device, so torch refuses what it would refuse on
a real GPU. It needs its own process, because torch allows one private-use backend and never
unregisters it. It lacks every operator that Metal lacks.
"""

from __future__ import annotations

import json
import re
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any
from unittest.mock import patch
from weakref import WeakKeyDictionary

import torch
from lab.gpu_check.bits import check_bits
from lab.gpu_check.runs import TINY, Finding, Setting
from lab.trainer.audited_run import AuditedRun, Participant, make_config, replay_in_turns
from lab.trainer.commands import make_train
from lab.trainer.patch import Wrapper, wrap
from torch import Tensor
from torch.utils._python_dispatch import (
    TorchDispatchMode,
    _get_current_dispatch_mode_stack,
    _push_mode,
    return_and_correct_aliasing,
)
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend
from typing_extensions import Self

from psyche_p2p.config import load_run_config
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.ids import Helper, Tier
from psyche_p2p.model.nn.lora import adapted_model
from psyche_p2p.model.nn.transformer import Transformer, initial_model, initial_state
from psyche_p2p.model.spec.lora import BasePrecision, without_adapter
from psyche_p2p.training import state
from psyche_p2p.training.audits.replay import AuditExecutor
from psyche_p2p.training.devices import memory
from psyche_p2p.training.trainer import Trainer
from tests.support.model.gradients import accumulate_text
from tests.support.paths import ROOT
from tests.support.train.teams import make_setup

_ATEN = torch.ops.aten
_COPIES = (_ATEN._to_copy.default, _ATEN.copy_.default)
_WAITING = (_ATEN._local_scalar_dense, _ATEN.nonzero, _ATEN.bincount, _ATEN.masked_select)
CPU = torch.device("cpu")
_AnyTensor: Any = Tensor  # its types leave out what a subclass needs


class _Module:
    """The device module that torch requires of a backend."""

    def is_initialized(self) -> bool:
        return True

    def is_available(self) -> bool:
        return True

    def device_count(self) -> int:
        return 1

    def current_device(self) -> int:
        return 0

    def empty_cache(self) -> None:
        pass

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.bfloat16]


_setup_privateuseone_for_python_backend("gpu", backend_module=_Module())
GPU = torch.device("gpu", 0)


class GpuTensor(_AnyTensor):  # type: ignore[misc]
    """A tensor that claims to be on the GPU; `held` is its data on the host."""

    held: Tensor
    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, held: Tensor) -> Self:
        made: Self = _AnyTensor._make_wrapper_subclass(
            cls,
            held.shape,
            strides=held.stride(),
            storage_offset=held.storage_offset(),
            dtype=held.dtype,
            device=GPU,
        )
        made.held = held
        return made

    @property
    def data(self) -> Any:
        return _AnyTensor.data.__get__(self)

    @data.setter
    def data(self, value: GpuTensor) -> None:
        _AnyTensor.data.__set__(self, value)
        self.held = value.held

    def tolist(self) -> Any:
        return self.cpu().tolist()

    @classmethod
    def __torch_dispatch__(cls, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        return compute(func, args, kwargs or {})


class FakeGpu(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A dispatch mode that enables the fake GPU, and counts host synchronizations in `waits`."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.waits = 0

    def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        made = compute(func, args, kwargs or {})
        if any(isinstance(leaf, GpuTensor) for leaf in tree_leaves((args, kwargs))):
            is_leaving = func in _COPIES and not isinstance(made, GpuTensor)
            self.waits += is_leaving or func.overloadpacket in _WAITING
        return made


class MeteredGpu(FakeGpu):  # type: ignore[no-untyped-call]
    """The fake GPU, with the peak of the bytes that are allocated on it."""

    def __init__(self) -> None:
        super().__init__()
        self._sizes = WeakKeyDictionary[torch.UntypedStorage, int]()
        self.peak_bytes = 0

    def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        made = compute(func, args, kwargs or {})
        for leaf in tree_leaves(made):
            if (
                isinstance(leaf, GpuTensor)
                and (storage := leaf.held.untyped_storage()) not in self._sizes
            ):
                self._sizes[storage] = storage.nbytes()
                self.peak_bytes = max(self.peak_bytes, sum(self._sizes.values()))
        return made


def compute(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Run a torch operator on the host, asserting that a GPU could run it."""
    tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
    are_on_gpu = [
        isinstance(tensor, GpuTensor) for tensor in tensors if tensor.ndim or tensor.device == GPU
    ]
    is_on_gpu = any(are_on_gpu)
    if func not in _COPIES:
        assert len(set(are_on_gpu)) < 2, f"{func} of tensors on the GPU and elsewhere"
    elif func is _ATEN.copy_.default:
        is_on_gpu = isinstance(args[0], GpuTensor)
    device = kwargs.get("device")
    made = func(*tree_map(_to_host, args), **tree_map(_to_host, dict(kwargs)))
    if not (is_on_gpu if device is None else torch.device(device) == GPU):
        return made
    assert is_known_to_metal(func.name()), f"Metal has no {func}"
    made = tree_map(_to_gpu, made)
    if is_on_gpu:  # what was changed in place is still the same tensor
        return return_and_correct_aliasing(func, args, kwargs, made)  # type: ignore[no-untyped-call]
    return made


def _to_host(value: Any) -> Any:
    if isinstance(value, torch.device):
        return CPU
    return value.held if isinstance(value, GpuTensor) else value


def _to_gpu(value: Any) -> Any:
    if not isinstance(value, Tensor):
        return value
    assert value.dtype != torch.float64, "Metal has no float64"
    return GpuTensor(value)


@cache
def is_known_to_metal(name: str) -> bool:
    """Return whether an operator has an MPS or a composite implementation."""
    entry = _read_operations()[name.removeprefix("aten::")]
    if other := re.search(r"structured_delegate: (\S+)", entry):
        return is_known_to_metal(other[1])
    return "dispatch:" not in entry or bool(re.search(r"\b(MPS|Composite\w+)\b", entry))


@cache
def _read_operations() -> dict[str, str]:
    """Return the entries of torch's native_functions.yaml by operator name."""
    folder = Path(torch.__path__[0]).with_name("torchgen") / "packaged/ATen/native"
    listed = (folder / "native_functions.yaml").read_text()
    parts = re.split(r"^- func: ", listed, flags=re.MULTILINE)
    return {part.partition("(")[0]: part for part in parts[1:]}


def make_models() -> dict[str, Transformer]:
    """Build each kind of model that uses our own layers."""
    experts = TINY.model_copy(update={"num_experts": 4, "experts_per_token": 2})
    lora = TINY.lora.model_copy(update={"rank": 2})
    adapted = TINY.model_copy(update={"lora": lora})
    base = initial_state(without_adapter(adapted), 0)
    first = initial_state(adapted, 0)
    return {
        "plain": initial_model(TINY, 0).to(GPU),
        "experts": initial_model(experts, 0).to(GPU),
        "adapters": adapted_model(adapted, first, base.__getitem__, BasePrecision.NF4, GPU),
    }


def count_waits(model: Transformer, micro_batches: int) -> int:
    """Count the host synchronizations in a batch of so many micro-batches."""
    tokens_bt = torch.zeros((micro_batches, 9), dtype=torch.int64).to(GPU)
    with FakeGpu() as gpu:
        accumulate_text(model, tokens_bt, micro_batch=1)
    return int(gpu.waits)


def measure_peak(tier: int, helper: Helper | None = None) -> int:
    """Return the peak GPU memory of loading nano and training it for two rounds."""
    config = load_run_config(ROOT / "configs" / "nano.toml")
    with MeteredGpu() as gpu, tempfile.TemporaryDirectory() as folder:
        setup = make_setup(Path(folder), config, tier, device="gpu", helper=helper, micro_batch=1)
        trainer = Trainer(state.open_training_state(setup), lambda _: None)
        for index in (0, 1):
            trainer.train(make_train(index, 0, 1, learning_rate_to_bits(1e-2)))
    return int(gpu.peak_bytes)


def measure_audit_peaks(optimizer: str) -> dict[str, int]:
    """Return the peak GPU memory of training, and then of training in the pauses of replays.

    The replays are of the peer's own tier, and of another with and without room on the GPU.
    """
    config, machines = make_config(optimizer, 2), (Participant(), Participant(tier=1))
    with MeteredGpu() as gpu, tempfile.TemporaryDirectory() as folder:
        run = AuditedRun(Path(folder), config, machines, samples=2)
        run.play()
        own = state.open_training_state(
            make_setup(Path(folder), config, 0, device="gpu", micro_batch=1)
        )
        train = partial(Trainer(own, lambda _: None).train, run.commands[0])
        train()
        peaks = {"training": gpu.peak_bytes}
        for name, number, free_bytes in (("own", 0, 0), ("host", 1, 0), ("second", 1, 1 << 40)):
            with patch.object(memory, "available_bytes", {GPU: free_bytes, CPU: 1 << 40}.get):
                audits, work = AuditExecutor(own), run.describe(number)
                assert replay_in_turns(audits, work, between=lambda _: train()).outcome == "pass"
            peaks[name] = gpu.peak_bytes
    return peaks


def _start_in_our_modes(start: Wrapper, thread: threading.Thread) -> None:
    """Give a new thread the fake GPU too: dispatch modes are thread-local."""
    modes = _get_current_dispatch_mode_stack()

    def run(original: Wrapper) -> None:
        for mode in modes:
            _push_mode(mode)
        original()

    wrap(thread, "run", run)
    start(thread)


def main() -> None:
    """Print the results of the GPU checks, synchronization counts and memory peaks, as JSON."""
    findings: list[Finding | str] = []
    setattr(state, "choose_devices", lambda name: (GPU if name == "gpu" else CPU,))  # noqa: B010
    wrap(threading.Thread, "start", _start_in_our_modes)
    wrap(torch.accelerator, "synchronize", lambda *_: None)
    with FakeGpu(), tempfile.TemporaryDirectory() as folder:
        check_bits(Setting("gpu", Path(folder), True, None, ()), findings.append)
        waits = {
            name: [count_waits(model, micro_batches) for micro_batches in (1, 4)]
            for name, model in make_models().items()
        }
    kept = {finding.name: finding.is_kept for finding in findings if isinstance(finding, Finding)}
    peaks = [measure_peak(1), measure_peak(0, Helper(Tier(1), 50)), measure_peak(0)]
    audits = [measure_audit_peaks(optimizer) for optimizer in ("adamw", "muloco")]
    json.dump({"kept": kept, "waits": waits, "peaks": peaks, "audits": audits}, sys.stdout)


if __name__ == "__main__":
    main()
