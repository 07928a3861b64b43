"""A graphics card that is not there: `python -m tests.train.card` trains on it.

Its tensors are in main memory and say that they are on a card, which torch believes, so that it
refuses what it would refuse on a real one. It has a process of its own, because torch knows one
such device, and keeps it. Whatever Metal lacks, this card lacks, too.
"""

from __future__ import annotations

import json
import re
import sys
import tempfile
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import torch
from lab.gpu_check.bits import check_bits
from lab.gpu_check.runs import TINY, Finding, Setting
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode, return_and_correct_aliasing
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend
from typing_extensions import Self

from psyche_p2p.model.nn.gradients import accumulate_gradients
from psyche_p2p.model.nn.lora import adapted_model
from psyche_p2p.model.nn.transformer import Transformer, initial_model, initial_state
from psyche_p2p.model.spec.lora import BasePrecision, without_adapter
from psyche_p2p.train import state

_ATEN = torch.ops.aten
_COPIES = (_ATEN._to_copy.default, _ATEN.copy_.default)
_WAITING = (_ATEN._local_scalar_dense, _ATEN.nonzero, _ATEN.bincount, _ATEN.masked_select)
CPU = torch.device("cpu")
_AnyTensor: Any = Tensor  # its types leave out what a subclass needs


class _Module:
    """What torch asks a kind of device."""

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


_setup_privateuseone_for_python_backend("card", backend_module=_Module())
CARD = torch.device("card", 0)


class OnCard(_AnyTensor):  # type: ignore[misc]
    """A tensor that claims to be on the card; `held` is where it is."""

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
            device=CARD,
        )
        made.held = held
        return made

    @property
    def data(self) -> Any:
        return _AnyTensor.data.__get__(self)

    @data.setter
    def data(self, value: OnCard) -> None:
        _AnyTensor.data.__set__(self, value)
        self.held = value.held

    def tolist(self) -> Any:
        return self.cpu().tolist()

    @classmethod
    def __torch_dispatch__(cls, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        return compute(func, args, kwargs or {})


class Card(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Inside `with`, the card is there; counts how often the host waits for what it computes."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.waits = 0

    def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        made = compute(func, args, kwargs or {})
        if any(isinstance(one, OnCard) for one in tree_leaves((args, kwargs))):
            is_leaving = func in _COPIES and not isinstance(made, OnCard)
            self.waits += is_leaving or func.overloadpacket in _WAITING
        return made


def compute(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Any of torch's operations, if a card could do it."""
    tensors = [one for one in tree_leaves((args, kwargs)) if isinstance(one, Tensor)]
    are_on_card = [isinstance(one, OnCard) for one in tensors if one.ndim or one.device == CARD]
    is_on_card = any(are_on_card)
    if func not in _COPIES:
        assert len(set(are_on_card)) < 2, f"{func} of tensors on the card and elsewhere"
    elif func is _ATEN.copy_.default:
        is_on_card = isinstance(args[0], OnCard)
    device = kwargs.get("device")
    made = func(*tree_map(_take_off, args), **tree_map(_take_off, dict(kwargs)))
    if not (is_on_card if device is None else torch.device(device) == CARD):
        return made
    assert is_known_to_metal(func.name()), f"Metal has no {func}"
    made = tree_map(_put_on_card, made)
    if is_on_card:  # what was changed in place is still the same tensor
        return return_and_correct_aliasing(func, args, kwargs, made)  # type: ignore[no-untyped-call]
    return made


def _take_off(value: Any) -> Any:
    if isinstance(value, torch.device):
        return CPU
    return value.held if isinstance(value, OnCard) else value


def _put_on_card(value: Any) -> Any:
    if not isinstance(value, Tensor):
        return value
    assert value.dtype != torch.float64, "Metal has no float64"
    return OnCard(value)


@cache
def is_known_to_metal(name: str) -> bool:
    """Whether torch has an implementation for it, or one that is made of others."""
    about = _read_operations()[name.removeprefix("aten::")]
    if other := re.search(r"structured_delegate: (\S+)", about):
        return is_known_to_metal(other[1])
    return "dispatch:" not in about or bool(re.search(r"\b(MPS|Composite\w+)\b", about))


@cache
def _read_operations() -> dict[str, str]:
    """What torch's own list says of each."""
    folder = Path(torch.__path__[0]).with_name("torchgen") / "packaged/ATen/native"
    listed = (folder / "native_functions.yaml").read_text()
    parts = re.split(r"^- func: ", listed, flags=re.MULTILINE)
    return {part.partition("(")[0]: part for part in parts[1:]}


def make_models() -> dict[str, Transformer]:
    """Each kind of model whose layers are ours."""
    experts = TINY.model_copy(update={"num_experts": 4, "experts_per_token": 2})
    lora = TINY.lora.model_copy(update={"rank": 2})
    adapted = TINY.model_copy(update={"lora": lora})
    base = initial_state(without_adapter(adapted), 0)
    first = initial_state(adapted, 0)
    return {
        "plain": initial_model(TINY, 0).to(CARD),
        "experts": initial_model(experts, 0).to(CARD),
        "adapters": adapted_model(adapted, first, base.__getitem__, BasePrecision.NF4, CARD),
    }


def count_waits(model: Transformer, portions: int) -> int:
    """How often the host waits for the card in a batch of so many portions."""
    tokens_bt = torch.zeros((portions, 9), dtype=torch.int64).to(CARD)
    with Card() as card:
        accumulate_gradients(model, tokens_bt, micro_batch=1)
    return int(card.waits)


def main() -> None:
    """Print what the checks for real cards find, and how often the host waits, as JSON."""
    found: list[Finding | str] = []
    setattr(state, "choose_devices", lambda name: (CARD if name == "card" else CPU,))  # noqa: B010
    with Card(), tempfile.TemporaryDirectory() as folder:
        check_bits(Setting("card", Path(folder), True, None, ()), found.append)
        waits = {
            name: [count_waits(model, portions) for portions in (1, 4)]
            for name, model in make_models().items()
        }
    kept = {one.name: one.is_kept for one in found if isinstance(one, Finding)}
    json.dump({"kept": kept, "waits": waits}, sys.stdout)


if __name__ == "__main__":
    main()
