"""A trainer given a hostile founder's model: no code, no hub, no unlisted setting."""

import ast
import json
import re
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.common.errors import ConfigError, ModelError, ResourceError, VersionError
from psyche_p2p.config import RunConfig
from psyche_p2p.model.checkpoint.manifest import digest_file
from psyche_p2p.model.hf.sandbox import describe_model
from psyche_p2p.model.spec.memory import count_state_bytes, estimate_process_bytes
from psyche_p2p.model.spec.tokenizer_files import describe_tokenizer_files, read_tokenizer_files
from psyche_p2p.training.state import (
    open_replica_state,
    open_training_state,
)
from tests.support.config.published import make_run
from tests.support.coordinator.world import make_config
from tests.support.model import pretrained_models
from tests.support.model.pretrained_models import make_pretrained_run, store_pretrained_model
from tests.support.paths import ROOT
from tests.support.training.teams import make_setup

PACKAGE = ROOT / "psyche_p2p"
CODE = {"auto_map": {"AutoTokenizer": ["founder/code--module.Tokenizer", None]}}


def with_model(config: RunConfig, section: str, **keys: Any) -> RunConfig:
    changed = getattr(config.model, section).model_copy(update=keys)
    return config.model_copy(update={"model": config.model.model_copy(update={section: changed})})


def with_base(config: RunConfig, base: Path) -> RunConfig:
    """Pin the files that `base` holds now."""
    digests = {name: digest_file(base / name) for name in ("config.json", "model.safetensors")}
    files = [f"{name} {file.size_bytes} {file.digest.hex()}" for name, file in digests.items()]
    return with_model(config, "lora", files=tuple(files))


@pytest.mark.slow
def test_model_type_that_loads_remote_code_is_refused(tmp_path: Path) -> None:
    """CVE-2026-5241: LightGlue reads `trust_remote_code` from the configuration itself."""
    detector = {"model_type": "theirs", "_name_or_path": "founder/model"}
    config = make_run(
        model_type="lightglue", trust_remote_code=True, keypoint_detector_config=detector
    )
    with pytest.raises(ConfigError, match="could steer the loader"):
        open_training_state(make_setup(tmp_path, config, 0))


@pytest.mark.slow
def test_every_call_of_transformers_refuses_remote_code() -> None:
    checked = 0
    for path in PACKAGE.rglob("*.py"):
        if not re.search("from_pretrained|from_config|trust_remote_code", text := path.read_text()):
            continue
        nodes = list(ast.walk(ast.parse(text)))
        loaders = [
            node
            for node in nodes
            if isinstance(node, ast.Attribute) and node.attr in ("from_pretrained", "from_config")
        ]
        flags = [
            ast.unparse(node.value)
            for node in nodes
            if isinstance(node, ast.keyword) and node.arg == "trust_remote_code"
        ]
        assert flags == ["False"] * len(loaders), path
        checked += len(loaders)
    assert checked >= 2


@pytest.mark.slow
def test_run_create_pins_sanitized_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def store(directory: Path, family: str) -> None:
        store_pretrained_model(directory, family)
        (directory / "tokenizer_config.json").write_text(json.dumps(CODE | {"eos_token": "a"}))

    monkeypatch.setattr(pretrained_models, "store_pretrained_model", store)
    config = make_pretrained_run(tmp_path, "qwen3")
    written = read_tokenizer_files(tmp_path / "run" / "checkpoint")
    assert json.loads(written["tokenizer_config.json"]) == {"eos_token": "a"}
    assert config.model.pretrained.files == describe_tokenizer_files(written)


@pytest.mark.slow
def test_lora_base_is_validated_although_its_hashes_match(tmp_path: Path) -> None:
    config, base = make_pretrained_run(tmp_path, "qwen3", lora=4), tmp_path / "known"

    def start(base: Path) -> None:
        places = {"base": str(base), "data_dir": tmp_path / "tokens"}
        open_training_state(make_setup(tmp_path, with_base(config, base), 0, **places))

    start(base)
    store_pretrained_model(tmp_path / "larger", "qwen3", intermediate_size=128)
    with pytest.raises(ModelError, match="not the model that its configuration declares"):
        start(tmp_path / "larger")
    values = json.loads((base / "config.json").read_text())
    (base / "config.json").write_text(json.dumps(values | {"rms_norm_eps": 0.1}))
    with pytest.raises(ModelError, match="not the model that its configuration declares"):
        start(base)


@pytest.mark.slow
def test_other_tensors_are_refused_before_the_base_is_looked_for(tmp_path: Path) -> None:
    config = make_pretrained_run(tmp_path, "qwen3", lora=4)
    with pytest.raises(ModelError, match="base model is not here"):
        open_training_state(make_setup(tmp_path, config, 0))
    tensors = tuple(line for line in config.model.pretrained.tensors if "k_norm" not in line)
    forged = with_model(config, "pretrained", tensors=tensors)
    with pytest.raises(ModelError, match=r"their tensors differ .*k_norm"):
        open_training_state(make_setup(tmp_path, forged, 0))


@pytest.mark.slow
def test_trainer_whose_transformers_computes_otherwise_names_the_version(tmp_path: Path) -> None:
    config = make_pretrained_run(tmp_path, "qwen3", lora=4)
    places = {"base": str(tmp_path / "known"), "data_dir": tmp_path / "tokens"}
    pretrained = config.model.pretrained

    def start(**changes: Any) -> None:
        """Start as if the founder's version had computed the model with these changes."""
        theirs = describe_model(json.loads(pretrained.config) | changes).pretrained.probes
        probes = theirs.model_copy(update={"transformers_version": "5.99.0"})
        run = with_model(config, "pretrained", probes=probes)
        open_training_state(make_setup(tmp_path, run, 0, **places))

    start()
    rope = {"rope_type": "default", "rope_theta": 20000.0}
    for changes in ({"hidden_act": "gelu"}, {"rope_parameters": rope}):
        with pytest.raises(VersionError, match=r"output .* pip install transformers==5\.99\.0"):
            start(**changes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sections", "only_applies"),
    [
        ({"model": {"hidden_size": 8, "intermediate_size": 8, "num_layers": 1024}}, False),
        ({"rounds": {"global_batch_size": 1 << 40}, "model": {"num_layers": 1}}, False),
        ({"model": {"vocab_size": 1 << 16}}, True),
    ],
    ids=["tensors", "batch", "recount"],
)
def test_run_that_exceeds_host_memory_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sections: dict[str, Any], only_applies: bool
) -> None:
    free_bytes = estimate_process_bytes(make_config().model) + (150 << 20)
    monkeypatch.setattr("psyche_p2p.training.devices.memory._free_on_machine", lambda: free_bytes)
    setup = make_setup(tmp_path, make_config(**sections), 0, only_applies=only_applies)
    with pytest.raises(ResourceError, match="of host memory, the host has"):
        (open_replica_state if only_applies else open_training_state)(setup)


@pytest.mark.slow
def test_recount_needs_room_for_the_state_but_for_no_working_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_config(model={"vocab_size": 1 << 16})
    free_bytes = estimate_process_bytes(config.model) + round(1.1 * count_state_bytes(config))
    monkeypatch.setattr("psyche_p2p.training.devices.memory._free_on_machine", lambda: free_bytes)
    open_replica_state(make_setup(tmp_path, config, 0, only_applies=True))


def test_too_many_experts_are_refused_before_their_tensors_are_listed() -> None:
    with pytest.raises(ConfigError, match="num_experts = 256: must be at most 32 with so many"):
        make_config(model={"num_experts": 256, "num_layers": 1024})
