"""LoRA runs: peers agree in either quantization, and the result loads in peft."""

import json
import os
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner
from lab.trainer.commands import make_apply, make_train
from safetensors.torch import load_file, save_file

from psyche_p2p.cli.model.checkpoint import merge
from psyche_p2p.cli.model.inference import evaluate_checkpoint
from psyche_p2p.common.errors import ModelError, ResourceError
from psyche_p2p.config import Quantization, RunConfig
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.member.inputs import Roots
from psyche_p2p.model.checkpoint.base_model import load_merged
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.model.spec.tokenizer_files import make_byte_tokenizer_files
from psyche_p2p.runs.creation.lora_defaults import with_quantization
from psyche_p2p.training.ipc.messages import Evaluate, Save
from psyche_p2p.training.state import open_training_state, settle_setup
from psyche_p2p.training.trainer import Trainer
from tests.support.model.pretrained_models import LORA_FAMILIES, MULTIMODAL, make_pretrained_run
from tests.support.training.teams import make_setup

TOKENS = torch.arange(20)[None]


def make_trainer(folder: Path, config: RunConfig, number: int = 0) -> Trainer:
    setup = make_setup(
        folder,
        config,
        tier=0,
        peer=Identity.from_seed(bytes([number]) * 32).peer_id,
        device="cpu",
        micro_batch=4,
        data_dir=folder / "tokens",
        base=str(folder / "known"),
    )
    return Trainer(open_training_state(setup), lambda _: None)


def train(trainers: list[Trainer], rounds: int) -> set[Roots]:
    """Train rounds of one sample per trainer, and return the set of final roots."""
    roots, rate = set[Roots](), learning_rate_to_bits(1e-2)
    for number in range(rounds):
        at = number * len(trainers)
        trained = [
            trainer.train(make_train(number, at + place, at + place + 1, rate))
            for place, trainer in enumerate(trainers)
        ]
        blobs = tuple(result.commitment.blob_hash for result in trained)
        roots = {trainer.apply(make_apply(number, blobs, rate)).roots for trainer in trainers}
    return roots


_FAMILIES = {"llama", "gemma3_text", "gemma4", "qwen3_moe"}
if os.environ.get("PSYCHE_TEST_SAMPLES") == "long":
    _FAMILIES |= {*MULTIMODAL, *LORA_FAMILIES}


@pytest.mark.ci_cases("llama", "qwen3_moe")
@pytest.mark.parametrize("family", sorted(_FAMILIES))
def test_peers_get_the_same_adapters_which_depend_on_the_runs_quantization(
    tmp_path: Path, family: str
) -> None:
    created = make_pretrained_run(tmp_path, family, lora=4)
    first = initial_roots(created)[-1]
    results: set[Roots] = {(first,)}
    for quantization in Quantization:
        config = with_quantization(created, quantization)
        trainers = [make_trainer(tmp_path, config, number) for number in range(2)]
        assert {trainer.ready(0.0).roots for trainer in trainers} == {(first,)}
        (roots,) = train(trainers, rounds=2)
        assert roots not in results
        results.add(roots)


def test_adapters_load_in_peft_and_merge_into_the_base(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    config = make_pretrained_run(tmp_path, "qwen3", lora=4)
    trainer = make_trainer(tmp_path, config)
    train([trainer], rounds=2)
    taken, merged = tmp_path / "taken", tmp_path / "merged"
    trainer.save(Save(str(taken)))
    assert (taken / "chat_template.jinja").exists()
    arguments = [str(taken), str(tmp_path / "known"), str(merged)]
    result = CliRunner().invoke(merge, arguments)
    assert result.exit_code == 0, result.output
    ours = load_merged(taken)(TOKENS)
    known, whole = (
        AutoModelForCausalLM.from_pretrained(tmp_path / name) for name in ("known", "merged")
    )
    torch.testing.assert_close(whole(TOKENS).logits, ours)
    assert (known(TOKENS).logits - ours).abs().max() > 0.1
    trainer.evaluate(Evaluate(samples=1))  # loads the master weights over the lookahead weights
    trained = trainer._state.model
    torch.testing.assert_close(trained(TOKENS), ours, rtol=1e-3, atol=1e-3)
    peft = pytest.importorskip("peft")
    theirs = peft.PeftModel.from_pretrained(known, taken)
    torch.testing.assert_close(theirs(TOKENS).logits, ours, rtol=1e-3, atol=1e-3)
    data = ["--data", str(tmp_path / "run" / "run.toml"), "--data-dir", str(tmp_path / "tokens")]
    result = CliRunner().invoke(
        evaluate_checkpoint, [str(taken), *data, "--samples", "2", "--json"]
    )
    losses = json.loads(result.stdout)
    assert losses["model"][0]["loss"] < losses["base"][0]["loss"]


def test_loss_on_general_text_follows_the_weights(tmp_path: Path) -> None:
    config = make_pretrained_run(tmp_path, "llama", lora=4)
    trainer = make_trainer(tmp_path, config)
    assert trainer.evaluate(Evaluate(1, has_general_text=True)).general_loss is None, (
        "its tokenizer is invalid"
    )
    tokenizer = json.loads(make_byte_tokenizer_files()["tokenizer.json"])
    (tmp_path / "known" / "tokenizer.json").write_text(json.dumps(tokenizer, indent=1))
    before = trainer.evaluate(Evaluate(1, has_general_text=True))
    train([trainer], rounds=1)
    after = trainer.evaluate(Evaluate(1, has_general_text=True))
    assert before.general_loss is not None
    assert after.general_loss is not None
    assert 0 < before.general_loss != after.general_loss != after.losses[0]


def test_modified_base_model_is_refused(tmp_path: Path) -> None:
    config = make_pretrained_run(tmp_path, "qwen3", lora=4)
    path = tmp_path / "known" / "model.safetensors"
    tensors = load_file(path)
    tensors["model.norm.weight"][0] += 1
    save_file(tensors, path)
    with pytest.raises(ModelError, match=r"is not this run's base model: model.safetensors"):
        make_trainer(tmp_path, config)


def test_lora_on_several_devices_is_refused(tmp_path: Path) -> None:
    config = make_pretrained_run(tmp_path, "qwen3", lora=4)
    with pytest.raises(ResourceError, match="needs a single device"):
        settle_setup(make_setup(tmp_path, config, 0, device="cpu,cpu"))
