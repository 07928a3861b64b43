"""The decoder of a transformers model, under a run's names and behind our own decoder's interface.

Llama-style FFNs are replaced by ours, which run at any tier. A model with another FFN keeps it and
has no tiers.

Shape suffixes: b batch, t position, n position in the whole batch, d hidden.
"""

import weakref
from collections.abc import Callable
from functools import partial
from importlib import import_module
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from psyche_p2p.config import ModelConfig
from psyche_p2p.config.pretrained import Role
from psyche_p2p.model.hf.build import build_model, find_naming, set_tensor
from psyche_p2p.model.hf.sandbox import describe_model, read_hf_values
from psyche_p2p.model.nn.feed_forward import Activation, FeedForward, FfnView, PrefixView
from psyche_p2p.model.nn.hf_config import describe_own_decoder
from psyche_p2p.model.spec.lora import list_roles

_LEAST_FILL = 0.75
"""The least length of a document, as a fraction of the length to which it is padded."""


class HFDecoder(nn.Module):
    """Embedding, decoder layers and final norm of a transformers model."""

    embed_tokens: nn.Embedding
    layers: nn.ModuleList

    def __init__(self, config: ModelConfig, width: int) -> None:
        super().__init__()
        hf_model = build_hf_model(config, width)
        naming = find_naming(hf_model)
        decoder = hf_model.get_submodule(naming.decoder)
        _rename_child(decoder, naming.embedding.rpartition(".")[2], "embed_tokens")
        _rename_child(decoder, naming.layers.rpartition(".")[2], "layers")
        del decoder.layers[config.num_layers :]  # for a model that is cut off
        for name, tensor in decoder.state_dict(keep_vars=True).items():
            if not isinstance(tensor, nn.Parameter):  # a stored buffer is a weight like any other
                set_tensor(decoder, name, nn.Parameter(tensor))
        # Both modules have the same parts, so a part that is replaced in one is replaced in both.
        self._modules = decoder._modules
        self._parameters = decoder._parameters
        self._buffers = decoder._buffers
        self._non_persistent_buffers_set = decoder._non_persistent_buffers_set
        self._forward = decoder.forward
        self._isolates_documents = config.pretrained.probes.isolates_documents
        self.agree_on_passes: Callable[[int], int] = int
        """Returns the passes to make, given those that are needed. All ranks must make as many."""
        self._feed_forwards = []
        for layer in decoder.layers if config.pretrained.probes.has_tiers else ():
            layer.mlp = _TieredFeedForward(config.hidden_size, width, layer.mlp.act_fn)
            self._feed_forwards.append(layer.mlp)
        for name, role in list_roles(config.pretrained.tensors, config.num_layers).items():
            if role is Role.ROUTER:
                router = decoder.get_submodule(name.removeprefix("model.").rpartition(".")[0])
                proxy = weakref.proxy(router)  # a cycle would keep the model in memory
                router.forward = partial(_in_float32, type(router).forward, proxy)

    @property
    def wrapped(self) -> Any:
        """The decoder of transformers, which can also run with a KV cache."""
        return self._forward.__self__

    def select(self, view: FfnView) -> None:
        """Make the layers run with this view from now on."""
        for ffn in self._feed_forwards:
            ffn.view = view

    def forward(self, tokens_bt: Tensor, view: FfnView, starts_bt: Tensor | None = None) -> Tensor:
        """Return the final hidden states; `starts_bt` is where each position's document begins."""
        self.select(view)
        positions_t = torch.arange(tokens_bt.shape[1], device=tokens_bt.device)
        positions_bt = None if starts_bt is None else positions_t - starts_bt
        if self._isolates_documents:  # transformers masks attention where positions begin again
            return self._run(tokens_bt, position_ids=positions_bt)
        if positions_bt is None:
            firsts = list(range(0, tokens_bt.numel(), len(positions_t)))
        else:
            firsts = (positions_bt.flatten() == 0).nonzero().flatten().tolist()
        hidden_nd = self._run_separately(tokens_bt.flatten(), firsts)
        return hidden_nd.view(*tokens_bt.shape, -1).clone()  # FSDP cannot hook into a view

    def _run_separately(self, tokens_n: Tensor, firsts: list[int]) -> Tensor:
        """Give each document a row of its own, because no mask stops a recurrent state.

        Documents of similar lengths share a pass. Their padding follows them, so it has no effect.
        """
        documents = [slice(*ends) for ends in pairwise([*firsts, len(tokens_n)])]
        rows = sorted(((tokens_n[at], at.start) for at in documents), key=lambda row: -len(row[0]))
        batches: list[list[tuple[Tensor, int]]] = []
        for row in rows:
            if not batches or len(row[0]) < _LEAST_FILL * len(batches[-1][0][0]):
                batches.append([])
            batches[-1].append(row)
        idle_passes = self.agree_on_passes(len(batches)) - len(batches)
        hidden_by_first = {}
        for batch in batches:
            hidden_btd = self._run(pad_sequence([row_t for row_t, _ in batch], batch_first=True))
            for (row_t, first), hidden_td in zip(batch, hidden_btd, strict=True):
                hidden_by_first[first] = hidden_td[: len(row_t)]
        # An idle pass adds no row, but is in the graph, so that it has a backward pass too.
        idle = [self._run(tokens_n[None, :2])[0, :0] for _ in range(idle_passes)]
        return torch.cat([*(hidden_by_first[first] for first in firsts), *idle])

    def _run(self, tokens_bt: Tensor, **options: Any) -> Tensor:
        out = self._forward(input_ids=tokens_bt, use_cache=False, **options)
        hidden_btd: Tensor = out.last_hidden_state
        return hidden_btd


def _rename_child(parent: nn.Module, name: str, new_name: str) -> None:
    """Register a submodule under another name. The parent's own code still finds it."""
    if name != new_name:
        vars(parent)[name] = parent._modules[new_name] = parent._modules.pop(name)


def _in_float32(
    forward: Callable[..., Any], router: object, x: Tensor, *rest: Any, **named: Any
) -> Any:
    """Run a router without autocast: bf16 scores tie, and devices break ties differently."""
    with torch.autocast(x.device.type, enabled=False):
        return forward(router, x.float(), *rest, **named)


class _TieredFeedForward(FeedForward):
    """An FFN that stores its view, because transformers layers call it without one."""

    def __init__(self, hidden_size: int, width: int, activate: Activation) -> None:
        super().__init__(hidden_size, width, activate, bias=False)
        self.view: FfnView = PrefixView(width)

    def forward(self, x_btd: Tensor, view: FfnView | None = None) -> Tensor:
        return super().forward(x_btd, view or self.view)


def import_transformers() -> None:
    """Spend now the seconds that the first `build_hf_model` would spend on imports."""
    import_module("transformers.modeling_utils")


def build_hf_model(config: ModelConfig, width: int | None = None) -> Any:
    """Build a run's model in transformers, without weights, and perhaps with a slice's FFN."""
    if config.architecture != "transformers":
        return build_model(describe_own_decoder(config, width or config.intermediate_size))
    # This process builds only what the sandbox has built, such as a text model without its towers.
    values = read_hf_values(describe_model(read_hf_values(config)))
    if width is not None and config.pretrained.probes.has_tiers:
        values["intermediate_size"] = width
    return build_model(values)
