"""Compare the speed of `generate` with that of transformers, and time the commands' silences.

Both generate the same number of tokens greedily from the same weights in float32, in turns. The
figure is the median ratio of tokens per CPU second. Then `generate`, `eval` and `checkpoint merge`
run as commands, the first and last with a LoRA adapter, and the longest time without output is
reported for each.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import click
import torch

from lab.bench.report import median_ratio, report
from psyche_p2p.config import LoRAConfig
from psyche_p2p.model.checkpoint.peft import write_adapter
from psyche_p2p.model.nn.generation import Sampling
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.runs import infer

_PROMPT = "The history of lighthouses begins in antiquity. The first"


@click.command(help=__doc__, epilog="Example: tools/bench generate --tokens 40 --repeats 3")
@click.option("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", show_default=True)
@click.option("--tokens", default=100, show_default=True)
@click.option("--repeats", default=5, show_default=True)
def bench(model: str, tokens: int, repeats: int) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    torch.set_num_threads(1)
    folder = infer.find_checkpoint(model).folder
    ours, tokenizer = infer.load_checkpoint(folder), AutoTokenizer.from_pretrained(folder)
    theirs: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    ours_s, theirs_s = [], []
    for count in (2, *[tokens] * repeats):  # the first turn warms up
        began_s = time.process_time()
        ids = infer.generate(ours, _PROMPT, max_new_tokens=count, sampling=Sampling(0)).token_ids
        between_s, inputs = time.process_time(), tokenizer(_PROMPT, return_tensors="pt")
        expected = theirs.generate(**inputs, max_new_tokens=count, do_sample=False)[0].tolist()
        ours_s.append(between_s - began_s)
        theirs_s.append(time.process_time() - between_s)
        if list(ids) != expected:
            raise click.ClickException("the two texts differ, or end early: use fewer --tokens")
    speeds = {"ours": tokens / min(ours_s[1:]), "transformers": tokens / min(theirs_s[1:])}
    report("generate.speed", median_ratio(theirs_s[1:], ours_s[1:]), "x", tokens_per_cpu_s=speeds)
    with tempfile.TemporaryDirectory() as scratch:
        adapter, text = Path(scratch) / "adapter", Path(scratch) / "text.txt"
        config = ours.model.config.model_copy(update={"lora": LoRAConfig(rank=8)})
        write_adapter(adapter, config, initial_state(config, 0), model, {})
        text.write_text(_PROMPT * 20)
        _report_silence("generate", adapter, "--chat", "--prompt", _PROMPT, "--tokens", 10)
        _report_silence("eval", model, "--data", text)
        _report_silence("checkpoint", "merge", adapter, model, Path(scratch) / "merged")


def _report_silence(*arguments: object) -> None:
    command = [sys.executable, "-m", "psyche_p2p.cli", *map(str, arguments)]
    times_s, output = [time.monotonic()], b""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        assert process.stdout is not None
        while piece := os.read(process.stdout.fileno(), 1 << 16):
            times_s.append(time.monotonic())
            output += piece
    if process.returncode:
        raise click.ClickException(output.decode(errors="replace"))
    silence_s = max(later - earlier for earlier, later in pairwise([*times_s, time.monotonic()]))
    report(f"{arguments[0]}.silence", silence_s, "s", total_s=times_s[-1] - times_s[0])
