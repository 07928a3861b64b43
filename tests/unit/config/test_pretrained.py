"""What a peer without torch checks of a run's pretrained model."""

import json
import re
import subprocess
import sys
from typing import Any

import pytest

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.config import RunConfig, TeacherConfig, canonical_bytes, decode_run_config
from psyche_p2p.config.pretrained import (
    ListedTensor,
    Role,
    format_tensors,
    keep_plain,
    parse_tensors,
)
from tests.support.config.published import make_run
from tests.support.paths import ROOT

KERNEL = "founder/kernel"
CODE = {"AutoConfig": "founder/code--module.Config"}
HOSTILE: list[dict[str, Any]] = [
    {"trust_remote_code": True},
    {"detector_config": {"trust_remote_code": True}},  # CVE-2026-5241
    {"_attn_implementation_internal": "kernel"},  # CVE-2026-4372
    {"attn_implementation": "flash_attention_2"},
    {"per_layer_config": {"0": {"_attn_implementation": "kernel"}}},
    {"blocks": [{"experts_implementation": "kernel"}]},
    {"auto_map": CODE},
    {"attribute_map": {"alias": "auto_map"}},
    {"quantization_config": {"quant_method": "eetq"}},
    {"transformers_weights": "model.bin"},
    {"num_labels": 2_000_000},
    {"backbone": KERNEL},
    {"backbone": "hf-hub:name"},
    {"backbone": ".."},
    {"layer_types": [KERNEL]},
    {"rope_scaling": {"factor": float("inf")}},
    {"rope_scaling": {"factor": float("nan")}},
    {"size": 1 << 70},
    {"deep": json.loads("[" * 20 + "]" * 20)},
    {"\x1b[2J\nkey" + "!" * 1000: 1},
]


def join(config: RunConfig) -> RunConfig:
    return decode_run_config(canonical_bytes(config), "the run")


@pytest.mark.parametrize("keys", HOSTILE)
def test_hostile_key_is_dropped_on_import_and_refused_in_a_run(keys: dict[str, Any]) -> None:
    assert keep_plain(keys) != keys
    with pytest.raises(
        ConfigError, match=r"could steer the loader; create the run again"
    ) as caught:
        join(make_run("SmolLM2-135M", **keys))
    assert str(caught.value).isprintable()
    assert len(str(caught.value)) < 400


def test_what_describes_a_model_is_kept() -> None:
    values = {
        "head_dim": None,
        "hybrid_override_pattern": "M-M*-",
        "time_step_limit": [0.0, {"__float__": "Infinity"}],
        "per_layer_config": {"05": {"head_dim": 512}},
        "rope_parameters": {"rope_type": "longrope", "short_factor": [1.0, 1.5]},
    }
    assert keep_plain(values | {"_name_or_path": "a/b", "dtype": "float16"}) == values


def test_tensor_lines_name_equal_layers_once() -> None:
    tensors = [
        ListedTensor("model.norm.weight", (8,)),
        *(ListedTensor(f"model.layers.{at}.up.weight", (4, 8), Role.LINEAR) for at in range(3)),
        *(ListedTensor(f"model.layers.{at}.gain", ()) for at in (0, 2)),
    ]
    lines = format_tensors(tensors, 3)
    assert lines == (
        "model.layers.*.up.weight 4 8 linear",
        "model.layers.0,2.gain",
        "model.norm.weight 8",
    )
    assert set(parse_tensors(lines, 3)) == set(tensors)
    assert len(list(parse_tensors(lines, 2))) == 4


_TABLE = "model.embed_tokens.weight 49152 576"
_LINEAR = "model.layers.*.up.weight 4 8 linear"


@pytest.mark.parametrize(
    "lines",
    [
        (_LINEAR,),
        (_TABLE,),
        (_TABLE, _LINEAR, _LINEAR),
        ("model.embed_tokens.weight 49152 8", _LINEAR),
        (_TABLE, _LINEAR, "model.layers.*.b 4 linear"),
        (_TABLE, _LINEAR, "model.layers.*.mlp.down_proj.weight 4"),
        (_TABLE, _LINEAR, "model.layers.first.b 4"),
        (_TABLE, _LINEAR, "model.norm.weight 4 4 linear"),
        (_TABLE, _LINEAR, "model.layers.*.experts 999999999 8 8 frozen"),
        (_TABLE, _LINEAR, *(f"model.layers.*.b{number} 4" for number in range(1000))),
    ],
)
def test_tensors_from_which_no_plan_follows_are_refused(lines: tuple[str, ...]) -> None:
    def listing(tensors: tuple[str, ...]) -> RunConfig:
        config = make_run("SmolLM2-135M")
        pretrained = config.model.pretrained.model_copy(update={"tensors": tensors})
        changes = {"architecture": "transformers", "num_layers": 40, "pretrained": pretrained}
        return config.model_copy(update={"model": config.model.model_copy(update=changes)})

    join(listing((_TABLE, _LINEAR)))
    with pytest.raises(ConfigError, match=r"model\.pretrained\.tensors"):
        join(listing(lines))


def test_run_cannot_advise_a_transformers_that_the_package_excludes() -> None:
    floor = re.search(r"transformers>=5\.(\d+)", (ROOT / "setup.cfg").read_text())
    assert floor is not None
    TeacherConfig(transformers_version=f"5.{floor[1]}.0")
    for version in (f"5.{int(floor[1]) - 1}.0", "5.2.0", "4.57.1"):
        with pytest.raises(ValueError, match="transformers_version"):
            TeacherConfig(transformers_version=version)


@pytest.mark.slow
def test_validation_imports_neither_torch_nor_transformers() -> None:
    program = (
        "import sys; from psyche_p2p.config import decode_run_config;"
        "decode_run_config(sys.stdin.buffer.read(), 'the run');"
        "sys.exit(bool({'torch', 'transformers'} & sys.modules.keys()))"
    )
    subprocess.run([sys.executable, "-c", program], input=canonical_bytes(make_run()), check=True)
