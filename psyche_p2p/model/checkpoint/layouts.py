"""The layouts of published checkpoints, which often differ from that of the model in memory.

transformers renames tensors as it loads them, and fuses some, such as a layer's experts. Its rules
for that are applied here to one tensor or layer at a time, so a model need not fit in memory.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import ModelConfig
from psyche_p2p.config.pretrained import LAYERS
from psyche_p2p.model.checkpoint.safetensors import StoredTensor, read_tensor
from psyche_p2p.model.hf.build import find_naming
from psyche_p2p.model.nn.hf_decoder import build_hf_model
from psyche_p2p.model.spec.lora import Shape, find_layer

_TOWER = re.compile(r"^(model\.language_model|language_model\.model)\.")
_STACKING = ([("MergeModulelist", 0)], [("MergeModulelist", 0), ("Concatenate", 1)])
"""The operations, with their dimensions, that put the matrices of experts one after another."""
_Sources = Sequence[tuple[str, StoredTensor]]
"""The inputs of a conversion, each with the pattern that has matched its name."""


class Block(NamedTuple):
    """Tensors that are written together, under their names in the file."""

    shapes: Mapping[str, Shape]
    compute: Callable[[], Mapping[str, Tensor]]


def name_in_text_tower(name: str) -> str:
    """Return the name that a multimodal model's tensor has in its text tower alone."""
    return _TOWER.sub("model.", name).removeprefix("language_model.")


def find_weights(
    stored: Mapping[str, StoredTensor], config: ModelConfig
) -> tuple[dict[str, StoredTensor], dict[str, StoredTensor]]:
    """Present a checkpoint's tensors as transformers loads them, without reading any.

    Returns the model's weights by canonical name, and those of other towers by stored name. Only a
    multimodal model whose text model has no class of its own has the latter. What transformers
    would not load is left out.
    """
    from transformers import core_model_loading as loading
    from transformers.conversion_mapping import get_model_conversion_mapping

    model = build_hf_model(config)
    naming = find_naming(model)
    state = model.state_dict()
    rules = get_model_conversion_mapping(model)
    renamings = [rule for rule in rules if isinstance(rule, loading.WeightRenaming)]
    converters = [rule for rule in rules if isinstance(rule, loading.WeightConverter)]
    has_towers = model.config.get_text_config() is not model.config
    loaded: dict[str, StoredTensor] = {}
    towers = {}
    fused: dict[str, list[tuple[str, StoredTensor]]] = {}
    for name in sorted(stored, key=loading.dot_natural_key):  # expert 2 precedes expert 10
        key = name if has_towers else name_in_text_tower(name)
        target, pattern = loading.rename_source_key(
            key, renamings, converters, model.base_model_prefix, state
        )
        if target not in state:
            target = key
            pattern = None
        if target in state and naming.to_canonical(target) is None:
            towers[name] = stored[name]
        elif pattern is not None:
            fused.setdefault(target, []).append((pattern, stored[name]))
        elif target in state:
            loaded[target] = stored[name]
    for target, sources in fused.items():
        converter = next(rule for rule in converters if sources[0][0] in rule.source_patterns)
        loaded |= _convert_lazily(model, converter, target, sources)
    return {str(naming.to_canonical(name)): loaded[name] for name in loaded}, towers


def _convert_lazily(
    model: Any, converter: Any, target: str, sources: _Sources
) -> dict[str, StoredTensor]:
    """Return the results of a conversion as tensors that are computed when they are read."""

    def convert(read: Callable[[StoredTensor], Tensor]) -> dict[str, Tensor]:
        own = deepcopy(converter)
        for pattern, tensor in sources:
            own.add_tensor(target, tensor.name, pattern, partial(read, tensor))
        results = own.convert(target, model=model, config=model.config)
        return {name: each[0] if isinstance(each, list) else each for name, each in results.items()}

    def compute(name: str) -> Tensor:
        return convert(read_tensor)[name]

    first = sources[0][1]
    try:
        results = convert(lambda tensor: torch.empty(tensor.shape, device="meta"))
    except (RuntimeError, ValueError, LookupError) as error:
        cause = (
            f"the tensors beside {first.name[:200]!r} in {str(first.path)!r} do not fit together"
        )
        raise ModelError(cause, "fetch the checkpoint again") from error
    columns = [[each for key, each in sources if key == own] for own in converter.source_patterns]
    operations = [(type(each).__name__, getattr(each, "dim", 0)) for each in converter.operations]
    is_even = len({(len(column), each.shape) for column in columns for each in column}) == 1
    if operations in _STACKING and is_even and all(columns):  # these can be mapped from their files
        parts = tuple(part for expert in zip(*columns, strict=True) for part in expert)
        return {
            target: replace(first, shape=tuple(results[target].shape), parts=parts, compute=None)
        }
    parts = tuple(tensor for _, tensor in sources)
    return {
        name: replace(first, shape=tuple(result.shape), parts=parts, compute=partial(compute, name))
        for name, result in results.items()
    }


def list_blocks(
    config: ModelConfig, shapes: Mapping[str, Shape], read: Callable[[str], Tensor]
) -> list[Block]:
    """Return a model's weights in the layout that transformers saves, which other programs expect.

    `read` is called once for each of the canonical names in `shapes`, when its block is computed.
    """
    if config.architecture != "transformers":
        return list_single_blocks(shapes, read)
    from transformers.conversion_mapping import get_model_conversion_mapping
    from transformers.core_model_loading import WeightConverter, revert_weight_conversion

    model = build_hf_model(config)
    naming = find_naming(model)

    def revert(names: list[str], get: Callable[[str], Tensor]) -> dict[str, Tensor]:
        return dict(revert_weight_conversion(model, {naming.to_native(n): get(n) for n in names}))

    # Unlike a renaming, a conversion may need several tensors of a layer at once.
    converts = any(
        isinstance(rule, WeightConverter) for rule in get_model_conversion_mapping(model)
    )
    groups: dict[int | str, list[str]] = {}
    for name in shapes:
        group = find_layer(name) if converts and name.startswith(LAYERS) else name
        groups.setdefault(group, []).append(name)
    blocks = []
    for names in groups.values():
        stored = revert(names, lambda name: torch.empty(shapes[name], device="meta"))
        stored_shapes = {name: tuple(tensor.shape) for name, tensor in stored.items()}
        blocks.append(Block(stored_shapes, partial(revert, names, read)))
    return blocks


def list_single_blocks(shapes: Mapping[str, Shape], read: Callable[[str], Tensor]) -> list[Block]:
    """Return a block for each of these tensors, which keep their names."""

    def compute(name: str) -> dict[str, Tensor]:
        return {name: read(name)}

    return [Block({name: shape}, partial(compute, name)) for name, shape in shapes.items()]
