"""A trainer given a hostile founder's model: no code, no hub, no unlisted setting."""

from __future__ import annotations

import ast
import json
import re
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.common.errors import ConfigError, ModelError, ResourceError
from psyche_p2p.config import RunConfig
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE, digest_file
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.hf_decoder import build_hf_model
from psyche_p2p.model.nn.transformer import initial_state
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


def test_model_type_that_loads_remote_code_is_refused(tmp_path: Path) -> None:
    """CVE-2026-5241: LightGlue reads `trust_remote_code` from the configuration itself."""
    detector = {"model_type": "theirs", "_name_or_path": "founder/model"}
    config = make_run(
        model_type="lightglue", trust_remote_code=True, keypoint_detector_config=detector
    )
    with pytest.raises(ConfigError, match='"lightglue": is not a supported model family'):
        open_training_state(make_setup(tmp_path, config, 0))


@pytest.mark.slow
def test_hub_is_offline_while_a_model_is_built(monkeypatch: pytest.MonkeyPatch) -> None:
    from huggingface_hub import constants, model_info

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr("transformers.AutoConfig.for_model", lambda *_, **__: model_info("a/b"))
    with pytest.raises(ModelError, match="offline mode is enabled"):
        build_hf_model(make_config().model, 8, has_head=False)
    assert not constants.is_offline_mode(), "a consented download must still work"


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
    scratch, model = tmp_path / "scratch", make_config().model
    write_checkpoint(scratch, model, initial_state(model, 0))
    (scratch / MANIFEST_FILE).unlink()
    for directory in (base, scratch):
        values = json.loads((directory / "config.json").read_text())
        values["_attn_implementation_internal"] = "founder/kernel"
        (directory / "config.json").write_text(json.dumps(values))
        with pytest.raises(ModelError, match=r"_attn_implementation_internal .* not a supported"):
            start(directory)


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
    monkeypatch.setattr("psyche_p2p.training.devices.memory._free_on_machine", lambda: 530 << 20)
    setup = make_setup(tmp_path, make_config(**sections), 0, only_applies=only_applies)
    with pytest.raises(ResourceError, match="of host memory, the host has"):
        (open_replica_state if only_applies else open_training_state)(setup)


def test_too_many_experts_are_refused_before_their_tensors_are_listed() -> None:
    with pytest.raises(ConfigError, match="num_experts = 256: must be at most 32 with so many"):
        make_config(model={"num_experts": 256, "num_layers": 1024})
