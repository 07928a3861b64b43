"""Building a causal language model of transformers from a plain config, and naming its parts.

Outside the sandbox, a stranger's config may come here only after the sandbox has built it.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from inspect import signature
from pathlib import Path
from typing import Any, NoReturn
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_module_registration_hook

from psyche_p2p.common.errors import ModelError
from psyche_p2p.model.hf.hub import hub_offline

_KERNEL_LOADERS = ("transformers.integrations.hub_kernels.get_kernel_hub", "kernels.get_kernel")
"""transformers' name for the function, and its own. The import of some models calls the latter."""


@contextmanager
def without_remote_code() -> Iterator[None]:
    """Keep transformers from the Hub, and from the kernels that it has cached from there."""

    def refuse(name: str, **_options: Any) -> NoReturn:
        raise ModelError(f"it would load the kernel {name!r}")

    with hub_offline(), ExitStack() as stack:
        if find_spec("kernels"):
            for loader in _KERNEL_LOADERS:
                stack.enter_context(patch(loader, refuse, create=True))
        yield


def parse_hf_config(values: Mapping[str, Any]) -> Any:
    """Return transformers' object for a config.json. Raises ModelError for an unknown type."""
    from transformers import CONFIG_MAPPING, __version__  # takes seconds

    def decode(item: dict[str, Any]) -> Any:
        return float(item["__float__"]) if "__float__" in item else item

    kind = values.get("model_type")
    if not isinstance(kind, str) or kind not in CONFIG_MAPPING:
        raise ModelError(f"transformers {__version__} has no model of type {kind!r}")
    return CONFIG_MAPPING[kind].from_dict(json.loads(json.dumps(values), object_hook=decode))


def find_model_class(config: Any) -> Any:
    """Return the class that generates text with a config; None if there is none."""
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING

    is_multimodal = config.get_text_config() is not config
    if is_multimodal and type(config) in MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING:
        return MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING[type(config)]
    return MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), None)


def load_pretrained(folder: Path, **options: Any) -> Any:
    """Load the operator's own model with transformers, as a causal LM if it can be one."""
    import transformers as hf

    config = hf.AutoConfig.from_pretrained(folder, trust_remote_code=False)
    with without_remote_code():
        find_model_class(config)  # imports the model's code
    is_causal = type(config) in hf.MODEL_FOR_CAUSAL_LM_MAPPING
    auto_class: Any = hf.AutoModelForCausalLM if is_causal else hf.AutoModelForImageTextToText
    return auto_class.from_pretrained(folder, trust_remote_code=False, **options)


def choose_implementations(model_class: Any) -> dict[str, Any]:
    """Return the loader's options for plain PyTorch in float32."""
    attention = "sdpa" if model_class._supports_sdpa else "eager"
    return {
        "attn_implementation": attention,
        "experts_implementation": "eager",
        "dtype": torch.float32,
    }


def build_model(values: Mapping[str, Any]) -> Any:
    """Build a model whose parameters are on the meta device, as transformers' loader does.

    Its decoder's buffers, such as RoPE's frequencies, are computed.
    """
    with without_remote_code(), torch.device("cpu"), torch.random.fork_rng(devices=[]):
        config = parse_hf_config(values)
        model_class = find_model_class(config)
        if model_class is None:
            raise ModelError(f"{config.model_type} is not a causal language model")
        with torch.device("meta"):
            model = model_class._from_config(config, **choose_implementations(model_class))
        decoder = find_decoder(model)
        for name, buffer in list(decoder.named_buffers(remove_duplicate=False)):
            set_tensor(decoder, name, torch.zeros_like(buffer, device="cpu"))
        decoder.initialize_weights()
    return model.eval()  # no dropout: an audit must reproduce the gradients


def drop_towers(model: nn.Module) -> None:
    """Remove the tensors outside a model's decoder and LM head, which are never loaded."""
    naming = find_naming(model)
    for name, _ in [*model.named_parameters(), *model.named_buffers()]:
        if naming.to_canonical(name) is None:
            set_tensor(model, name, None)


def set_tensor(model: nn.Module, name: str, tensor: Tensor | None) -> None:
    """Replace a parameter or a buffer."""
    path, _, kind = name.rpartition(".")
    setattr(model.get_submodule(path), kind, tensor)


def find_decoder(model: Any) -> Any:
    """Return the part of a model that maps tokens to final hidden states."""
    return model.get_submodule(find_naming(model).decoder)


def name_cache(decoder: Any) -> str:
    """Return a decoder's name for its cache, which differs between models and versions."""
    accepted = signature(decoder.forward).parameters
    return next((name for name in ("cache", "cache_params") if name in accepted), "past_key_values")


@dataclass(frozen=True, slots=True)
class Naming:
    """The paths of a model's parts, which a run knows under Llama's names."""

    decoder: str
    embedding: str
    layers: str
    head: str

    def to_canonical(self, name: str) -> str | None:
        """Return a run's name for a module or tensor; None outside the decoder and the head."""
        for native, canonical in self._pair_prefixes():
            if f"{name}.".startswith(f"{native}."):
                return canonical + name.removeprefix(native)
        return None

    def to_native(self, name: str) -> str:
        """Return transformers' name for a run's module or tensor."""
        for native, canonical in self._pair_prefixes():
            if f"{name}.".startswith(f"{canonical}."):
                return native + name.removeprefix(canonical)
        return name

    def _pair_prefixes(self) -> tuple[tuple[str, str], ...]:
        return (
            (self.head, "lm_head"),
            (self.embedding, "model.embed_tokens"),
            (self.layers, "model.layers"),
            (self.decoder, "model"),
        )


def find_naming(model: Any) -> Naming:
    """Find a model's parts. Raises ModelError unless it is an embedding, layers and an LM head."""
    paths = {module: path for path, module in model.named_modules()}
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    if not isinstance(embedding, nn.Embedding) or not isinstance(head, nn.Linear):
        raise ModelError("it does not have one token embedding and one linear LM head")
    decoder = paths[embedding].rpartition(".")[0]
    children = model.get_submodule(decoder).children()
    lists = [child for child in children if isinstance(child, nn.ModuleList)]
    if not decoder or not lists:
        raise ModelError("it has no decoder that consists of an embedding and a list of layers")
    layers = max(lists, key=lambda modules: len(list(modules.modules())))
    return Naming(decoder, paths[embedding], paths[layers], paths[head])


@contextmanager
def loading_first_layers(name: str, count: int) -> Iterator[None]:
    """Cut off every list of layers called `name` as it is built, so that no loader fills it."""

    def cut(_parent: nn.Module, child_name: str, child: nn.Module) -> None:
        if child_name == name and isinstance(child, nn.ModuleList):
            del child[count:]

    with register_module_module_registration_hook(cut):
        yield
