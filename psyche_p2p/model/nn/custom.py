"""A model of somebody's own: any module with named parameters, and any loss.

Peers agree on names and shapes, as of every model. What a sample is only its program knows, so to
everybody else it is a number.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from psyche_p2p.config import ModelConfig, PretrainedConfig
from psyche_p2p.config.schema import CUSTOM_PREFIX
from psyche_p2p.errors import ModelError
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.schema import describe_schema_difference, model_schema, parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL


class Trainable(ABC):
    """A model and its samples; every peer of a run has the same program."""

    sample_count: int
    """How many samples there are. The run shuffles them, and keeps some to measure the loss on."""

    @abstractmethod
    def make_model(self) -> nn.Module:
        """The module with its first values; those of whoever makes the run count."""

    @abstractmethod
    def compute_loss(self, model: nn.Module, samples: Sequence[int]) -> Tensor:
        """The mean loss of the samples with these numbers, from 0 on, on the model's device."""


class ParametersOnly(Trainable):
    """A model for whoever applies others' updates to it, and does not have its program."""

    sample_count = 0

    def __init__(self, config: ModelConfig) -> None:
        self._shapes = parameter_shapes(config)

    def make_model(self) -> nn.Module:
        """Modules that do nothing, around parameters with the right names."""
        root = nn.Module()
        for name, shape in self._shapes.items():
            *path, last = name.removeprefix(CUSTOM_PREFIX).split(".")
            place = root
            try:
                for part in path:
                    if not hasattr(place, part):
                        place.add_module(part, nn.Module())
                    place = place.get_submodule(part)
                place.register_parameter(last, nn.Parameter(torch.zeros(shape)))
            except (KeyError, AttributeError) as error:
                raise ModelError(
                    f"the run lists a tensor {name!r}, which no torch module can have",
                    "its founder must create the run from the model's program",
                ) from error
        return root

    def compute_loss(self, _model: nn.Module, _samples: Sequence[int]) -> Tensor:
        raise ModelError("this model cannot be trained without its program")


class CustomModel(Transformer):
    """What a trainer takes for a decoder."""

    def __init__(self, config: ModelConfig, trainable: Trainable) -> None:
        nn.Module.__init__(self)
        self.config = config
        self.held_tier = UNIVERSAL
        self.suffix_gate = None
        module = trainable.make_model()
        self._own = (trainable, module)  # in a tuple, where torch does not look for parameters
        first, second = CUSTOM_PREFIX.strip(".").split(".")
        holder = nn.Module()
        holder.add_module(second, module)
        self.add_module(first, holder)
        found = describe_module(module)
        if parameter_shapes(found) != parameter_shapes(config):
            difference = describe_schema_difference(model_schema(found), model_schema(config))
            raise ModelError(f"make_model() gives another model than the run's: {difference}")

    @property
    def output_weight(self) -> Tensor:
        """Any parameter: asked for its device."""
        return next(self.parameters())

    @property
    def module(self) -> nn.Module:
        """What the program made."""
        return self._own[1]

    def compute_loss(self, samples_b2: Tensor) -> Tensor:
        """The mean loss of the samples whose numbers these are."""
        trainable, module = self._own
        return trainable.compute_loss(module, samples_b2[:, 0].tolist())


def describe_module(module: nn.Module) -> ModelConfig:
    """The model's section of a run's configuration; ModelError for what peers cannot agree on."""
    if any(isinstance(part, nn.modules.batchnorm._BatchNorm) for part in module.modules()):
        raise ModelError(
            "batch norms depend on what each peer happened to see", "use layer or group norms"
        )
    for name, parameter in module.named_parameters():
        if parameter.ndim == 0 or parameter.dtype != torch.float32:
            what = "has no dimension" if parameter.ndim == 0 else f"is {parameter.dtype}"
            raise ModelError(f"parameter {name!r} {what}", "make it a vector or more, of float32")
    return describe_parameters({name: one.shape for name, one in read_module(module).items()})


def require_same_buffers(one: nn.Module, other: nn.Module) -> None:
    """ModelError unless what a module knows beside its parameters is the same in every program.

    Peers agree on the parameters, and make everything else themselves.
    """
    buffers = dict(other.named_buffers())
    for name, value in one.named_buffers():
        if not torch.equal(value, buffers[name]):
            cure = "make it a parameter with requires_grad=False, or draw it with a fixed seed"
            raise ModelError(f"make_model() gives another buffer {name!r} every time", cure)


def describe_parameters(shapes: Mapping[str, Sequence[int]]) -> ModelConfig:
    """The same, of parameters that are known by name and shape."""
    lines = (" ".join([name, *map(str, shape)]) for name, shape in sorted(shapes.items()))
    return ModelConfig(
        architecture="custom",
        vocab_size=64,  # from here on what only decoders have
        hidden_size=8,
        intermediate_size=8,
        num_layers=1,
        num_attention_heads=1,
        num_key_value_heads=1,
        max_seq_len=2,
        tie_word_embeddings=True,
        pretrained=PretrainedConfig(tensors=tuple(lines)),
    )


def read_module(module: nn.Module) -> dict[str, Tensor]:
    """A module's parameters under the names that a run has for them."""
    return {CUSTOM_PREFIX + name: value.detach() for name, value in module.named_parameters()}


@torch.no_grad()
def fill_module(module: nn.Module, values: Mapping[str, Tensor]) -> None:
    """Give a module the parameters of a run."""
    for name, parameter in read_module(module).items():
        parameter.copy_(values[name])
