"""The run configuration: schema, TOML loading, validation, canonical encoding and run id."""

from psyche_p2p.config.canonical import canonical_bytes, decode_run_config, run_id
from psyche_p2p.config.load import load_run_config, parse_run_config, toml_lines
from psyche_p2p.config.schema import (
    CheckpointConfig,
    DataConfig,
    DataPartConfig,
    DataPlace,
    DistillationConfig,
    LoRAConfig,
    MembersConfig,
    ModelConfig,
    OptimizerConfig,
    PretrainedConfig,
    Quantization,
    RoundsConfig,
    RunConfig,
    RunSection,
    ScheduleConfig,
    SuffixGateConfig,
    SynergyConfig,
)

__all__ = [
    "RunConfig",
    "RunSection",
    "MembersConfig",
    "RoundsConfig",
    "ModelConfig",
    "PretrainedConfig",
    "LoRAConfig",
    "Quantization",
    "DataConfig",
    "DataPartConfig",
    "DataPlace",
    "OptimizerConfig",
    "ScheduleConfig",
    "DistillationConfig",
    "SuffixGateConfig",
    "SynergyConfig",
    "CheckpointConfig",
    "load_run_config",
    "parse_run_config",
    "toml_lines",
    "canonical_bytes",
    "decode_run_config",
    "run_id",
]
