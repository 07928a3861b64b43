"""Runs of the Python API with real peers: DPO on a real model, and parity with TRL alone."""

from __future__ import annotations

import json
import random
from pathlib import Path

import pytest
from lab.text import read_speeches

import psyche_p2p
from tests.support.model.chat_model import write_chat_model, write_rows
from tests.support.scripts import PEER_SCRIPT, starting

_TRAINER = """
import sys
import psyche_p2p
from datasets import load_dataset
from peft import LoraConfig
from transformers import set_seed
from trl import SFTConfig, SFTTrainer

model, data, machines, rank = *sys.argv[1:3], *map(int, sys.argv[3:])
rows = load_dataset("json", data_files=data, split="train").train_test_split(256, seed=0)
set_seed(0)
recipe = dict(max_steps=150, learning_rate=3e-3, warmup_steps=10, max_length=48, bf16=False)
recipe |= dict(train_sampling_strategy="sequential", gradient_checkpointing=False)
trainer = SFTTrainer(
    model,
    SFTConfig("out", per_device_train_batch_size=32 // machines, **recipe),
    train_dataset=rows["train"].shard(machines, rank, contiguous=False),
    eval_dataset=rows["test"],
    peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
)
print("before:", trainer.evaluate()["eval_loss"])
if machines > 1:
    psyche_p2p.attach(trainer, machines=machines)
trainer.train()
print("after:", trainer.evaluate()["eval_loss"])
"""


def test_three_peers_teach_smollm2_a_preference_and_pass_their_audits(tmp_path: Path) -> None:
    numbers = [random.Random(seed).sample(range(10, 100), 2) for seed in range(900)]
    pairs = [
        {"prompt": f"max({a}, {b}) = ", "chosen": str(max(a, b)), "rejected": str(min(a, b))}
        for a, b in set(map(tuple, numbers))
    ]
    run = psyche_p2p.create_run(
        tmp_path / "run",
        model="HuggingFaceTB/SmolLM2-135M-Instruct",
        data=write_rows(tmp_path / "pairs.jsonl", pairs),
        lora_rank=8,
        sequence_length=32,
        batch_size=9,
        tokens=20 * 9 * 32,
        learning_rate=5e-4,
        trainers=3,
        settings={"committee.audit_fraction": 0.25},
    )
    (script := tmp_path / "peer.py").write_text(PEER_SCRIPT)
    with starting(tmp_path) as start:
        host = start("host", script, run.path)
        assert host.code
        code = psyche_p2p.Run(run.path, tmp_path / "host" / "home").invite(uses=2)
        peers = [host, *(start(name, script, code) for name in ("second", "third"))]
        for peer in peers:
            peer.finish()
    shares = [float(p.read(r'"heldout_reward/kind=accuracy": ([\d.]+)')) for p in peers]
    lines = [line for peer in peers for line in peer.log.read_text().splitlines()]
    audits = [
        json.loads(line.split("audit_result ")[1]) for line in lines if "audit_result " in line
    ]
    print(shares, [round(audit["distance"], 4) for audit in audits])  # noqa: T201
    assert sum(shares) / len(shares) >= 0.9
    assert {audit["verdict"] for audit in audits} == {"pass"}
    assert "reward accuracy" in (tmp_path / "run" / "report.html").read_text()


def test_two_attached_trainers_reach_the_loss_of_one_alone(tmp_path: Path) -> None:
    """Each step has the same rows on both sides: their order alone moves the loss by 0.02."""
    model = write_chat_model(tmp_path / "model")
    sentences = " ".join(read_speeches(range(1950, 2000)).decode().split()).split(". ")
    data = write_rows(tmp_path / "speeches.jsonl", ({"text": text} for text in sentences))
    (script := tmp_path / "sft.py").write_text(_TRAINER)
    with starting(tmp_path) as start:
        alone = start("alone", script, model, data, 1, 0)
        host = start("host", script, model, data, 2, 0)
        guest = start("guest", script, model, data, 2, 1, code=host.code)
        for machine in (alone, host, guest):
            machine.finish()
    before, reference = (float(alone.read(rf"{when}: (\S+)")) for when in ("before", "after"))
    together = float(guest.read(r"after: (\S+)"))
    print(before, reference, together)  # noqa: T201
    assert reference < before - 0.5
    assert together == pytest.approx(reference, abs=0.01)
