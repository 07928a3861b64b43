"""User-defined models: any `nn.Module` with named parameters, and any loss.

Peers agree on parameter names and shapes, as for every model. Only the user's program can read a
sample, so the rest of the system handles samples by index.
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
    """A user-defined model, dataset and loss. Every peer of a run executes the same program."""

    sample_count: int
    """Number of samples. The run shuffles them and holds some out for evaluation."""

    @abstractmethod
    def make_model(self) -> nn.Module:
        """Build and initialize the module; the run starts from its founder's weights."""

    @abstractmethod
    def compute_loss(self, model: nn.Module, samples: Sequence[int]) -> Tensor:
        """Return the mean loss of the samples with these 0-based indices, on the model's device."""


class ParametersOnly(Trainable):
    """A stand-in for peers that apply updates to a custom model but lack its program."""

    sample_count = 0

    def __init__(self, config: ModelConfig) -> None:
        self._shapes = parameter_shapes(config)

    def make_model(self) -> nn.Module:
        """Build empty modules around parameters with the run's names and shapes."""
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
    """A `Trainable` wrapped in the `Transformer` interface that trainers use."""

    def __init__(self, config: ModelConfig, trainable: Trainable) -> None:
        nn.Module.__init__(self)
        self.config = config
        self.held_tier, self.width = UNIVERSAL, config.intermediate_size
        self.suffix_gate = None
        module = trainable.make_model()
        self._own = (trainable, module)  # a tuple, so that torch does not register them
        first, second = CUSTOM_PREFIX.strip(".").split(".")
        holder = nn.Module()
        holder.add_module(second, module)
        self.add_module(first, holder)
        actual = describe_module(module)
        if parameter_shapes(actual) != parameter_shapes(config):
            difference = describe_schema_difference(model_schema(actual), model_schema(config))
            raise ModelError(f"make_model() gives another model than the run's: {difference}")

    @property
    def output_weight(self) -> Tensor:
        """An arbitrary parameter; callers only read its device."""
        return next(self.parameters())

    @property
    def module(self) -> nn.Module:
        """The module returned by `Trainable.make_model`."""
        return self._own[1]

    def compute_loss(self, samples_b2: Tensor) -> Tensor:
        """Return the mean loss of the samples whose indices are in the first column."""
        trainable, module = self._own
        return trainable.compute_loss(module, samples_b2[:, 0].tolist())


def describe_module(module: nn.Module) -> ModelConfig:
    """Return a module's `[model]` config. Raises ModelError if peers could not keep it in sync."""
    if any(isinstance(part, nn.modules.batchnorm._BatchNorm) for part in module.modules()):
        raise ModelError(
            "batch norm statistics would differ between peers", "use layer or group norms"
        )
    for name, parameter in module.named_parameters():
        if parameter.ndim == 0 or parameter.dtype != torch.float32:
            what = "has no dimension" if parameter.ndim == 0 else f"is {parameter.dtype}"
            raise ModelError(f"parameter {name!r} {what}", "make it a vector or more, of float32")
    return describe_parameters({name: tensor.shape for name, tensor in read_module(module).items()})


def require_same_buffers(module: nn.Module, other: nn.Module) -> None:
    """Raise a ModelError unless two instances of a module have equal buffers.

    Only parameters are synchronized; each peer builds its own buffers.
    """
    buffers = dict(other.named_buffers())
    for name, value in module.named_buffers():
        if not torch.equal(value, buffers[name]):
            cure = "make it a parameter with requires_grad=False, or draw it with a fixed seed"
            raise ModelError(f"make_model() gives another buffer {name!r} every time", cure)


def describe_parameters(shapes: Mapping[str, Sequence[int]]) -> ModelConfig:
    """Return the `[model]` config of a custom model with these parameter shapes."""
    lines = (" ".join([name, *map(str, shape)]) for name, shape in sorted(shapes.items()))
    return ModelConfig(
        architecture="custom",
        vocab_size=64,  # placeholders from here on: only decoders use these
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
    """Return a module's parameters under their names in a run."""
    return {CUSTOM_PREFIX + name: value.detach() for name, value in module.named_parameters()}


@torch.no_grad()
def fill_module(module: nn.Module, values: Mapping[str, Tensor]) -> None:
    """Copy a run's weights into a module."""
    for name, parameter in read_module(module).items():
        parameter.copy_(values[name])
