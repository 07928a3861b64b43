"""`psyche-peer eval` and `generate`: evaluate a checkpoint, and sample text from it."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.options import PATH, allow_host_option, with_options
from psyche_p2p.cli.terminal import TERMINAL
from psyche_p2p.model.checkpoint.reader import LoadPlan, LoadStrategy
from psyche_p2p.model.nn.inference import Sampling, TierLoss, generate
from psyche_p2p.runs import infer

_LABEL_WIDTH = 19
_MIN_BOX_WIDTH = 66
_NOT_EQUAL = "\N{NOT EQUAL TO}"


_checkpoint_options = with_options(
    click.option(
        "--checkpoint",
        "folder",
        type=PATH,
        required=True,
        metavar="DIR",
        help="The checkpoint directory.",
    ),
    click.option(
        "--matformer-tier",
        "tier",
        type=click.IntRange(min=0),
        help="The tier to load.  [default: the largest model in the checkpoint]",
    ),
    click.option(
        "--matformer-load-strategy",
        "strategy",
        type=click.Choice([strategy.value for strategy in LoadStrategy]),
        default="auto",
        show_default=True,
        help="Treat the checkpoint as a full (universal) model or as a slice. auto: detect it.",
    ),
)


@click.command(epilog="Example: psyche-peer eval --checkpoint nano --data configs/nano.toml")
@_checkpoint_options
@click.option(
    "--data",
    "source",
    required=True,
    metavar="SOURCE",
    help="The evaluation data: a run file, a text file (read whole, as bytes), or builtin:stdlib.",
)
@click.option(
    "--data-dir",
    type=PATH,
    help="The local directory of the run's data.  [default: tokens/ beside the run file]",
)
@allow_host_option
@click.option(
    "--samples",
    "max_samples",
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
    max_samples: int,
    as_json: bool,
) -> None:
    """Measure the loss (nats per token) and perplexity of every tier of a checkpoint.

    For a run's data and for the built-in dataset, only the held-out split is used.
    """
    losses = infer.evaluate(
        _load(folder, tier, strategy, is_brief=False),
        source,
        data_dir=data_dir,
        allowed_hosts=allowed_hosts,
        max_samples=max_samples,
        progress=TERMINAL,
    )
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
    help="Apply the model's chat template and reply to --prompt. Without --prompt, chat "
    "interactively, one line per message.",
)
@click.option("--prompt-ids", metavar="ID,ID,...", help="Token ids to continue instead of text.")
@click.option(
    "--tokenizer",
    type=PATH,
    help="A Hugging Face tokenizer.json, if the checkpoint has none and its tokens are not bytes.",
)
@click.option(
    "--tokens",
    "max_new_tokens",
    type=click.IntRange(1, 1_000_000),
    default=200,
    show_default=True,
    help="The maximum number of tokens to generate.",
)
@click.option(
    "--temperature",
    type=float,
    default=0.8,
    show_default=True,
    help="The sampling temperature. 0 selects greedy decoding.",
)
@click.option(
    "--top-k",
    type=int,
    default=0,
    show_default=True,
    help="Sample from the k most likely tokens. 0 disables this.",
)
@click.option(
    "--top-p",
    type=float,
    default=1.0,
    show_default=True,
    help="The probability mass for nucleus sampling. 1 disables this.",
)
@click.option(
    "--seed", type=click.IntRange(min=0), default=0, show_default=True, help="The sampling seed."
)
def generate_text(
    folder: Path,
    tier: int | None,
    strategy: str,
    prompt: str | None,
    chat: bool,
    prompt_ids: str | None,
    tokenizer: Path | None,
    max_new_tokens: int,
    **sampling: Any,
) -> None:
    """Generate text from a checkpoint, streaming it to standard output.

    Generation stops after --tokens or at an end-of-sequence token. The same seed gives the same
    text.
    """
    if chat and prompt_ids is not None:
        raise click.UsageError("--chat takes text, not --prompt-ids")
    if not chat and (prompt is None) == (prompt_ids is None):
        raise click.UsageError("give either --prompt or --prompt-ids, or talk to it with --chat")
    settings = Sampling(**sampling)
    loaded = _load(folder, tier, strategy, is_brief=True)
    if prompt_ids is not None:
        for token in islice(
            generate(loaded.model, _parse_ids(prompt_ids), settings), max_new_tokens
        ):
            click.echo(token)
        return
    options: dict[str, Any] = {
        "max_new_tokens": max_new_tokens,
        "sampling": settings,
        "tokenizer": tokenizer,
        "on_text": partial(click.echo, nl=False),
    }
    if chat:
        for _ in infer.chat(loaded, _read_lines() if prompt is None else [prompt], **options):
            click.echo()
        return
    assert prompt is not None, "checked above"
    infer.generate(loaded, prompt, **options)
    click.echo()


def _read_lines() -> Iterator[str]:
    """Yield the non-empty lines of standard input, prompting on a terminal."""
    mark = ""
    if sys.stdin.isatty():
        click.echo("Type a message. Ctrl-D exits.", err=True)
        mark = "> "
    while True:
        click.echo(mark, err=True, nl=False)
        line = sys.stdin.readline()
        if not line:
            return
        if line.strip():
            yield line.strip()


def _load(folder: Path, tier: int | None, strategy: str, *, is_brief: bool) -> infer.LoadedModel:
    """Load a checkpoint and report it on stderr. A brief report omits the tiers of a full model."""

    def report(plan: LoadPlan) -> None:
        if is_brief and tier is None and not plan.checkpoint.is_sliced:
            click.echo(f"loading {folder}", err=True)
        else:
            click.echo(summarize_load(plan, in_box=sys.stderr.isatty()), err=True)

    return infer.load_checkpoint(folder, tier=tier, strategy=LoadStrategy(strategy), on_plan=report)


def summarize_load(plan: LoadPlan, *, in_box: bool) -> str:
    """Summarize the loaded tier and any warnings, in a box or as plain ASCII."""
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


def _values(loss: TierLoss) -> dict[str, float]:
    return {
        "tier": loss.tier,
        "loss": loss.loss,
        "perplexity": loss.perplexity,
        "tokens": loss.token_count,
    }


def _parse_ids(text: str) -> list[int]:
    try:
        return [int(part) for part in text.split(",")]
    except ValueError as error:
        raise click.UsageError("--prompt-ids takes whole numbers with commas between") from error
