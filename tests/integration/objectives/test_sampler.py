"""The sampler: its distribution, and its KV cache against plain forward passes."""

from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch

from psyche_p2p.annotators import sampler as sampling
from psyche_p2p.annotators.sampler import CachedSampler, Decoding, Noise, Prompt
from psyche_p2p.common.ids import RunId
from psyche_p2p.config import LoRAConfig
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.nn.lora import adapted_model
from psyche_p2p.model.nn.transformer import (
    Transformer,
    initial_model,
    initial_state,
    model_from_state,
)
from psyche_p2p.model.spec.packing import mark_begin
from psyche_p2p.objectives.cross_entropy import as_text
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.training.state import open_training_state
from tests.support.model.configs import tiny_config
from tests.support.model.pretrained_models import (
    FAMILIES,
    LORA_FAMILIES,
    UNTIERED_FAMILIES,
    make_pretrained_run,
    store_pretrained_model,
)
from tests.support.training.teams import make_setup

RUN, CPU = RunId(bytes(32)), torch.device("cpu")


@pytest.mark.parametrize("temperature", [1.0, 0.5])
def test_tokens_follow_the_softmax(temperature: float) -> None:
    probabilities_v = torch.tensor([0.5, 0.2, 0.0, 0.3])
    decoding = Decoding(noise := Noise(RUN, 0, 4, CPU), temperature=temperature)
    drawn_n = decoding.score(probabilities_v.log(), torch.from_numpy(noise.locate(0, 0, 20_000)))
    shares_v = torch.bincount(drawn_n.argmax(dim=1), minlength=4) / len(drawn_n)
    expected_v = (probabilities_v.log() / temperature).softmax(dim=0)
    torch.testing.assert_close(shares_v, expected_v, atol=0.015, rtol=0)
    assert shares_v[2] == 0


def test_noise_depends_on_run_round_sample_rollout_and_position_alone() -> None:
    def read(run: RunId, index: int, sample: int, rollout: int, length: int = 2) -> list[float]:
        noise = Noise(run, index, 8, CPU)
        return noise.read(torch.from_numpy(noise.locate(sample, rollout, length)))[:2, 0].tolist()

    keys = [
        (RUN, 0, 0, 0),
        (RunId(b"1" * 32), 0, 0, 0),
        (RUN, 1, 0, 0),
        (RUN, 0, 1, 0),
        (RUN, 0, 0, 1),
    ]
    assert len({value for key in keys for value in read(*key)}) == 2 * len(keys)
    assert read(RUN, 0, 0, 0, length=9) == read(*keys[0])


def open_model(kind: str, folder: Path) -> Transformer:
    if kind in ("dense", "moe"):
        return initial_model(tiny_config(num_experts=8 if kind == "moe" else 0, max_seq_len=64), 0)
    config = make_pretrained_run(folder, kind, lora=0 if kind == "gpt2" else 4)
    places = {"base": str(folder / "known")} if config.model.lora.rank else {}
    return open_training_state(
        make_setup(folder, config, 0, data_dir=folder / "tokens", **places)
    ).model


@pytest.mark.ci_cases("dense", "qwen3")
@pytest.mark.parametrize("kind", ["dense", "moe", "qwen3", "gpt2", "qwen3_5_text", "gemma3_text"])
def test_cached_rollouts_equal_those_of_plain_forward_passes(kind: str, tmp_path: Path) -> None:
    torch.manual_seed(0)
    model = open_model(kind, tmp_path)
    sampler, vocab_size = CachedSampler(model), model.config.vocab_size
    decoding = Decoding(Noise(RUN, 3, vocab_size, CPU), range(vocab_size // 8), temperature=0.7)
    prompts = [Prompt(at, np.arange(1, 2 + 3 * at) + at, 9 - at, count=at + 1) for at in range(3)]
    sampler.sample(prompts, decoding)
    with torch.no_grad():  # the sampler must see later weights
        for parameter in model.parameters():
            parameter.add_(torch.randn(parameter.shape), alpha=0.2)
    accumulate_gradients(model, as_text(torch.tensor([[mark_begin(1), 2, mark_begin(3), 4, 5]])))

    rollouts, expected = sampler.sample(prompts, decoding), []
    for prompt, rollout in ((p, rollout) for p in prompts for rollout in range(p.count)):
        tokens = prompt.tokens.tolist()
        for window in decoding.noise.locate(prompt.sample, rollout, prompt.max_new_tokens):
            with torch.no_grad():
                logits_1v = model(torch.tensor([tokens]))[:, -1]
            tokens.append(int(decoding.score(logits_1v, torch.tensor([window])).argmax()))
            if tokens[-1] in decoding.stop_tokens:
                break
        expected.append(tokens[len(prompt.tokens) :])
    assert [rollout.tolist() for rollout in rollouts] == expected
    assert len({*map(len, expected)}) > 1, "some have left the batch early"


@pytest.mark.ci_cases("llama", "gemma3_text", "qwen3_5_text")
@pytest.mark.parametrize("family", [*FAMILIES, *UNTIERED_FAMILIES, *LORA_FAMILIES, "gemma4"])
def test_static_cache_gives_the_tokens_of_the_dynamic_one(family: str, tmp_path: Path) -> None:
    store_pretrained_model(tmp_path, family)
    base = open_checkpoint(tmp_path)
    if family in FAMILIES or family in UNTIERED_FAMILIES:
        model = model_from_state(base.config, base.read_state())
    else:
        config = base.config.model_copy(update={"lora": LoRAConfig(rank=4), "max_tier": 0})
        model = adapted_model(config, initial_state(config, 0), base.read_tensor)
    sampler, vocab_size = CachedSampler(model), model.config.vocab_size
    decoding = Decoding(Noise(RUN, 3, vocab_size, CPU), range(vocab_size // 16))
    # Sliding windows have 8 tokens, so one batch begins inside the window and one beyond it.
    batches = [
        [Prompt(at, np.arange(1, shortest + 2 * at), 14 - at, count=3) for at in range(2)]
        for shortest in (3, 11)
    ]

    def sample() -> list[list[int]]:
        return [each.tolist() for prompts in batches for each in sampler.sample(prompts, decoding)]

    dynamic = sample()
    with patch.object(sampling, "_STATIC_DEVICES", ("cpu",)):
        assert sample() == dynamic
        cache = sampling._open_cache(sampler._decoder.config, 4, CPU)
    assert (cache is None) == family.startswith("qwen3_5"), "only recurrent layers have none"
    assert len({*map(len, dynamic)}) > 1, "some have left the batch early"
