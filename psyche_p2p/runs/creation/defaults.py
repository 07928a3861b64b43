"""Default hyperparameters of a new run: optimizer, learning rate and checkpoints."""

from psyche_p2p.config import CheckpointConfig, ModelConfig, RunConfig
from psyche_p2p.config.optimizers import OptimizerName
from psyche_p2p.model.spec.memory import FLOAT_BYTES
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.runs.creation.plan import CHECKPOINTS
from psyche_p2p.runs.creation.request import RATE_KEY, Choices

LORA_OPTIMIZER: OptimizerName = "adamw"
FULL_OPTIMIZER: OptimizerName = "adamw"
_LORA_RATE = {"adamw": 1e-3, "muloco": 1e-3}
_FULL_RATE_TIMES_WIDTH = {"adamw": 0.04, "muloco": 0.016}
"""Learning rate times hidden size in full fine-tuning: AdamW's usual 2e-5 at a width of 2,048."""
_NARROWEST_FULL = 400
"""The hidden size whose learning rate all narrower pretrained models get: 1e-4 with AdamW."""
_SCRATCH_RATE_TIMES_WIDTH = {"adamw": 0.4, "muloco": 1.3}
"""Learning rate times hidden size when training from random weights."""
_CHECKPOINT_BYTES = 20e9
"""The disk space, in bytes, within which all planned checkpoints are kept. Keeping all is preferred
because the last one may not be the best.
"""


def choose_kept_checkpoints(model: ModelConfig) -> int:
    """Choose `checkpoint.keep`: all that are planned, unless the model is large."""
    all_bytes = CHECKPOINTS * FLOAT_BYTES * count_parameters(model)
    return CHECKPOINTS if all_bytes <= _CHECKPOINT_BYTES else CheckpointConfig().keep


def with_default_rate(config: RunConfig, choices: Choices, *, is_pretrained: bool) -> RunConfig:
    """Set the default learning rate, unless one is given."""
    return choices.fill(config, {RATE_KEY: choose_rate(config, is_pretrained=is_pretrained)})


def choose_rate(config: RunConfig, *, is_pretrained: bool) -> float:
    """Choose the learning rate that suits model, objective and optimizer."""
    model, name = config.model, config.optimizer.name
    divisor = config.objective.traits.rate_divisor
    if model.lora.rank:
        rate = _LORA_RATE[name] / divisor
    elif is_pretrained:
        rate = _FULL_RATE_TIMES_WIDTH[name] / max(_NARROWEST_FULL, model.hidden_size) / divisor
    else:
        rate = _SCRATCH_RATE_TIMES_WIDTH[name] / model.hidden_size
    return float(f"{rate:.1g}")  # one significant digit
