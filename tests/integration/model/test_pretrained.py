"""Pretrained models: the loss and gradients of transformers, and checkpoints that it can load."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file, save_file
from torch import Tensor

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import BatchInterval, Tier
from psyche_p2p.config import DataConfig
from psyche_p2p.data.builtin import load_builtin_samples
from psyche_p2p.model.checkpoint.comparison import require_same_logits
from psyche_p2p.model.checkpoint.pretrained import (
    find_model,
    sort_ffn_by_importance,
    take_first_layers,
)
from psyche_p2p.model.checkpoint.reader import Checkpoint, load_model, open_checkpoint, plan_load
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.hf.build import find_naming
from psyche_p2p.model.nn.transformer import (
    Transformer,
    empty_model,
    initial_model,
    model_from_state,
)
from psyche_p2p.model.spec.memory import FLOAT_BYTES
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tiers import slice_state, tier_width
from psyche_p2p.model.spec.tokenizer_files import read_tokenizer_files
from tests.support.data.web_server import WebServer
from tests.support.model.configs import tiny_config
from tests.support.model.gradients import compute_loss
from tests.support.model.pretrained_models import (
    FAMILIES,
    UNTIERED_FAMILIES,
    store_pretrained_model,
)

TOKENS = torch.randint(0, 256, (2, 25), generator=torch.Generator().manual_seed(0))
FREE_BYTES = 1 << 30


def load(folder: Path) -> Transformer:
    return load_model(plan_load(open_checkpoint(folder)))


def loss_of(reference: Any, tokens_bt: Tensor = TOKENS) -> Tensor:
    logits_btv = reference(input_ids=tokens_bt[:, :-1]).logits
    return F.cross_entropy(logits_btv.flatten(0, 1), tokens_bt[:, 1:].flatten())


def read_json(path: Path) -> dict[str, Any]:
    values: dict[str, Any] = json.loads(path.read_text())
    return values


@pytest.mark.parametrize("family", [*FAMILIES, *UNTIERED_FAMILIES])
def test_loss_and_gradients_are_those_of_transformers(tmp_path: Path, family: str) -> None:
    reference = store_pretrained_model(tmp_path / "c", family)
    ours = load(tmp_path / "c")
    assert ours.config.architecture == "transformers"
    expected, actual = loss_of(reference), compute_loss(ours, TOKENS)
    assert abs(actual.item() - expected.item()) < 1e-5
    expected.backward()  # type: ignore[no-untyped-call]
    actual.backward()  # type: ignore[no-untyped-call]
    canonical = find_naming(reference).to_canonical
    gradients = {canonical(name): weight.grad for name, weight in reference.named_parameters()}
    for name, parameter in ours.named_parameters():
        assert parameter.grad is not None
        torch.testing.assert_close(parameter.grad, gradients[name], rtol=1e-3, atol=1e-5)


@pytest.mark.parametrize("family", FAMILIES)
def test_checkpoint_loads_in_transformers_with_its_original_config(
    tmp_path: Path, family: str
) -> None:
    from transformers import AutoModelForCausalLM

    reference = store_pretrained_model(tmp_path / "c", family)
    checkpoint = open_checkpoint(tmp_path / "c")
    config = checkpoint.config.model_copy(update={"max_tier": 1})
    options = WriteOptions(tokenizer_files=read_tokenizer_files(checkpoint.folder))
    write_checkpoint(tmp_path / "whole", config, checkpoint.read_state(), options=options)
    again = AutoModelForCausalLM.from_pretrained(tmp_path / "whole")
    torch.testing.assert_close(again(TOKENS).logits, reference(TOKENS).logits)
    assert open_checkpoint(tmp_path / "whole").config == config
    original, written = (read_json(tmp_path / name / "config.json") for name in ("c", "whole"))
    public = {key: original[key] for key in original if not key.startswith("_")}
    assert written.items() >= public.items()
    half = slice_state(checkpoint.read_state(), tier_width(config, Tier(1)))
    write_checkpoint(tmp_path / "half", config, half, Tier(1), options)
    model = load(tmp_path / "whole")
    small = AutoModelForCausalLM.from_pretrained(tmp_path / "half")
    expected = model(TOKENS, model.view_at(Tier(1)))
    torch.testing.assert_close(small(TOKENS).logits, expected, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("family", UNTIERED_FAMILIES)
def test_untiered_family_keeps_its_tensor_names(tmp_path: Path, family: str) -> None:
    from transformers import AutoModelForCausalLM

    reference = store_pretrained_model(tmp_path / "c", family)
    checkpoint = open_checkpoint(tmp_path / "c")
    options = WriteOptions(tokenizer_files=read_tokenizer_files(checkpoint.folder))
    write_checkpoint(
        tmp_path / "again", checkpoint.config, checkpoint.read_state(), options=options
    )
    again = AutoModelForCausalLM.from_pretrained(tmp_path / "again")
    torch.testing.assert_close(again(TOKENS).logits, reference(TOKENS).logits)
    assert open_checkpoint(tmp_path / "again").config == checkpoint.config
    stored = [load_file(tmp_path / name / "model.safetensors").keys() for name in ("c", "again")]
    assert stored[0] == stored[1]
    with pytest.raises(ModelError, match=r"tier 1 is not one of this model's tiers .* full model"):
        plan_load(checkpoint, Tier(1))


def test_gpt2_is_read_as_it_was_published(tmp_path: Path) -> None:
    """Without the prefix that later files have, and with its constant masks."""
    reference = store_pretrained_model(tmp_path / "c", "gpt2", n_inner=None)
    path = tmp_path / "c" / "model.safetensors"
    tensors = {
        name.removeprefix("transformer."): tensor for name, tensor in load_file(path).items()
    }
    save_file({**tensors, "h.0.attn.bias": torch.ones(1, 1, 8, 8)}, path)
    assert abs(compute_loss(load(tmp_path / "c"), TOKENS).item() - loss_of(reference).item()) < 1e-5


def test_pythia_attention_masks_are_ignored(tmp_path: Path) -> None:
    store_pretrained_model(tmp_path / "c", "gpt_neox")
    path = tmp_path / "c" / "model.safetensors"
    mask = {"gpt_neox.layers.0.attention.bias": torch.ones(1, 1, 9, 9, dtype=torch.bool)}
    save_file(load_file(path) | mask, path)
    assert "model.layers.0.attention.bias" not in open_checkpoint(tmp_path / "c").tensors


def test_plain_llama_is_run_by_our_own_decoder(tmp_path: Path) -> None:
    reference = store_pretrained_model(tmp_path / "c", "llama", rope_parameters=None)
    ours = load(tmp_path / "c")
    assert ours.config.architecture == "llama"
    assert abs(compute_loss(ours, TOKENS).item() - loss_of(reference).item()) < 1e-5
    assert require_same_logits(open_checkpoint(tmp_path / "c"), FREE_BYTES) is None


def test_config_of_an_older_transformers_gives_the_same_loss(tmp_path: Path) -> None:
    """As Llama 3.2 is published."""
    reference = store_pretrained_model(tmp_path / "c", "llama")
    path = tmp_path / "c" / "config.json"
    values = read_json(path)
    scaling = values.pop("rope_parameters")
    values |= {"rope_theta": scaling.pop("rope_theta"), "rope_scaling": scaling}
    path.write_text(json.dumps(values))
    assert abs(compute_loss(load(tmp_path / "c"), TOKENS).item() - loss_of(reference).item()) < 1e-5


def test_configuration_that_transformers_rejects_is_one_line(tmp_path: Path) -> None:
    store_pretrained_model(tmp_path / "c", "qwen3")
    config = open_checkpoint(tmp_path / "c").config
    incomplete = {"rope_parameters": {"rope_type": "llama3"}}
    values = json.dumps(json.loads(config.pretrained.config) | incomplete)
    pretrained = config.pretrained.model_copy(update={"config": values})
    with pytest.raises(ModelError, match="transformers cannot run it") as caught:
        empty_model(config.model_copy(update={"pretrained": pretrained}))
    assert "\n" not in str(caught.value)


def test_tied_output_layer_that_is_stored_twice_is_read_once(tmp_path: Path) -> None:
    """As the smaller Qwen3 are published."""
    reference = store_pretrained_model(tmp_path / "c", "qwen3", tie_word_embeddings=True)
    path = tmp_path / "c" / "model.safetensors"
    tensors = load_file(path)
    save_file({**tensors, "lm_head.weight": tensors["model.embed_tokens.weight"].clone()}, path)
    assert abs(compute_loss(load(tmp_path / "c"), TOKENS).item() - loss_of(reference).item()) < 1e-5


@pytest.mark.nightly
def test_sorting_ffn_neurons_improves_the_half_width_tier() -> None:
    config = tiny_config(
        vocab_size=256,
        hidden_size=48,
        num_layers=1,
        num_key_value_heads=4,
        max_seq_len=64,
        tie_word_embeddings=True,
    )
    model, samples = initial_model(config, 0), load_builtin_samples(DataConfig(sequence_length=64))
    train_slightly(model, samples, steps=400)
    heldout_bt = torch.as_tensor(samples.heldout_samples(0, 64))

    def losses() -> tuple[float, float]:
        with torch.no_grad():
            whole, half = (compute_loss(model, heldout_bt, model.view_at(Tier(t))) for t in (0, 1))
        return whole.item(), half.item()

    whole, half = losses()
    sort_ffn_by_importance(model, torch.as_tensor(samples.train_samples(BatchInterval(0, 64))))
    same, better = losses()
    assert abs(same - whole) < 1e-5
    assert half - whole > 0.05
    assert better - whole < (half - whole) / 4


def train_slightly(model: Transformer, samples: Any, steps: int) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.98))
    for step in range(steps):
        rate = 3e-2 * min(1, (step + 1) / 20) * (1 - step / steps)
        optimizer.param_groups[0]["lr"] = rate
        optimizer.zero_grad()
        batch = BatchInterval(8 * step, 8 * step + 8)
        compute_loss(model, torch.as_tensor(samples.train_samples(batch))).backward()  # type: ignore[no-untyped-call]
        optimizer.step()


@pytest.mark.parametrize(
    ("family", "changes", "message"),
    [
        ("bert", {}, "it has no decoder"),
        ("gemma3_text", {"use_bidirectional_attention": True}, "it is not causal"),
    ],
)
def test_unsupported_model_is_refused(
    tmp_path: Path, family: str, changes: dict[str, Any], message: str
) -> None:
    store_pretrained_model(tmp_path / "c", family, **changes)
    with pytest.raises(ModelError, match=message):
        open_checkpoint(tmp_path / "c")


def test_logits_that_differ_from_those_of_transformers_are_detected(tmp_path: Path) -> None:
    store_pretrained_model(tmp_path / "c", "gemma3_text", num_hidden_layers=3)
    base = open_checkpoint(tmp_path / "c")
    path = tmp_path / "c" / "config.json"  # only transformers reads it again
    path.write_text(json.dumps(read_json(path) | {"final_logit_softcapping": 0.5}))
    for free_bytes in (FREE_BYTES, count_bytes_to_compare(base, layers=2)):
        with pytest.raises(ModelError, match="would differ from those in transformers by"):
            require_same_logits(base, free_bytes)


@pytest.mark.parametrize("family", [*FAMILIES, *UNTIERED_FAMILIES])
def test_first_two_layers_match_transformers(tmp_path: Path, family: str) -> None:
    reference = store_pretrained_model(tmp_path / "c", family, num_hidden_layers=5)
    base = open_checkpoint(tmp_path / "c")
    assert require_same_logits(base, count_bytes_to_compare(base, layers=2)) is None
    part = take_first_layers(base, 2)
    first = model_from_state(part.config, part.read_state())
    del find_layers(reference)[2:]
    assert abs(compute_loss(first, TOKENS).item() - loss_of(reference).item()) < 1e-5


def count_bytes_to_compare(base: Checkpoint, layers: int) -> int:
    """Return the free memory with which `require_same_logits` compares this many layers."""
    stored = sum(tensor.numel() for tensor in load_file(base.folder / "model.safetensors").values())
    cut_off = count_parameters(base.config) - count_parameters(
        take_first_layers(base, layers).config
    )
    return 2 * FLOAT_BYTES * (stored - cut_off)


def find_layers(reference: Any) -> Any:
    return next(module for module in reference.modules() if isinstance(module, torch.nn.ModuleList))


def test_tensor_that_the_model_does_not_have_is_ignored_as_in_transformers(tmp_path: Path) -> None:
    """Such as a further layer that predicts the token after the next."""
    reference = store_pretrained_model(tmp_path / "c", "qwen3", num_nextn_predict_layers=1)
    path = tmp_path / "c" / "model.safetensors"
    save_file({**load_file(path), "model.layers.2.eh_proj.weight": torch.ones(32, 64)}, path)
    assert abs(compute_loss(load(tmp_path / "c"), TOKENS).item() - loss_of(reference).item()) < 1e-5


def test_unsorted_pretrained_model_has_no_tiers(tmp_path: Path) -> None:
    store_pretrained_model(tmp_path / "c", "qwen3")
    with pytest.raises(ModelError, match=r"tier 1 is not one of this model's tiers .* full model"):
        plan_load(open_checkpoint(tmp_path / "c"), Tier(1))


def test_cached_model_is_used_if_the_hub_lacks_the_newest_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = tmp_path / "cache" / "models--someone--a-model"
    (cache / "refs").mkdir(parents=True)
    (cache / "refs" / "main").write_text("0" * 40)
    store_pretrained_model(cache / "snapshots" / ("0" * 40), "qwen3")
    newest = tmp_path / "web" / "api" / "models" / "someone" / "a-model" / "revision" / "main"
    newest.parent.mkdir(parents=True)
    newest.write_text(json.dumps({"id": "someone/a-model", "sha": "1" * 40, "siblings": []}))
    web = WebServer(tmp_path / "web")
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", web.address)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache"))
    try:
        assert find_model("someone/a-model") == cache / "snapshots" / ("0" * 40)
    finally:
        web.close()


@pytest.mark.parametrize(
    ("name", "cause"),
    [("someone/a-model", "the hub download failed"), ("not a name", "neither a local directory")],
)
def test_missing_model_gives_a_one_line_error(
    name: str, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with pytest.raises(ModelError, match=cause) as caught:
        find_model(name)
    assert "\n" not in str(caught.value)
