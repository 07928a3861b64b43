"""A run of `run create`, with an adapter of real size on a base model of next to none.

The base has the real one's layers, but only 16 hidden features. Rank and FFN width are chosen so
that the adapter has as many tensors and parameters, and is cut into about as many stripes.
"""

from __future__ import annotations

import json
import shutil
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import torch

from lab.bench.pace.workloads import BATCH, ROUNDS, Adapter, Workload
from lab.text import read_speeches
from psyche_p2p.common.files import write_atomically
from psyche_p2p.config import load_run_config
from psyche_p2p.node.options import RUN_FILE
from psyche_p2p.node.storage.capacity import estimate_written_bytes
from psyche_p2p.runs.creation.create import make_run
from psyche_p2p.runs.creation.measure import Measurement
from psyche_p2p.runs.creation.request import BATCH_KEY, LENGTH_KEY, Choices, Dataset, Request
from psyche_p2p.runs.creation.speedup import Overheads, predict_speedup

RANK = 16
_HIDDEN_SIZE = 16
_LENGTH = 16
_HELDOUT_FRACTION = 0.0002
"""A few samples. Evaluations are not paced, and the usual number would take the CPU 20 s."""
_END = "<|endoftext|>"
_LOOPBACK_MBIT = 100_000.0


@dataclass(frozen=True, slots=True)
class Plan:
    """What `run create` predicts for two machines."""

    speedup: float
    written_bytes: int
    """By each of them in a round."""


@dataclass(frozen=True, slots=True)
class NarrowRun:
    """A run that has not been founded, and what `run create` has measured for its plan."""

    folder: Path
    base: Path
    measured: Measurement

    def predict(self, workload: Workload, link_mbit: float | None) -> Plan:
        """Return the plan's prediction for the rounds of two machines with the workload's pace."""
        config = load_run_config(self.folder / RUN_FILE)
        paced = replace(self.measured, sample_s=workload.sample_s, is_on_cpu=False)
        predicted = predict_speedup(
            config, paced, (1.0, 1.0), link_mbit or _LOOPBACK_MBIT, Overheads()
        )
        return Plan(predicted.token_speedup, estimate_written_bytes(config, 2, predicted.bits))


def describe_base(adapter: Adapter) -> dict[str, int]:
    """Return the sizes of the base model, as its `LlamaConfig` names them."""
    # A layer has 14 factors. Three are as long as the FFN is wide, the others as the hidden size.
    lengths = adapter.count_layer_parameters() // RANK
    return {
        "vocab_size": 257,
        "hidden_size": _HIDDEN_SIZE,
        "intermediate_size": (lengths - 11 * _HIDDEN_SIZE) // 3,
        "num_hidden_layers": adapter.layers,
        "num_attention_heads": 1,
    }


def create_run(adapter: Adapter, seed: int, work: Path) -> NarrowRun:
    """Create a run in `work`, unless that holds one already."""
    folder = work / "run"
    base = work / "base"
    noted = work / "measured.json"
    if not noted.exists():
        shutil.rmtree(work, ignore_errors=True)
        _write_base(adapter, seed, base)
        text = work / "speeches.txt"
        text.write_bytes(read_speeches(range(2010, 2021)))
        # A given batch size never grows, so a round stays one step of the rivals.
        changes: dict[str, float] = {BATCH_KEY: BATCH, LENGTH_KEY: _LENGTH, "run.seed": seed}
        changes["data.heldout_fraction"] = _HELDOUT_FRACTION
        request = Request(
            out=folder,
            source=Dataset(str(text)),
            pretrained=str(base),
            lora_rank=RANK,
            choices=Choices(tokens=ROUNDS * BATCH * _LENGTH, changes=changes),
        )
        write_atomically(noted, json.dumps(asdict(make_run(request).summary.measured)).encode())
    return NarrowRun(folder, base, Measurement(**json.loads(noted.read_text())))


def _write_base(adapter: Adapter, seed: int, folder: Path) -> None:
    """Write a random Llama with a token for each byte."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM  # seconds, which a kept run spares

    torch.manual_seed(seed)
    LlamaForCausalLM(LlamaConfig(**describe_base(adapter))).save_pretrained(folder)
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({letter: i for i, letter in enumerate(letters)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([_END])
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": _END}))
