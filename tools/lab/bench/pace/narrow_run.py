"""A run of `run create`, with an adapter of real size on a base model of next to none.

The base has the real one's layers, but only 16 hidden features. Rank and FFN width are chosen so
that the adapter has as many tensors and parameters, and is cut into about as many stripes.
"""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from lab.bench.pace.workloads import ADAPTER, LINKS, MUON_STEP_S, STEP_SAMPLES, Adapter, Workload
from lab.text import read_speeches
from psyche_p2p.runs.creation import create
from psyche_p2p.runs.creation.measure import Measurement, measure_model
from psyche_p2p.runs.creation.request import LENGTH_KEY, Choices, Dataset, Request

RANK = 16
_HIDDEN_SIZE = 16
_LENGTH = 16
_HELDOUT_FRACTION = 0.0002
"""A few samples. The first evaluation is real, and the usual number would take the CPU 20 s."""
_END = "<|endoftext|>"
_LOOPBACK_MBIT = 100_000.0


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


def create_run(workload: Workload, seed: int, work: Path) -> create.CreatedRun:
    """Create the default run in `work`, for a GPU of the workload's pace beside this CPU."""
    _write_base(ADAPTER, seed, work / "base")
    text = work / "speeches.txt"
    text.write_bytes(read_speeches(range(2010, 2021)))
    choices = Choices(
        tokens=workload.steps * STEP_SAMPLES * _LENGTH,
        changes={LENGTH_KEY: _LENGTH, "run.seed": seed, "data.heldout_fraction": _HELDOUT_FRACTION},
        link_mbit=LINKS[workload.link] or _LOOPBACK_MBIT,
    )
    request = Request(
        out=work / "run",
        source=Dataset(str(text)),
        pretrained=str(work / "base"),
        lora_rank=RANK,
        trainers=workload.machines,
        choices=choices,
    )

    def measure(*arguments: Any) -> Measurement:
        host = measure_model(*arguments)
        return replace(host, is_on_cpu=False, sample_s=workload.sample_s, step_s=MUON_STEP_S)

    with patch.object(create, "measure_model", measure):
        run = create.make_run(request)
    steps = run.config.optimizer.steps_per_round
    assert run.config.rounds.global_batch_size == steps * STEP_SAMPLES, "the pace is a step's"
    return run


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
