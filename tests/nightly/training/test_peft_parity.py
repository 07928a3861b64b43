"""Peers that train LoRA with `adamw` follow peft with `torch.optim.AdamW`."""

from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from lab.simulate_training import Setting, Simulation, make_config
from lab.text import make_samples
from peft import LoraConfig, get_peft_model, set_peft_model_state_dict
from transformers import AutoModelForCausalLM

from psyche_p2p.config import LoRAConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.data.tokens import READ_ONLY
from psyche_p2p.model.checkpoint.base_model import describe_base
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.nn.loss import split_tokens
from psyche_p2p.runs.creation.defaults import LORA_OPTIMIZER
from tests.support.model.pretrained_models import store_pretrained_model

_MAX_DISTANCE = 0.003
_BATCHES = (3, 2, 1)
_ROUNDS = 16
_LENGTH = 64
_HELDOUT_SAMPLES = 32
_CHANGES = {
    "optimizer.name": LORA_OPTIMIZER,
    "schedule.learning_rate": 3e-3,
    "data.heldout_fraction": 0.05,
    # These three make the run what DDP would compute.
    "optimizer.bits": 8,
    "optimizer.overlap": False,
    "optimizer.max_grad_norm": 0.0,
}


def make_setting(base: Path) -> Setting:
    """Return a LoRA run of a small Llama, whose samples predict 1 to 50 of their tokens."""
    vocab_size = store_pretrained_model(base, "llama").config.vocab_size
    places = np.arange(20_000)
    is_masked = (places // 50 % 3 > 0) & (places % 64 > 1)
    tokens = (places * places // 640 % 23) % vocab_size + READ_ONLY * is_masked
    checkpoint = open_checkpoint(base)
    lora = LoRAConfig(rank=8, alpha=16, files=describe_base(checkpoint))
    model = checkpoint.config.model_copy(update={"lora": lora, "max_tier": 0})
    config = make_config(model, _LENGTH, _ROUNDS * sum(_BATCHES), 0, {})
    config = with_changes(config, _CHANGES)
    samples = make_samples(tokens, config.data)
    return Setting(config, samples, _BATCHES, pretrained=checkpoint.read_state())


def compute_loss(model: torch.nn.Module, tokens_bt: torch.Tensor) -> torch.Tensor:
    inputs_bt, targets_bt = split_tokens(tokens_bt)
    logits_btv = model(input_ids=inputs_bt, use_cache=False).logits
    return F.cross_entropy(logits_btv.flatten(0, 1), targets_bt.flatten())


def train_with_peft(model: torch.nn.Module, setting: Setting) -> None:
    config = setting.config.optimizer
    optimizer = torch.optim.AdamW(
        [parameter for parameter in model.parameters() if parameter.requires_grad],
        betas=(config.adam_beta1, config.adam_beta2),
        eps=config.adam_epsilon,
        weight_decay=config.weight_decay,
    )
    for index in range(setting.rounds):
        optimizer.zero_grad()
        torch.autograd.backward(compute_loss(model, torch.cat(setting.load_batches(index))))
        optimizer.param_groups[0]["lr"] = setting.compute_rate(index)
        optimizer.step()


def test_three_unequal_peers_on_masked_samples_follow_peft(tmp_path: Path) -> None:
    setting = make_setting(tmp_path)
    lora = setting.config.model.lora
    adapters = LoraConfig(r=lora.rank, lora_alpha=lora.alpha, target_modules="all-linear")
    base = AutoModelForCausalLM.from_pretrained(tmp_path, dtype="float32")
    baseline = get_peft_model(base, adapters)
    heldout_bt = torch.from_numpy(setting.samples.heldout_samples(0, _HELDOUT_SAMPLES))

    @torch.no_grad()
    def measure_loss() -> float:
        return float(compute_loss(baseline, heldout_bt))

    def load_adapters(model: torch.nn.Module) -> None:
        adapters = {f"base_model.model.{name}": value for name, value in model.named_parameters()}
        set_peft_model_state_dict(baseline, adapters)

    load_adapters(Simulation(setting).run())
    peers_loss = measure_loss()
    load_adapters(setting.make_model())  # peft starts from the peers' initial adapters
    initial_loss = measure_loss()
    train_with_peft(baseline, setting)
    peft_loss = measure_loss()
    assert peft_loss < initial_loss - 0.3
    assert abs(peers_loss - peft_loss) <= _MAX_DISTANCE
