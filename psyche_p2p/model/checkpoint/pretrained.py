"""From a model that others trained to the first parameters of a run.

A model that was trained as a whole has its FFN units in no order, and a tier takes the first ones:
half of such a model says nothing. So the units are put in the order of their importance, which
leaves the model as it is and makes its first half a usable one (Flextron, arXiv 2406.10260).
Importance is measured, as the size of a unit's activations times that of its column of `down_proj`:
weights alone do not tell.

Shape suffixes: b sample, t token, f FFN unit.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from psyche_p2p.config.families import keep_first_layers
from psyche_p2p.errors import ModelError
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.checkpoint.safetensors import INDEX_FILE
from psyche_p2p.model.nn.feed_forward import FeedForward
from psyche_p2p.model.nn.gradients import compute_loss
from psyche_p2p.model.nn.hf_config import CONFIG_FILE
from psyche_p2p.model.nn.hf_decoder import build_library_model, read_library_values
from psyche_p2p.model.nn.loss import split_tokens
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.hf_names import with_library_names
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tokenizer_files import COMPANION_FILES

_SAME_LOSS = 1e-3
"""Nats a token; float32 in another order differs by less, another computation by more."""
_FIRST_LAYERS = 2


def find_model(source: str) -> Path:
    """The folder of a model: one here, or what the hub's own library has or fetches by name."""
    folder = Path(source).expanduser()
    if folder.is_dir():
        return folder
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import (
        GatedRepoError,
        LocalEntryNotFoundError,
        RepositoryNotFoundError,
    )

    files = [CONFIG_FILE, "model*.safetensors", INDEX_FILE, *COMPANION_FILES]
    try:
        return Path(snapshot_download(source, allow_patterns=files))
    except GatedRepoError as error:
        raise ModelError(
            f"the Hugging Face hub gives {source!r} only to those who accepted its licence",
            "do that on the model's page there, and run `hf auth login`",
        ) from error
    except Exception as error:  # the hub's library lets those of its network library through
        with suppress(
            LocalEntryNotFoundError, ValueError
        ):  # a hub in trouble is no reason not to use it
            return Path(snapshot_download(source, allow_patterns=files, local_files_only=True))
        if isinstance(error, RepositoryNotFoundError):
            raise ModelError(
                f"{source!r} is no folder here, and no public model on the Hugging Face hub",
                "check the name; for a private model run `hf auth login`",
            ) from error
        reason = str(error).strip().partition("\n")[0]
        raise ModelError(
            f"{source!r} is no folder here, and the Hugging Face hub does not give it: {reason}",
            "check the name and the network, and try again: it goes on where it was; for a private "
            "model run `hf auth login`",
        ) from error


def take_first_layers(known: Checkpoint) -> Checkpoint:
    """The same as if the model ended after two layers, so that it fits where the whole does not.

    Its loss tells as much: all layers are computed alike, and what follows them is still there.
    """
    config, layers = known.config, min(_FIRST_LAYERS, known.config.num_layers)
    pretrained = config.pretrained
    if pretrained.config:
        text = keep_first_layers(pretrained.config, layers)
        pretrained = pretrained.model_copy(update={"config": text})
    config = config.model_copy(update={"num_layers": layers, "pretrained": pretrained})
    tensors = {name: known.tensors[name] for name in parameter_shapes(config)}
    return replace(known, config=config, tensors=tensors)


@torch.no_grad()
def require_same_loss(model: Transformer, tokens_bt: Tensor) -> None:
    """ModelError unless training would lower what `transformers` calls this model's loss."""
    if not model.config.pretrained.config:
        return  # it began here
    theirs = build_library_model(model.config, model.config.intermediate_size, has_head=True)
    values = read_library_values(model.config)
    state = with_library_names(dict(model.named_parameters()), values)
    theirs.load_state_dict(state, strict=False, assign=True)
    theirs.tie_weights()
    inputs_bt, targets_bt = split_tokens(tokens_bt)
    logits_btv = theirs(input_ids=inputs_bt, use_cache=False).logits
    expected = F.cross_entropy(logits_btv.flatten(0, 1), targets_bt.flatten()).item()
    found = compute_loss(model, tokens_bt).item()
    if not abs(found - expected) < _SAME_LOSS:
        raise ModelError(
            f"this model's loss is {expected:.4f} in transformers and would be {found:.4f} here",
            "use a model whose logits are its last hidden states times its output layer",
        )


@torch.no_grad()
def sort_ffn_by_importance(model: Transformer, tokens_bt: Tensor) -> None:
    """Put the FFN units of every layer in the order of their importance for these samples."""
    layers = [module for module in model.modules() if isinstance(module, FeedForward)]
    squares = {layer: torch.zeros(layer.width) for layer in layers}
    inputs_bt, _ = split_tokens(tokens_bt)
    with ExitStack() as stack:
        for layer, sum_f in squares.items():
            hook = layer.down_proj.register_forward_pre_hook(_adds_squares(sum_f))
            stack.callback(hook.remove)
        for sample_1t in torch.split(inputs_bt, 1):
            model.hidden(sample_1t)
    for layer, sum_f in squares.items():
        size_f = torch.linalg.vector_norm(layer.down_proj.weight, dim=0)
        order_f = (sum_f.sqrt() * size_f).argsort(descending=True)
        for matrix, dimension in ((layer.gate_proj, 0), (layer.up_proj, 0), (layer.down_proj, 1)):
            matrix.weight.copy_(matrix.weight.index_select(dimension, order_f))


def _adds_squares(sum_f: Tensor) -> Callable[[nn.Module, tuple[Tensor]], None]:
    """A hook that adds up the squares of what comes into a module."""

    def add(_module: nn.Module, arguments: tuple[Tensor]) -> None:
        sum_f.add_(arguments[0].flatten(0, 1).square().sum(dim=0))

    return add
