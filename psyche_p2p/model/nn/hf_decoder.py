"""A decoder of the `transformers` library, for every family but the one we have ourselves.

Feed-forward layers of the same three matrices are replaced by ours, which run at any tier; others
stay as they are, and such a model has no tiers. A run's founder describes the model, so
transformers gets only allowlisted keys (`config/families.py`), no remote code and no hub.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from psyche_p2p.config import ModelConfig
from psyche_p2p.config.rules import has_tiers
from psyche_p2p.errors import ModelError
from psyche_p2p.model.nn.feed_forward import FeedForward, FfnView
from psyche_p2p.model.nn.hf_config import read_pretrained, to_hugging_face
from psyche_p2p.model.spec.hf_names import name_part
from psyche_p2p.model.spec.tiers import UNIVERSAL

_BUILDING = threading.Lock()


class HFDecoder(nn.Module):
    """Embedding, blocks and final norm under the names that a checkpoint has below `model.`."""

    embed_tokens: nn.Embedding
    layers: nn.ModuleList

    def __init__(self, config: ModelConfig, width: int) -> None:
        super().__init__()
        values = read_library_values(config)
        theirs = build_library_model(config, width, has_head=False)
        layers = theirs.layers if has_tiers(config) else ()
        self._feed_forwards = [
            _TieredFeedForward(config.hidden_size, width, layer.mlp.act_fn, bias=False)
            for layer in layers
        ]
        for layer, own in zip(layers, self._feed_forwards, strict=True):
            layer.mlp = own
        for name, part in theirs.named_children():
            self.add_module(name_part(name, values), part)
        self._run = theirs.forward  # over the same parts

    def forward(self, tokens_bt: Tensor, view: FfnView) -> Tensor:
        """The final hidden states."""
        for own in self._feed_forwards:
            own.view = view
        hidden_btd: Tensor = self._run(input_ids=tokens_bt, use_cache=False).last_hidden_state
        return hidden_btd


class _TieredFeedForward(FeedForward):
    """The library's blocks call it without a view, so it is told before."""

    view: FfnView

    def forward(self, x_btd: Tensor, view: FfnView | None = None) -> Tensor:
        return super().forward(x_btd, view or self.view)


def read_library_values(config: ModelConfig) -> dict[str, Any]:
    """The config.json that a known model came with, or that ours has in a checkpoint."""
    if not config.pretrained.config:
        return to_hugging_face(config, UNIVERSAL, "float32")
    return read_pretrained(config)


def build_library_model(config: ModelConfig, width: int, *, has_head: bool) -> Any:
    """The library's model, parameters without values; it has buffers that need theirs."""
    from transformers import AutoConfig, AutoModel, AutoModelForCausalLM  # takes seconds
    from transformers.initialization import no_init_weights

    values = read_library_values(config) | {"intermediate_size": width}
    family = values.pop("model_type")
    auto_class: Any = AutoModelForCausalLM if has_head else AutoModel
    try:
        with _hub_offline(), no_init_weights(), torch.device("cpu"):
            theirs = auto_class.from_config(
                AutoConfig.for_model(family, **values),
                attn_implementation="sdpa",
                dtype=torch.float32,
                trust_remote_code=False,
            )
    except Exception as error:  # its own checks of a configuration raise errors of any type
        reason = " ".join(str(error).split())[:160]
        raise ModelError(
            f"transformers cannot build this run's {family} model: {reason}",
            "check model.pretrained.config, or update: pip install -U transformers",
        ) from error
    return theirs.eval()  # no dropout: whoever does a peer's work again gets the same


@contextmanager
def _hub_offline() -> Iterator[None]:
    """Make the hub's client refuse every request.

    Not for the whole process: a trainer downloads a LoRA base model once the operator consents.
    """
    from huggingface_hub import constants

    with _BUILDING:
        was_offline, constants.HF_HUB_OFFLINE = constants.HF_HUB_OFFLINE, True
        try:
            yield
        finally:
            constants.HF_HUB_OFFLINE = was_offline
