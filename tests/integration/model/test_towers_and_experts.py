"""Text towers of multimodal models and pretrained MoE models, against transformers and peft."""

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import DataConfig, LoRAConfig
from psyche_p2p.model.checkpoint.base_model import describe_base, merge_adapter, write_merged
from psyche_p2p.model.checkpoint.comparison import require_same_logits
from psyche_p2p.model.checkpoint.peft import write_adapter
from psyche_p2p.model.checkpoint.reader import Checkpoint, open_checkpoint
from psyche_p2p.model.hf.build import find_decoder
from psyche_p2p.model.nn.generation import Sampling, generate_tokens
from psyche_p2p.model.nn.hf_decoder import build_hf_model
from psyche_p2p.model.nn.lora import adapted_model
from psyche_p2p.model.nn.transformer import Transformer, recompute_activations
from psyche_p2p.model.spec.lora import BaseForm, BasePrecision
from psyche_p2p.model.spec.memory import Device, estimate_sample_bytes
from psyche_p2p.model.spec.param_root import param_root
from psyche_p2p.model.spec.placement import count_resident_bytes
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.training.ipc.formats import require_possible_size
from tests.integration.model.test_pretrained import TOKENS, count_bytes_to_compare, load, loss_of
from tests.support.coordinator.world import make_config
from tests.support.model.gradients import compute_loss
from tests.support.model.pretrained_models import (
    LORA_FAMILIES,
    MULTIMODAL,
    choose_auto_class,
    store_pretrained_model,
)

Stored = tuple[str, Any, Checkpoint]


@pytest.fixture(scope="module", params=[*MULTIMODAL, *LORA_FAMILIES])
def stored(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Stored:
    folder = tmp_path_factory.mktemp("base")
    reference = store_pretrained_model(folder, request.param)
    return request.param, reference, open_checkpoint(folder)


def adapt(base: Checkpoint, precision: BasePrecision) -> Transformer:
    """Build the LoRA model with random adapters."""
    lora = LoRAConfig(rank=2, alpha=1.0, files=describe_base(base))
    config, generator = base.config.model_copy(update={"lora": lora}), torch.Generator()
    adapters = {
        name: 0.2 * torch.randn(shape, generator=generator)
        for name, shape in parameter_shapes(config).items()
    }
    return adapted_model(config, adapters, base.read_tensor, BaseForm(precision, recomputes=False))


def test_loss_is_that_of_transformers(stored: Stored) -> None:
    _, reference, base = stored
    assert abs(compute_loss(load(base.folder), TOKENS).item() - loss_of(reference).item()) < 1e-5
    assert require_same_logits(base, count_bytes_to_compare(base, layers=1)) is None


def test_building_the_model_of_transformers_reserves_no_weights(stored: Stored) -> None:
    built = build_hf_model(stored[2].config)
    assert all(parameter.is_meta for parameter in built.parameters())
    assert not any(buffer.is_meta for buffer in find_decoder(built).buffers())


@pytest.mark.ci_cases("gemma3", "qwen3_5_moe", "mixtral")
def test_adapter_has_the_loss_and_gradients_of_peft_and_merges(
    stored: Stored, tmp_path: Path
) -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    family, reference, base = stored
    ours = adapt(base, BasePrecision.FLOAT32)
    recompute_activations(ours)
    write_adapter(tmp_path / "adapter", ours.config, dict(ours.named_parameters()), "", {})
    auto_class = choose_auto_class(family) if family == "mistral3" else AutoModelForCausalLM
    whole = auto_class.from_pretrained(base.folder)
    theirs = PeftModel.from_pretrained(whole, tmp_path / "adapter", is_trainable=True).eval()
    expected, actual = loss_of(theirs), compute_loss(ours, TOKENS)
    assert abs(actual.item() - expected.item()) < 1e-5 < abs(actual - loss_of(reference)) / 100
    torch.autograd.backward([expected, actual])
    gradients = {
        name.partition(".layers.")[2].replace(".default", ""): parameter.grad
        for name, parameter in theirs.named_parameters()
        if parameter.requires_grad
    }
    own = {name.partition(".layers.")[2]: value.grad for name, value in ours.named_parameters()}
    torch.testing.assert_close(own, gradients, rtol=1e-2, atol=1e-4)

    write_merged(
        tmp_path / "merged", *merge_adapter(tmp_path / "adapter", base), base, replace=False
    )
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    assert abs(loss_of(merged).item() - expected.item()) < 1e-4
    assert open_checkpoint(tmp_path / "merged").config.pretrained.tensors
    continued = merged.generate(TOKENS[:1, :9], max_new_tokens=4, eos_token_id=None)[0, 9:].tolist()
    assert generate_tokens(ours, TOKENS[0, :9].tolist(), Sampling(0), 4) == continued


@pytest.mark.parametrize("precision", [BasePrecision.FLOAT32, BasePrecision.NF4])
def test_base_model_takes_the_estimated_memory(stored: Stored, precision: BasePrecision) -> None:
    _, _, base = stored
    model = adapt(base, precision)
    held = sum(buffer.nbytes for buffer in model.buffers())
    planned = count_resident_bytes(model.config, BaseForm(precision, recomputes=False))
    assert planned == pytest.approx(held, rel=0.01)
    assert compute_loss(model, TOKENS).isfinite()


@pytest.mark.parametrize(
    ("family", "changes"),
    [
        ("mixtral", {"intermediate_size": 512}),
        ("qwen3_moe", {"num_experts_per_tok": 6, "intermediate_size": 4096}),
        ("qwen3_5_moe", {}),
        ("qwen3_5", {"linear_key_head_dim": 128, "linear_value_head_dim": 128}),
        ("gemma4", {"intermediate_size": 512, "global_head_dim": 64}),
        ("gemma4_text", {"top_k_experts": 6}),
    ],
)
def test_estimate_covers_the_activations(
    tmp_path: Path, family: str, changes: dict[str, Any]
) -> None:
    """It assumes the largest kind of layer throughout, so it is generous where they differ."""
    sizes = {"hidden_size": 128, "head_dim": 32}
    store_pretrained_model(tmp_path, family, **sizes, **changes)
    model, saved = adapt(open_checkpoint(tmp_path), BasePrecision.FLOAT32), {}

    def record(tensor: torch.Tensor) -> torch.Tensor:
        saved[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        model.hidden(torch.arange(128)[None])
    weights = {weight.data_ptr() for weight in (*model.parameters(), *model.buffers())}
    measured = sum(size for address, size in saved.items() if address not in weights)
    data = DataConfig(sequence_length=128)
    config = make_config().model_copy(update={"model": model.config, "data": data})
    assert measured <= estimate_sample_bytes(config, UNIVERSAL, Device("cuda")) <= 1.8 * measured


@pytest.mark.parametrize("family", ["mixtral", "qwen3_moe"])
def test_experts_are_written_as_published_and_all_their_files_are_pinned(
    tmp_path: Path, family: str
) -> None:
    reference = store_pretrained_model(tmp_path / "base", family)
    base = open_checkpoint(tmp_path / "base")
    write_merged(tmp_path / "again", base.config, base.read_tensor, base, replace=False)
    tensors, again = (
        load_file(tmp_path / name / "model.safetensors") for name in ("base", "again")
    )
    torch.testing.assert_close(again, tensors, rtol=0, atol=0)
    with pytest.raises(
        ModelError, match=r"full fine-tuning of a mixture of experts .* --lora-rank"
    ):
        require_possible_size(base.config)

    reference.save_pretrained(tmp_path / "shards", max_shard_size=5000)
    pinned = {line.split()[0] for line in describe_base(open_checkpoint(tmp_path / "shards"))}
    assert pinned > {path.name for path in (tmp_path / "shards").glob("*.safetensors")}

    del tensors[next(name for name in tensors if ".experts.5." in name)]
    save_file(tensors, tmp_path / "base" / "model.safetensors")
    with pytest.raises(ModelError, match=r"experts\..* (do not fit together|instead of \[6, )"):
        open_checkpoint(tmp_path / "base")


def test_root_covers_all_of_a_double_wide_ffn(tmp_path: Path) -> None:
    store_pretrained_model(tmp_path, "gemma4")
    base = open_checkpoint(tmp_path)
    state = base.read_state()
    before = param_root(base.config, state)
    state["model.layers.5.mlp.up_proj.weight"][127, 0] += 1
    assert param_root(base.config, state) != before
