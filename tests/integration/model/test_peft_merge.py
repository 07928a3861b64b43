"""`checkpoint merge` of adapters written by peft, against peft's own `merge_and_unload`."""

import json
import os
import weakref
from pathlib import Path
from typing import Any

import pytest
import torch
from click.testing import CliRunner, Result
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file, save, save_file
from transformers import AutoModelForCausalLM

from psyche_p2p.cli.model.checkpoint import merge
from psyche_p2p.common.errors import ModelError, StorageError
from psyche_p2p.model.checkpoint.base_model import load_merged, merge_adapter, write_merged
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.safetensors import INDEX_FILE
from psyche_p2p.model.spec.param_root import param_root
from tests.support.model.pretrained_models import store_pretrained_model

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:peft")  # about tied embeddings

TOKENS = torch.arange(16).view(2, 8)


def save_adapter(folder: Path, *, is_tied: bool, **options: Any) -> Any:
    """Write `base` and a randomly perturbed `adapter` to `folder`; return the peft model."""
    store_pretrained_model(folder / "base", "qwen2", tie_word_embeddings=is_tied)
    base = AutoModelForCausalLM.from_pretrained(folder / "base", dtype=torch.float32)
    config = LoraConfig(**{"r": 2, "lora_alpha": 6, "target_modules": ["q_proj"], **options})
    model = get_peft_model(base, config)
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data += 0.1 * torch.randn(parameter.shape, generator=generator)
    model.save_pretrained(str(folder / "adapter"))
    return model


def run_merge(folder: Path) -> Result:
    return CliRunner().invoke(merge, [str(folder / name) for name in ("adapter", "base", "out")])


@pytest.mark.parametrize(
    ("is_tied", "options", "stays_tied"),
    [
        (False, {"modules_to_save": ["lm_head", "embed_tokens", "input_layernorm"]}, False),
        (False, {"target_modules": ["lm_head"]}, False),
        (True, {"bias": "all"}, True),
        (True, {"modules_to_save": ["input_layernorm"]}, True),
        (True, {"modules_to_save": ["lm_head"]}, False),
        (True, {"modules_to_save": ["embed_tokens"]}, False),
        (True, {"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True}, True),
    ],
)
def test_merged_model_has_the_logits_of_merge_and_unload(
    tmp_path: Path, is_tied: bool, options: dict[str, Any], stays_tied: bool
) -> None:
    expected = save_adapter(tmp_path, is_tied=is_tied, **options).merge_and_unload()(TOKENS).logits
    result = run_merge(tmp_path)
    assert result.exit_code == 0, repr(result.exception)
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "out", dtype=torch.float32)
    torch.testing.assert_close(merged(TOKENS).logits, expected)
    torch.testing.assert_close(load_merged(tmp_path / "adapter")(TOKENS), expected)
    assert open_checkpoint(tmp_path / "out").config.tie_word_embeddings == stays_tied


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_merged_weights_have_the_bits_of_peft_in_float32(
    tmp_path: Path, dtype: torch.dtype
) -> None:
    save_adapter(tmp_path, is_tied=True, r=3, lora_alpha=7, target_modules="all-linear")
    path = tmp_path / "base" / "model.safetensors"
    rounded = {name: tensor.to(dtype) for name, tensor in load_file(path).items()}
    save_file(rounded, path, {"format": "pt"})
    base = AutoModelForCausalLM.from_pretrained(tmp_path / "base", dtype=torch.float32)
    merged = PeftModel.from_pretrained(base, tmp_path / "adapter").merge_and_unload()
    expected = {name: value.detach().to(dtype) for name, value in merged.named_parameters()}
    assert run_merge(tmp_path).exit_code == 0
    written = tmp_path / "out" / "model.safetensors"
    assert written.read_bytes() == save(expected, {"format": "pt"}) != path.read_bytes()
    out = open_checkpoint(tmp_path / "out")
    assert out.manifest is not None
    assert out.manifest.param_root == param_root(out.config, out.read_state())


def test_merge_holds_one_tensor_at_a_time(tmp_path: Path) -> None:
    save_adapter(tmp_path, is_tied=True)
    base = open_checkpoint(tmp_path / "base")
    config, read = merge_adapter(tmp_path / "adapter", base)
    earlier: list[weakref.ref[torch.UntypedStorage]] = []

    def read_alone(name: str) -> torch.Tensor:
        assert not any(storage() is not None for storage in earlier)
        tensor = read(name)
        earlier.append(weakref.ref(tensor.untyped_storage()))
        return tensor

    write_merged(tmp_path / "out", config, read_alone, base, replace=False)
    assert len(earlier) == len(base.tensors)


@pytest.mark.parametrize(
    ("name", "shape"),
    [
        ("lm_head.weight", (7, 3)),  # a resized vocabulary
        ("model.embed_tokens.lora_embedding_A", (2, 3)),
        ("model.layers.0.mlp.up_proj.lora_A.weight", (2, 3)),  # without its B
        ("model.layers.0.mlp.up_proj.lora_B.weight", (3, 2)),  # without its A
        ("model.layers.0.self_attn.q_proj.lora_A.weight", (5,)),
    ],
)
def test_adapter_tensor_that_does_not_fit_is_a_model_error(
    tmp_path: Path, name: str, shape: tuple[int, ...]
) -> None:
    save_adapter(tmp_path, is_tied=False)
    path = tmp_path / "adapter" / "adapter_model.safetensors"
    save_file(load_file(path) | {f"base_model.model.{name}": torch.ones(shape)}, path)
    assert isinstance(run_merge(tmp_path).exception, ModelError)
    assert not (tmp_path / "out").exists()


def edit_config(folder: Path, **changes: Any) -> None:
    """Change the adapter's config; None removes a key."""
    path = folder / "adapter" / "adapter_config.json"
    values = json.loads(path.read_text()) | changes
    path.write_text(json.dumps({key: value for key, value in values.items() if value is not None}))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"r": None}, "r: Field required"),
        ({"r": 0}, "r: Input should be greater than 0"),
        ({"r": 1 << 40}, "does not fit this model"),
        ({"lora_alpha": "6"}, "lora_alpha: Input should be a valid number"),
        ({"lora_alpha": 1e300}, "would not be finite"),
        ({"peft_type": "IA3"}, "peft_type: Input should be 'LORA'"),
        ({"init_lora_weights": "pissa"}, "init_lora_weights"),
        ({"use_dora": True}, "'use_dora' is set"),
        ({"layer_replication": [[0, 2], [0, 2]]}, "'layer_replication' is set"),
        ({"megatron_config": {"a": 1}, "megatron_core": "this"}, "'megatron_config' is set"),
    ],
)
def test_config_other_than_plain_lora_is_a_model_error(
    tmp_path: Path, changes: dict[str, Any], reason: str
) -> None:
    save_adapter(tmp_path, is_tied=False)
    edit_config(tmp_path, **changes)
    error = run_merge(tmp_path).exception
    assert isinstance(error, ModelError)
    assert reason in str(error)


def test_peft_never_sees_the_patterns_and_classes_that_a_config_names(tmp_path: Path) -> None:
    expected = save_adapter(tmp_path, is_tied=False)(TOKENS).logits
    mapping = {"parent_library": "missing", "base_model_class": "Model"}
    edit_config(tmp_path, target_modules="(not a regex", auto_mapping=mapping)
    torch.testing.assert_close(load_merged(tmp_path / "adapter")(TOKENS), expected)


def test_pickled_adapter_is_not_loaded(tmp_path: Path) -> None:
    model = save_adapter(tmp_path, is_tied=False)
    (tmp_path / "adapter" / "adapter_model.safetensors").unlink()
    model.save_pretrained(str(tmp_path / "adapter"), safe_serialization=False)
    assert isinstance(run_merge(tmp_path).exception, StorageError)


@pytest.mark.parametrize(
    "name", ["model.layers.0.self_attn.q_proj.lora_B.weight", "model.norm.weight"]
)
def test_adapter_with_a_nan_is_a_model_error(tmp_path: Path, name: str) -> None:
    save_adapter(tmp_path, is_tied=False, modules_to_save=["model.norm"])
    path = tmp_path / "adapter" / "adapter_model.safetensors"
    tensors = load_file(path)
    tensors[f"base_model.model.{name}"].view(-1)[1] = torch.nan
    save_file(tensors, path)
    assert "1 values that are not finite" in str(run_merge(tmp_path).exception)
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("name", [INDEX_FILE, MANIFEST_FILE, "tokenizer_config.json"])
def test_fifo_in_a_checkpoint_is_refused_without_blocking(tmp_path: Path, name: str) -> None:
    store_pretrained_model(tmp_path, "qwen2")
    os.mkfifo(tmp_path / name)
    with pytest.raises(StorageError, match="not a regular file"):
        open_checkpoint(tmp_path)
