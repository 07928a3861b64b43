"""Configs in the sandbox: published ones at their real sizes, and a hostile founder's."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
import transformers
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.sandbox import Worker
from psyche_p2p.config import canonical_bytes, decode_run_config
from psyche_p2p.model.hf import sandbox
from psyche_p2p.model.hf.build import without_remote_code
from psyche_p2p.model.hf.sandbox import describe_model, require_declared_model
from psyche_p2p.model.nn.hf_config import QuantizedModel, check_config
from psyche_p2p.model.spec.schema import count_parameters
from tests.support.config.published import NO_FILES, PUBLISHED, make_run

QWEN = PUBLISHED["Qwen3-0.6B"] | {"num_hidden_layers": 2}
REPOSITORY = "founder/model"
CVE_KEYS = {"_attn_implementation_internal": REPOSITORY, "trust_remote_code": True}


@pytest.mark.ci_cases("gemma-4-E2B", "Qwen3-30B-A3B", "distilgpt2")
@pytest.mark.parametrize("name", PUBLISHED)
def test_published_model_has_the_size_that_transformers_gives_it(name: str) -> None:
    config = make_run(name)
    decode_run_config(canonical_bytes(config), "the run")
    published = transformers.AutoConfig.for_model(**json.loads(json.dumps(PUBLISHED[name])))
    text = published.get_text_config()
    text.tie_word_embeddings = config.model.tie_word_embeddings
    build: Any = transformers.AutoModelForCausalLM.from_config
    with torch.device("meta"):
        expected = build(text).num_parameters()
    assert count_parameters(config.model) == pytest.approx(expected, abs=100)  # stored buffers


def test_other_instruction_set_reproduces_the_pinned_output(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    declared = make_run("Qwen3-30B-A3B").model
    for name, value in (("ATEN_CPU_CAPABILITY", "default"), ("MKL_ENABLE_INSTRUCTIONS", "SSE4_2")):
        monkeypatch.setenv(name, value)
    theirs, _ = Worker(sandbox.__name__).call(declared.pretrained.config)
    output = tuple(theirs["pretrained"]["probes"]["output"])
    probes = declared.pretrained.probes.model_copy(update={"output": output})
    pretrained = declared.pretrained.model_copy(update={"probes": probes})
    require_declared_model(declared.model_copy(update={"pretrained": pretrained}))


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"model_type": "bert", "num_hidden_layers": 1}, "it has no decoder"),
        ({"model_type": "vit"}, "vit is not a causal language model"),
        ({"model_type": "novel"}, "has no model of type 'novel'"),
        (PUBLISHED["gemma-3-1b"] | {"use_bidirectional_attention": True}, "it is not causal"),
        (QWEN | {"num_key_value_heads": 3}, "transformers cannot run it"),
        (QWEN | {"auto_map": {"AutoModelForCausalLM": "own.OwnModel"}}, "it needs remote code"),
        ({"model_type": "novel", "auto_map": {"AutoModel": "own.Own"}}, "it needs remote code"),
        (
            {"model_type": "gpt_neo", "max_position_embeddings": 1 << 17},  # a mask in each layer
            "allocate memory",
        ),
    ],
)
def test_unusable_model_is_refused_with_the_reason(values: dict[str, Any], reason: str) -> None:
    with pytest.raises(ModelError, match=f"cannot be used: .*{reason}.*choose another model"):
        check_config(values, NO_FILES)


def test_other_quantized_release_is_refused_with_the_remedy() -> None:
    with pytest.raises(QuantizedModel, match="give the unquantized original"):
        check_config(QWEN | {"quantization_config": {"quant_method": "mxfp4"}}, NO_FILES)


@pytest.mark.parametrize(
    "attack",
    [
        "__import__('socket').create_connection(('127.0.0.1', 9))",
        "open('planted', 'w')",
        "__import__('subprocess').run('true')",
        "sandbox.CPU_S = 0.1; respond(text); sum(range(10**10))",
    ],
)
@pytest.mark.ci_cases("open('planted', 'w')")
def test_child_ends_when_a_model_oversteps(tmp_path: Path, attack: str) -> None:
    program = f"""
from psyche_p2p.model.hf import sandbox
respond = sandbox._respond
def overstep(text):
    try:
        {attack}
    except Exception:
        pass
sandbox._respond = overstep
sandbox._serve()
"""
    ended = subprocess.run(
        [sys.executable, "-c", program], input=b'"{}"\n', cwd=tmp_path, capture_output=True
    )
    assert (ended.returncode != 0, ended.stdout, [*tmp_path.iterdir()]) == (True, b"", [])
    assert b"Traceback" not in ended.stderr


def test_builder_reaches_neither_the_hub_nor_a_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    from huggingface_hub import constants, model_info
    from transformers.integrations.hub_kernels import get_kernel

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(f"{get_kernel.__module__}.is_kernels_available", lambda: True)
    with without_remote_code():
        with pytest.raises(ConnectionError, match="offline mode is enabled"):
            model_info(REPOSITORY)
        with pytest.raises(ModelError, match="would load the kernel"):
            get_kernel(REPOSITORY)
    assert not constants.is_offline_mode(), "a consented download must still work"


def list_mutations(model_type: str) -> Iterator[dict[str, Any]]:
    """Yield a type's default config with huge sizes, names of repositories, and nested configs."""
    values: dict[str, Any] = {"model_type": model_type}
    with suppress(Exception):  # a few types have no defaults
        values = json.loads(transformers.AutoConfig.for_model(model_type).to_json_string())
    sizes = [key for key, value in values.items() if type(value) is int and value > 1]
    depths = [key for key in sizes if key.endswith(("layer", "layers"))]
    # These would only cost the limit on time, which has its own test.
    values |= dict.fromkeys(depths, 2)
    values = {key: value for key, value in values.items() if not isinstance(value, list)}
    widths = sorted({*sizes} - {*depths})
    for key in Random(model_type).sample(widths, min(2, len(widths))):
        yield values | {key: 1 << 40}
    words = [key for key, value in values.items() if isinstance(value, str) or value is None]
    for name in (REPOSITORY, "gpt2"):
        yield values | dict.fromkeys({*words} - {"model_type"}, name)
    inner = {"model_type": "lightglue", "backbone": "gpt2", "use_pretrained_backbone": True}
    nested = [key for key, value in values.items() if isinstance(value, dict)]
    yield values | CVE_KEYS | dict.fromkeys([*nested, "vision_config"], inner | CVE_KEYS)


@pytest.mark.ci_cases("gemma3", "gpt2", "mixtral")
@pytest.mark.parametrize("model_type", MODEL_FOR_CAUSAL_LM_MAPPING_NAMES)
def test_hostile_config_is_answered_within_the_limits(model_type: str) -> None:
    """A loop that fills memory meets either of its limits first, depending on the CPU's speed."""
    for values in list_mutations(model_type):
        assert not re.search("would (open|write|start|crash)", find_refusal(values) or ""), values


def find_refusal(values: dict[str, Any]) -> str | None:
    try:
        describe_model(values)
    except ModelError as error:
        return error.cause
    return None


@pytest.mark.ci_cases("load")
@pytest.mark.parametrize("way", ["build", "load"])
def test_importing_a_models_code_loads_no_kernel(tmp_path: Path, way: str) -> None:
    """GPT-Neo's module looks for flash attention by downloading and running it."""
    values = {"model_type": "gpt_neo", "hidden_size": 16, "vocab_size": 16}
    (tmp_path / "config.json").write_text(json.dumps(values))
    calls = {
        "build": f"build_model({values})",
        "load": "load_pretrained(Path())",
    }
    code = (
        "import contextlib, kernels, sys\n"
        "from pathlib import Path\n"
        "from psyche_p2p.model.hf.build import build_model, load_pretrained\n"
        "kernels.get_kernel = lambda name, **_: sys.exit(f'loaded {name}')\n"
        "with contextlib.suppress(OSError):\n"  # the directory has no weights
        f"    {calls[way]}\n"
        "assert 'transformers.models.gpt_neo.modeling_gpt_neo' in sys.modules\n"
    )
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)
