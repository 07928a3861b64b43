"""`psyche-peer eval` and `generate`: measure a checkpoint's held-out loss, and continue a text."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice, takewhile
from pathlib import Path
from typing import Any

import click
import numpy as np
import torch
from torch import Tensor

from psyche_p2p.cli.options import PATH, allow_host_option, with_options
from psyche_p2p.config import DataConfig, load_run_config
from psyche_p2p.data.load import Downloads, load_samples
from psyche_p2p.data.manifest import make_manifest
from psyche_p2p.data.prepare.encoders import ChatTemplate, load_tokenizer
from psyche_p2p.data.samples import Samples, SampleSource, TokenSamples, load_builtin_samples
from psyche_p2p.errors import DataError
from psyche_p2p.files import storage_error
from psyche_p2p.ids import BatchInterval, Tier
from psyche_p2p.model.checkpoint.base_model import find_tokenizer, load_folded
from psyche_p2p.model.checkpoint.peft import is_adapter
from psyche_p2p.model.checkpoint.reader import (
    LoadPlan,
    LoadStrategy,
    load_model,
    open_checkpoint,
    plan_load,
)
from psyche_p2p.model.nn.inference import Sampling, TierLoss, evaluate, generate
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.tokenizer_files import are_for_chats, read_companions, read_ends
from psyche_p2p.node.options import TOKENS_FOLDER

_BYTE_VALUES = 256
_BUILTIN = "builtin:stdlib"
_SAMPLES_AT_ONCE = 8
_LABEL_WIDTH = 19
_MIN_BOX_WIDTH = 66
_NOT_EQUAL = "\N{NOT EQUAL TO}"


_checkpoint_options = with_options(
    click.option("--checkpoint", "folder", type=PATH, required=True, metavar="DIR"),
    click.option(
        "--matformer-tier", "tier", type=click.IntRange(min=0), help="Default: the largest."
    ),
    click.option(
        "--matformer-load-strategy",
        "strategy",
        type=click.Choice([strategy.value for strategy in LoadStrategy]),
        default="auto",
        show_default=True,
        help="What the checkpoint is: found out, a full model, or already a slice.",
    ),
)


@click.command(epilog="Example: psyche-peer eval --checkpoint nano --data configs/nano.toml")
@_checkpoint_options
@click.option(
    "--data",
    "source",
    required=True,
    metavar="SOURCE",
    help="A run's TOML file, a text file (read as bytes, all of it), or builtin:stdlib.",
)
@click.option(
    "--data-dir",
    type=PATH,
    help="Where a run's data is.  [default: what `run create` put beside its file]",
)
@allow_host_option
@click.option(
    "--samples",
    "most",
    type=click.IntRange(min=1),
    default=256,
    show_default=True,
    help="Evaluate on at most this many samples.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def evaluate_checkpoint(
    folder: Path,
    tier: int | None,
    strategy: str,
    source: str,
    data_dir: Path | None,
    allowed_hosts: tuple[str, ...],
    most: int,
    as_json: bool,
) -> None:
    """Measure held-out loss (nats a token) and perplexity at every tier the checkpoint can run.

    Of a run's data and of the built-in text, only samples that training never sees are used.
    """
    model = _load(folder, tier, strategy, is_brief=False)
    if data_dir is None and source.endswith(".toml"):
        beside = Path(source).with_name(TOKENS_FOLDER)
        data_dir = beside if beside.is_dir() else None
    samples = _load_samples(source, data_dir, Downloads(allowed_hosts=allowed_hosts), model, folder)
    count = min(most, samples.count)
    steps = -(-count // _SAMPLES_AT_ONCE)
    with click.progressbar(length=steps, label="evaluating", file=sys.stderr) as bar:
        losses = evaluate(model, _batches(samples, count), on_batch=lambda: bar.update(1))
    if as_json:
        click.echo(json.dumps({"tiers": [_values(loss) for loss in losses]}))
        return
    for loss in losses:
        click.echo(
            f"tier {loss.tier}: loss {loss.loss:.4f}, perplexity {loss.perplexity:.3f} "
            f"({loss.token_count} tokens)"
        )


@click.command(
    epilog='Example: psyche-peer generate --checkpoint nano --prompt "def main(" --tokens 200'
)
@_checkpoint_options
@click.option("--prompt", help="Text to continue.")
@click.option(
    "--chat",
    is_flag=True,
    help="Answer, as a model made for chats: the prompt or, without one, whatever you type, line "
    "by line.",
)
@click.option("--prompt-ids", metavar="ID,ID,...", help="Token ids to continue instead of text.")
@click.option(
    "--tokenizer",
    type=PATH,
    help="A Hugging Face tokenizer.json, if the checkpoint has none and its tokens are not bytes.",
)
@click.option(
    "--tokens", "count", type=click.IntRange(1, 1_000_000), default=200, show_default=True
)
@click.option("--temperature", type=float, default=0.8, show_default=True, help="0: the likeliest.")
@click.option("--top-k", type=int, default=0, show_default=True, help="0: off.")
@click.option("--top-p", type=float, default=1.0, show_default=True, help="1: off.")
@click.option("--seed", type=click.IntRange(min=0), default=0, show_default=True)
def generate_text(
    folder: Path,
    tier: int | None,
    strategy: str,
    prompt: str | None,
    chat: bool,
    prompt_ids: str | None,
    tokenizer: Path | None,
    count: int,
    **sampling: Any,
) -> None:
    """Write a continuation to standard output as it is made: the same for the same seed.

    It ends after --tokens, or when the model says that it is done.
    """
    if chat and prompt_ids is not None:
        raise click.UsageError("--chat takes words, not --prompt-ids")
    if not chat and (prompt is None) == (prompt_ids is None):
        raise click.UsageError("give either --prompt or --prompt-ids, or talk to it with --chat")
    chosen = Sampling(**sampling)
    model = _load(folder, tier, strategy, is_brief=True)
    if prompt_ids is not None:
        for token in islice(generate(model, _parse_ids(prompt_ids), chosen), count):
            click.echo(token)
        return
    path = tokenizer or find_tokenizer(folder)
    if chat:
        if path is None or not are_for_chats(read_companions(path.parent)):
            cure = "give it a text to continue: --prompt, without --chat"
            raise DataError("this model was not made for chats", cure)
        asked = _read_lines() if prompt is None else [prompt]
        _converse(path, asked, lambda start: islice(generate(model, start, chosen), count))
        return
    assert prompt is not None, "checked above"
    if path is None:
        _require_byte_tokens(model, folder)
        start = list(prompt.encode())
        _write_bytes(chain(start, islice(generate(model, start, chosen), count)))
        return
    known, ends = load_tokenizer(path), read_ends(read_companions(path.parent))
    start = known.encode(prompt).ids
    made = takewhile(lambda token: token not in ends, generate(model, start, chosen))
    _write_words(known, chain(start, islice(made, count)))


def _converse(
    path: Path, asked: Iterable[str], go_on: Callable[[list[int]], Iterator[int]]
) -> None:
    """Answer one thing after the other, knowing what was said before."""
    known, ends = load_tokenizer(path), read_ends(read_companions(path.parent))
    template, said = ChatTemplate(path.parent), []
    for words in asked:
        said.append({"role": "user", "content": words})
        start = known.encode(template.ask(said), add_special_tokens=False).ids
        answer = _write_words(known, takewhile(lambda token: token not in ends, go_on(start)))
        said.append({"role": "assistant", "content": answer})


def _read_lines() -> Iterator[str]:
    """What somebody types, until the end of input."""
    mark = ""
    if sys.stdin.isatty():
        click.echo("Say something. Ctrl-D ends.", err=True)
        mark = "> "
    while True:
        click.echo(mark, err=True, nl=False)
        line = sys.stdin.readline()
        if not line:
            return
        if line.strip():
            yield line.strip()


def _load(folder: Path, tier: int | None, strategy: str, *, is_brief: bool) -> Transformer:
    """The model of a checkpoint; how it was loaded is shown on standard error.

    If that is brief, nothing is said of tiers as long as it is the whole model.
    """
    if is_adapter(folder):
        return load_folded(folder)
    wanted = None if tier is None else Tier(tier)
    plan = plan_load(open_checkpoint(folder), wanted, LoadStrategy(strategy))
    if is_brief and wanted is None and not plan.checkpoint.is_sliced:
        click.echo(f"loading {folder}", err=True)
    else:
        click.echo(summarize_load(plan, in_box=sys.stderr.isatty()), err=True)
    return load_model(plan)


def summarize_load(plan: LoadPlan, *, in_box: bool) -> str:
    """What was loaded, at which tier, and what is odd about it: in a box, or in plain ASCII."""
    checkpoint = plan.checkpoint
    requested = "(not given)" if plan.requested_tier is None else str(plan.requested_tier)
    differs = plan.requested_tier is not None and plan.requested_tier != plan.effective_tier
    share = round(100 * plan.width / plan.stored_width)
    groups = (
        (
            ("Checkpoint", str(checkpoint.folder)),
            ("Load strategy", plan.strategy.value.capitalize()),
            ("Sliced checkpoint", "Yes" if checkpoint.is_sliced else "No"),
        ),
        (
            ("CLI tier", requested),
            ("Effective tier", f"{plan.effective_tier}{f' {_NOT_EQUAL}' if differs else ''}"),
        ),
        (("FFN width", f"{plan.width} / {plan.stored_width} ({share}%)"),),
    )
    lines = [[f"{label + ':':{_LABEL_WIDTH}}{value}" for label, value in group] for group in groups]
    warnings = [f"warning: {warning}" for warning in _load_warnings(plan, differs)]
    if in_box:
        return "\n".join([*_draw_box("MATFORMER CONFIGURATION", lines), *warnings])
    text = "\n".join(["Matformer configuration", *chain(*lines), *warnings])
    return text.replace(_NOT_EQUAL, "!=")


def _load_warnings(plan: LoadPlan, differs: bool) -> Iterator[str]:
    if differs and plan.checkpoint.is_sliced:
        further = plan.effective_tier
        yield f"the checkpoint is already sliced to tier {plan.checkpoint.held_tier}; " + (
            f"it is cut {further} tier(s) further" if further else "it is used as it is"
        )
    if plan.checkpoint.manifest is None:
        yield "the checkpoint has no psyche.json: its contents were not verified"


def _draw_box(title: str, groups: list[list[str]]) -> Iterator[str]:
    inside = max(_MIN_BOX_WIDTH, *(len(line) + 4 for group in groups for line in group))
    rule = "\N{BOX DRAWINGS DOUBLE HORIZONTAL}" * inside
    yield f"╔{rule}╗"
    yield f"║{title:^{inside}}║"
    for group in groups:
        yield f"╠{rule}╣"
        yield from (f"║  {line:{inside - 2}}║" for line in group)
    yield f"╚{rule}╝"


def _require_byte_tokens(model: Transformer, folder: Path) -> None:
    """DataError unless the checkpoint's tokens are bytes, and perhaps a few others."""
    may_be_bytes = _BYTE_VALUES <= model.config.vocab_size <= 2 * _BYTE_VALUES
    if find_tokenizer(folder) or not may_be_bytes:
        raise DataError(
            f"the tokens of {str(folder)!r} are not bytes",
            "give the run's file instead of text, or to generate the --tokenizer of its data",
        )


@dataclass(frozen=True, slots=True)
class _Samples:
    """Samples by number, for evaluation."""

    count: int
    fetch: Callable[[int, int], Samples]


def _load_samples(
    source: str, data_dir: Path | None, downloads: Downloads, model: Transformer, folder: Path
) -> _Samples:
    path, length = Path(source), model.config.max_seq_len
    if path.suffix == ".toml":
        config = load_run_config(path)
        if config.data.provider == "builtin":
            _require_byte_tokens(model, folder)
        return _heldout(load_samples(config, data_dir, downloads=downloads))
    _require_byte_tokens(model, folder)
    if source == _BUILTIN:
        return _heldout(load_builtin_samples(DataConfig(sequence_length=length)))
    try:
        text = path.read_bytes()
    except (OSError, ValueError) as error:
        raise storage_error("cannot read", path, error) from error
    manifest = make_manifest("bytes", [(path.name, text)])
    tokens = np.frombuffer(text, dtype=np.uint8)
    whole = TokenSamples(manifest, tokens, DataConfig(sequence_length=length, heldout_fraction=0))
    return _Samples(
        whole.train_count,
        lambda start, count: whole.train_samples(BatchInterval(start, start + count)),
    )


def _heldout(samples: SampleSource) -> _Samples:
    return _Samples(samples.heldout_count, samples.heldout_samples)


def _batches(samples: _Samples, count: int) -> Iterator[Tensor]:
    for start in range(0, count, _SAMPLES_AT_ONCE):
        rows = samples.fetch(start, min(_SAMPLES_AT_ONCE, count - start))
        yield torch.from_numpy(rows)


def _values(loss: TierLoss) -> dict[str, float]:
    return {
        "tier": loss.tier,
        "loss": loss.loss,
        "perplexity": loss.perplexity,
        "tokens": loss.token_count,
    }


def _write_bytes(tokens: Iterable[int]) -> None:
    for token in tokens:
        if token < _BYTE_VALUES:  # the rest of a larger vocabulary stands for no byte
            click.echo(bytes([token]), nl=False)
    click.echo()


def _write_words(tokenizer: Any, tokens: Iterable[int]) -> str:
    """Show each as soon as it is there; all of them are returned."""
    from tokenizers.decoders import DecodeStream

    stream, said = DecodeStream(skip_special_tokens=True), ""
    for token in tokens:
        words = stream.step(tokenizer, token) or ""
        click.echo(words, nl=False)
        said += words
    click.echo()
    return said


def _parse_ids(text: str) -> list[int]:
    try:
        return [int(part) for part in text.split(",")]
    except ValueError as error:
        raise click.UsageError("--prompt-ids takes whole numbers with commas between") from error
