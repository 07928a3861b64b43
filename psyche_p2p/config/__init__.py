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
    "CheckpointConfig",
    "DataConfig",
    "DataPartConfig",
    "DataPlace",
    "DistillationConfig",
    "LoRAConfig",
    "MembersConfig",
    "ModelConfig",
    "OptimizerConfig",
    "PretrainedConfig",
    "Quantization",
    "RoundsConfig",
    "RunConfig",
    "RunSection",
    "ScheduleConfig",
    "SuffixGateConfig",
    "SynergyConfig",
    "canonical_bytes",
    "decode_run_config",
    "load_run_config",
    "parse_run_config",
    "run_id",
    "toml_lines",
]
