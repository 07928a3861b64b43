"""A `transformers` decoder, for the model families that our own decoder does not implement.

Llama-style FFNs are replaced by ours, which run at any tier; a model with another FFN keeps it and
has no tiers. The run's founder controls the model config, so transformers gets only allowlisted
keys (`config/families.py`), no remote code and no hub access.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import ModelConfig
from psyche_p2p.config.rules import has_tiers
from psyche_p2p.model.nn.feed_forward import Activation, FeedForward, FfnView, PrefixView
from psyche_p2p.model.nn.hf_config import read_pretrained, to_hugging_face
from psyche_p2p.model.nn.hub import hub_offline
from psyche_p2p.model.spec.hf_names import canonical_module_name
from psyche_p2p.model.spec.lora import ROUTERS
from psyche_p2p.model.spec.tiers import UNIVERSAL


class HFDecoder(nn.Module):
    """Embedding, decoder layers and final norm of a transformers model, under canonical names."""

    embed_tokens: nn.Embedding
    layers: nn.ModuleList

    def __init__(self, config: ModelConfig, width: int) -> None:
        super().__init__()
        values = read_hf_config(config)
        hf_model = build_hf_model(config, width, has_head=False)
        layers = hf_model.layers if has_tiers(config) else ()
        self._feed_forwards = [
            _TieredFeedForward(config.hidden_size, width, layer.mlp.act_fn) for layer in layers
        ]
        for layer, ffn in zip(layers, self._feed_forwards, strict=True):
            layer.mlp = ffn
        self._starts: list[Tensor | None] = [None]
        """The last call's `starts_bt`, which activation checkpointing needs again.

        It is in a list, so that layers can share it without a reference to this module.
        """
        for name, module in hf_model.named_modules():
            if name.endswith(".linear_attn"):
                proxy = weakref.proxy(module)  # a cycle would keep the model in memory
                module.forward = partial(_by_document, type(module).forward, proxy, self._starts)
            if name.endswith(ROUTERS):
                module.forward = partial(_in_float32, type(module).forward, weakref.proxy(module))
            if hasattr(module, "layer_scalar"):  # Gemma 4 keeps this weight in a buffer
                module.layer_scalar = nn.Parameter(module.layer_scalar)
        for name, part in hf_model.named_children():
            self.add_module(canonical_module_name(name, values), part)
        self._run = hf_model.forward  # shares the submodules registered above

    def select(self, view: FfnView) -> None:
        """Make the layers run with this view from now on, on samples that are not packed."""
        self._starts[0] = None
        for ffn in self._feed_forwards:
            ffn.view = view

    def forward(self, tokens_bt: Tensor, view: FfnView, starts_bt: Tensor | None = None) -> Tensor:
        """Return the final hidden states; `starts_bt` is where each position's document begins."""
        self.select(view)
        self._starts[0] = starts_bt
        positions_bt = None
        if starts_bt is not None:  # transformers masks attention where positions begin again
            positions_bt = torch.arange(tokens_bt.shape[1], device=tokens_bt.device) - starts_bt
        out = self._run(input_ids=tokens_bt, position_ids=positions_bt, use_cache=False)
        hidden_btd: Tensor = out.last_hidden_state
        return hidden_btd


def _by_document(
    forward: Callable[..., Tensor],
    layer: object,
    starts: list[Tensor | None],
    hidden_states: Tensor,
    **named: Any,
) -> Tensor:
    """Run a recurrent layer on each packed document by itself: no mask stops its state."""
    if starts[0] is None:
        return forward(layer, hidden_states, **named)
    rows = []
    for x_td, starts_t in zip(hidden_states, starts[0], strict=True):
        _, lengths = starts_t.unique(return_counts=True)
        parts = torch.split(x_td[None], lengths.tolist(), dim=1)
        rows.append(torch.cat([forward(layer, part) for part in parts], dim=1))
    return torch.cat(rows)


def _in_float32(forward: Callable[..., Any], router: object, x: Tensor) -> Any:
    """Run a router without autocast: bf16 scores tie, and devices break ties differently."""
    with torch.autocast(x.device.type, enabled=False):
        return forward(router, x.float())


class _TieredFeedForward(FeedForward):
    """An FFN that stores its view, because transformers layers call it without one."""

    def __init__(self, hidden_size: int, width: int, activate: Activation) -> None:
        super().__init__(hidden_size, width, activate, bias=False)
        self.view: FfnView = PrefixView(width)

    def forward(self, x_btd: Tensor, view: FfnView | None = None) -> Tensor:
        return super().forward(x_btd, view or self.view)


def read_hf_config(config: ModelConfig) -> dict[str, Any]:
    """Return the transformers config of a model: the pretrained one, or our export's."""
    if not config.pretrained.config:
        return to_hugging_face(config, UNIVERSAL, "float32")
    return read_pretrained(config)


def import_transformers() -> None:
    """Spend now the seconds that the first `build_hf_model` would spend on imports."""
    import_module("transformers.modeling_utils")


@contextmanager
def _without_storage() -> Iterator[None]:
    """Move each parameter that this thread creates to the meta device at once.

    Unwritten parameters take no RAM, but they count against a limit such as `ulimit -d`: 32 GB at
    8B. The model cannot be built on the meta device, since it computes its buffers as it is built.
    """
    thread = threading.get_ident()

    def release(_module: nn.Module, _name: str, parameter: nn.Parameter) -> nn.Parameter | None:
        if parameter.is_meta or threading.get_ident() != thread:  # torch's hooks are global
            return None
        return nn.Parameter(parameter.to("meta"), parameter.requires_grad)

    with register_module_parameter_registration_hook(release):  # type: ignore[arg-type]
        yield


def build_hf_model(config: ModelConfig, width: int, *, has_head: bool) -> Any:
    """Build the transformers model with parameters on the meta device, and real buffers."""
    from transformers import AutoConfig, AutoModel, AutoModelForCausalLM  # takes seconds
    from transformers.initialization import no_init_weights

    values = read_hf_config(config) | {"intermediate_size": width}
    family = values.pop("model_type")
    auto_class: Any = AutoModelForCausalLM if has_head else AutoModel
    try:
        with hub_offline(), no_init_weights(), torch.device("cpu"), _without_storage():
            hf_model = auto_class.from_config(
                AutoConfig.for_model(family, **values),
                attn_implementation="sdpa",
                experts_implementation="eager",
                dtype=torch.float32,
                trust_remote_code=False,
            )
    except Exception as error:  # its config validation raises errors of any type
        reason = " ".join(str(error).split())[:160]
        raise ModelError(
            f"transformers cannot build this run's {family} model: {reason}",
            "check model.pretrained.config, or update: pip install -U transformers",
        ) from error
    return hf_model.eval()  # no dropout: an audit must reproduce the gradients
