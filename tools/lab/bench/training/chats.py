"""Measure the CPU time of preparing chats against `datasets.map`, and their padding.

Both sides read one file of chats that are cut from real prose, and use the model's tokenizer and
template. Ours also finds the loss mask, packs and hashes, and its time includes one start of the
template's sandbox. The bound is on `map` row by row, which is what TRL's trainers call.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
import psutil

from lab.bench.report import check_bounds, check_option, report
from lab.text import make_chats
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.data.prepare.encoders import load_encoder
from psyche_p2p.data.prepare.preparation import plan_preparation, prepare
from psyche_p2p.data.tokens import READ_ONLY, TOKENIZER
from psyche_p2p.model.checkpoint.pretrained import find_model

_SAMPLE_TOKENS = 1024
_MAX_TIME_RATIO = 1.2
_MAX_PADDING = 0.04


@click.command(help=__doc__, epilog="Example: tools/bench chats --check")
@click.option(
    "--model",
    default="HuggingFaceTB/SmolLM2-135M-Instruct",
    show_default=True,
    help="The model whose tokenizer and chat template are used.",
)
@click.option("--chats", "count", default=5000, show_default=True, help="The number of chats.")
@click.option("--repeats", default=2, show_default=True, help="How often each side is timed.")
@click.option("--seed", default=0, show_default=True, help="The random seed.")
@check_option
def bench(model: str, count: int, repeats: int, seed: int, check: bool) -> ExitCode:
    folder = find_model(model)
    with TemporaryDirectory() as temporary:
        path = Path(temporary, "chats.jsonl")
        lines = (json.dumps({"messages": chat}) + "\n" for chat in make_chats(count, seed))
        path.write_text("".join(lines))
        out = Path(temporary, "tokens")
        ours_s = by_row_s = batched_s = 0.0
        for _ in range(repeats):  # in turns, so that all see the same noise
            ours_s += _time_cpu(lambda: _prepare(path, folder, out)) / repeats
            by_row_s += _time_map(path, folder, is_batched=False) / repeats
            batched_s += _time_map(path, folder, is_batched=True) / repeats
        tokens = np.concatenate([np.fromfile(file, "<u4") for file in out.glob("*.bin")])
    padding = float(np.mean(tokens == READ_ONLY))  # a masked token 0
    for name, time_s in (("ours", ours_s), ("map", by_row_s), ("map_batched", batched_s)):
        report(f"chats.{name}", round(1000 * time_s / count, 2), "CPU ms per chat")
    report("chats.ratio", round(ours_s / by_row_s, 2), to_batched=round(ours_s / batched_s, 2))
    chat_tokens = round((1 - padding) * len(tokens) / count)
    report("chats.padding", round(padding, 4), tokens_a_chat=chat_tokens)
    is_met = {"time": ours_s <= _MAX_TIME_RATIO * by_row_s, "padding": padding <= _MAX_PADDING}
    return check_bounds(is_met, check)


def _prepare(path: Path, model: Path, out: Path) -> None:
    plan = plan_preparation([path], load_encoder(model / TOKENIZER, separator=None))
    prepare(replace(plan, sample_tokens=_SAMPLE_TOKENS), out, again=True)


def _time_map(path: Path, model: Path, *, is_batched: bool) -> float:
    """Return the CPU seconds of reading and tokenizing with `datasets`, without any import."""
    import datasets
    from transformers import AutoTokenizer

    datasets.disable_progress_bars()
    tokenizer = AutoTokenizer.from_pretrained(model)

    def tokenize(rows: Any) -> dict[str, Any]:
        return {"input_ids": tokenizer.apply_chat_template(rows["messages"], return_dict=False)}

    def run() -> None:
        with TemporaryDirectory() as cache:
            rows = datasets.Dataset.from_json(str(path), cache_dir=cache)
            # With a fingerprint given, `map` spends no time on hashing the tokenizer.
            rows.map(tokenize, batched=is_batched, remove_columns="messages", new_fingerprint="ids")

    return _time_cpu(run)


def _time_cpu(action: Callable[[], None]) -> float:
    """Return the CPU seconds that an action takes in this process and all its children."""
    began_s = _read_cpu_s()
    action()
    return _read_cpu_s() - began_s


def _read_cpu_s() -> float:
    process = psutil.Process()
    times = [each.cpu_times() for each in (process, *process.children(recursive=True))]
    return float(sum(t.user + t.system + t.children_user + t.children_system for t in times))
