"""Importing a pretrained model as the initial weights of a run.

The FFN neurons of an ordinary model are in arbitrary order, so the prefix that a tier takes is
useless. Sorting them by importance leaves the model's function unchanged and makes its first half a
usable sub-model (Flextron, arXiv 2406.10260). A neuron's importance is the norm of its activations
on sample data times the norm of its `down_proj` column; weight norms alone are not enough.

Shape suffixes: b sample, t token, f FFN neuron.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import quote

import torch
from torch import Tensor, nn

from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import ModelConfig
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.checkpoint.safetensors import INDEX_FILE
from psyche_p2p.model.hf.hub import hub_offline_if_unreachable
from psyche_p2p.model.nn.feed_forward import FeedForward
from psyche_p2p.model.nn.hf_config import (
    CONFIG_FILE,
    QuantizedModel,
    check_config,
    read_values,
)
from psyche_p2p.model.nn.loss import split_tokens
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tokenizer_files import TOKENIZER_FILE_NAMES

_WEIGHTS = "model*.safetensors"
_CARD_FILE = "README.md"
_HUB_NAME = re.compile(r"[\w.-]{1,96}/[\w.-]{1,96}", re.ASCII)
MODEL_FILES = (CONFIG_FILE, _WEIGHTS, INDEX_FILE, *TOKENIZER_FILE_NAMES)
_NOT_FOUND = frozenset({401, 404})
"""Without a token, the hub answers 401 both for a private model and for a wrong name."""
_SEARCH = "https://huggingface.co/models?search="


def find_model(source: str, revision: str | None = None) -> Path:
    """Resolve a local directory or a Hugging Face hub name, downloading the model if needed.

    Raises:
        ModelError: There is no such model, or the hub's is unsupported. Its config.json tells
            that, before gigabytes of weights are downloaded.
    """
    if (folder := Path(source).expanduser()).is_dir():
        return folder
    snapshot = find_files(source, [CONFIG_FILE], revision)
    check_hub_config(source, snapshot)
    folder = find_files(source, MODEL_FILES, find_revision(snapshot) or revision)
    if not any(folder.glob(_WEIGHTS)):
        raise _explain_other_format(source, "weights in safetensors format")
    return folder


def check_hub_config(source: str, snapshot: Path) -> ModelConfig:
    """Return the model that a hub snapshot's config.json describes, or raise ModelError."""
    if not (snapshot / CONFIG_FILE).exists():
        raise _explain_other_format(source, CONFIG_FILE)
    try:
        return check_config(read_values(snapshot), snapshot, name=source).model
    except QuantizedModel as error:
        raise QuantizedModel(error.cause + _mention_base(source), error.remedy) from error


def _explain_other_format(source: str, missing: str) -> ModelError:
    return ModelError(
        f"{source!r} has no {missing}{_mention_base(source)}",
        "for a GGUF release, give the unquantized original; for an adapter, give the directory "
        "that `hf download` prints",
    )


def _mention_base(source: str) -> str:
    """Return a clause that names the `base_model` of a hub model's card; empty if it has none."""
    from huggingface_hub import metadata_load

    try:
        card = metadata_load(find_files(source, [_CARD_FILE]) / _CARD_FILE)
    except Exception:  # noqa: BLE001 - no error of the hub or of YAML may hide the refusal
        return ""
    match card:
        case {"base_model": str(base) | [str(base)]} if _HUB_NAME.fullmatch(base):
            return f", and its model card says that it was made from {base}"
    return ""


def find_files(source: str, files: Sequence[str], revision: str | None = None) -> Path:
    """Resolve a local directory or a Hugging Face hub name, downloading these files if needed."""
    folder = Path(source).expanduser()
    if folder.is_dir():
        return folder
    if ":" in source:
        name = source.partition(":")[0].rpartition("/")[2]
        raise ModelError(
            f"{source!r} looks like a name in Ollama, whose quantized models cannot be trained",
            f"give the original as OWNER/NAME; find it at {_SEARCH}{quote(name)}",
        )
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import GatedRepoError, LocalEntryNotFoundError
    from huggingface_hub.utils.tqdm import tqdm

    bars = ExitStack()

    class DelayedBar(tqdm):  # type: ignore[misc]
        """A progress bar that a cached model is too quick to show."""

        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options, delay=1)
            bars.callback(self.close)  # the hub leaves them open, on top of later output

        def refresh(self, *arguments: Any, **options: Any) -> None:
            # The hub renames its bars at the end, which would draw them regardless of the delay.
            if self.n and not self.disable and self.format_dict["elapsed"] >= self.delay:
                super().refresh(*arguments, **options)

    download = partial(snapshot_download, source, revision=revision, allow_patterns=list(files))
    try:
        with hub_offline_if_unreachable(), bars:
            return Path(download(tqdm_class=DelayedBar))
    except GatedRepoError as error:
        raise ModelError(
            f"{source!r} is a gated model on the Hugging Face hub",
            "accept its licence on the model's page, and run `hf auth login`",
        ) from error
    except Exception as error:  # huggingface_hub lets its HTTP client's errors through
        with suppress(LocalEntryNotFoundError, ValueError):  # fall back to the local cache
            return Path(download(local_files_only=True))
        raise _explain_missing(source, error) from error


def find_revision(folder: Path) -> str:
    """Return the hub's commit of a model in the Hugging Face cache; empty for another directory."""
    is_snapshot = folder.parent.name == "snapshots" and re.fullmatch("[0-9a-f]{40}", folder.name)
    return folder.name if is_snapshot else ""


def _explain_missing(source: str, error: Exception) -> ModelError:
    """Word a failed download: the hub's client reports an unknown name in several ways."""
    from huggingface_hub.errors import HFValidationError

    causes = (error, error.__cause__)
    responses = (getattr(cause, "response", None) for cause in causes)
    statuses = {getattr(response, "status_code", None) for response in responses}
    search = _SEARCH + quote(source.rpartition("/")[2])
    if HTTPStatus.FORBIDDEN in statuses:
        return ModelError(
            f"the hub refuses access to {source!r} (HTTP 403)",
            "if it is gated, accept its licence on the model's page and run `hf auth login`; a "
            f"mirror or proxy may not offer it, or the name is wrong: {search}",
        )
    if isinstance(error, HFValidationError) or statuses & _NOT_FOUND:
        return ModelError(
            f"{source!r} is neither a local directory nor a public Hugging Face model",
            f"check the name at {search}; for a private or gated model run `hf auth login`",
        )
    return ModelError(
        f"{source!r} is not a local directory, and the hub download failed "
        f"({type(error.__cause__ or error).__name__})",
        "check the name, the network and the free disk, and retry: the download resumes",
    )


def take_first_layers(checkpoint: Checkpoint, layers: int) -> Checkpoint:
    """Truncate a checkpoint to its first decoder layers, for a model too large to load."""
    config = with_first_layers(checkpoint.config, layers)
    tensors = {name: checkpoint.tensors[name] for name in parameter_shapes(config)}
    return replace(checkpoint, config=config, tensors=tensors)


def with_first_layers(config: ModelConfig, layers: int) -> ModelConfig:
    """Return the config of a model that is cut off after its first `layers` layers."""
    return config.model_copy(update={"num_layers": min(layers, config.num_layers)})


@torch.no_grad()
def sort_ffn_by_importance(model: Transformer, tokens_bt: Tensor) -> None:
    """Sort each layer's FFN neurons in place by their importance on these samples."""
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
    """Return a forward pre-hook that accumulates a module's squared inputs in `sum_f`."""

    def add(_module: nn.Module, arguments: tuple[Tensor]) -> None:
        sum_f.add_(arguments[0].flatten(0, 1).square().sum(dim=0))

    return add
