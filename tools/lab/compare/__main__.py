"""Train each FILE's rule beside the shipped one and a single machine, on the same samples.

A FILE defines one subclass of lab.compare.Rule: see docs/tutorials/compare.md and examples/rules/.

\b
a.py+b.py                              both files' hooks in one rule
a.py:TOP_K=8,optimizer.local_steps=4   with another constant and key of the run
shipped:early_steps=0                  a variant of a baseline, `shipped` or `single`

Losses and bytes are measured. Minutes are estimated for a model of --parameters, without the time
of audits. In the table, ± is the standard error over the seeds, `early` is the number of early
steps, and `bytes/round` is the size of a round's largest update. `auditable` is the worst finding
of replaying one round for each tier. It says unclear when bf16 moves an update further than audits
allow, or when other samples do not.
"""

import json
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from lab.compare.entry import SHIPPED, SINGLE, Entry
from lab.compare.report import format_table, save_plots
from lab.compare.runs import Conditions, Run, plan_configs, train
from lab.localnet.options import parse_tiers
from psyche_p2p.cli.exit_codes import run_command
from psyche_p2p.cli.options import PATH, changes_option
from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import parse_changes, with_changes
from psyche_p2p.training.devices.select import DEVICE_HELP, choose_device, set_threads

_TOY = Path(__file__).with_name("toy.toml")
_COUNT = click.IntRange(1)
_WHOLE = click.IntRange(0)
_POSITIVE = click.FloatRange(0, min_open=True)


@click.command(
    help=__doc__,
    epilog="Example: tools/compare examples/rules/demo.py --tiers 0,1,1",
    context_settings={"show_default": True},
)
@click.argument("files", metavar="[FILE]...", nargs=-1)
@click.option("--tiers", default="0,0,0", callback=parse_tiers, help="Each trainer's tier.")
@click.option(
    "--batch-size",
    "sizes",
    type=_COUNT,
    multiple=True,
    default=(4,),
    help="A trainer's samples in a step. Repeat it for each trainer if their speeds differ.",
)
@click.option("--early-steps", type=_WHOLE, default=2, help="Steps that overlap the exchange.")
@click.option("--groups", type=_COUNT, default=1, help="Groups of reducers; 1 for no shards.")
@click.option("--seeds", type=_COUNT, default=3, help="The number of seeds.")
@click.option("--seed", type=_WHOLE, default=1, help="The first seed. Tune on another.")
@click.option("--config", "path", type=PATH, help="A run file or a preset, in place of a toy run.")
@changes_option
@click.option("--data-dir", type=PATH, help="Where the token files of --config are.")
@click.option("--device", default="cpu", help=f"Where to train: {DEVICE_HELP}.")
@click.option("--micro-batch", type=_COUNT, default=16, help="The most samples in one pass.")
@click.option("--heldout-samples", type=_COUNT, default=128, help="The samples of an evaluation.")
@click.option("--parameters", type=_POSITIVE, default=124e6, help="For the time: the model's size.")
@click.option("--step-s", type=_POSITIVE, default=3.0, help="For the time: a step's seconds.")
@click.option("--link-mbit", type=_POSITIVE, default=100.0, help="For the time: each uplink.")
@click.option("--out", type=PATH, default="comparison", help="The directory for the plots.")
@click.option("--json", "as_json", is_flag=True, help="Print each run as a line of JSON instead.")
def compare(
    files: tuple[str, ...], seed: int, seeds: int, out: Path, as_json: bool, **options: Any
) -> None:
    conditions = _read_conditions(**options)
    # The files come first, so that an error in them shows at once.
    entries = [Entry(text) for text in dict.fromkeys((*files, SHIPPED, SINGLE))]
    results: dict[str, list[Run]] = {entry.name: [] for entry in entries}
    if len(results) < len(entries):
        raise click.UsageError("two rules have the same name; rename one of their files")
    configs = plan_configs(entries, conditions)
    budgets = {name: each.run.total_tokens for name, each in zip(results, configs, strict=True)}
    set_threads(1 if options["path"] is None else 0)  # more threads only slow a toy model down
    for number in range(seed, seed + seeds):
        for entry, config in zip(entries, configs, strict=True):
            run = train(entry, config, conditions, number)
            results[entry.name].append(run)
            outcome = f"diverged {run.divergence}" if run.divergence else run.tier_losses[0]
            click.echo(f"seed {number}, {entry.name}: {outcome}", err=True)
            if as_json:
                click.echo(json.dumps({"rule": entry.name, **asdict(run)}))
        save_plots(results, budgets, out)
        click.echo(f"wrote {out / 'tokens.svg'} and {out / 'time.svg'}", err=True)
    if not as_json:
        click.echo("\n".join(format_table(results)))


def _read_conditions(
    path: Path | None, changes: tuple[str, ...], sizes: tuple[int, ...], device: str, **options: Any
) -> Conditions:
    peers = len(options["tiers"])
    if not peers or len(sizes) not in (1, peers):
        raise click.UsageError("list some --tiers, and give one --batch-size, or one for each")
    if options["groups"] > peers:
        raise click.BadParameter(f"there are only {peers} trainers", param_hint="--groups")
    return Conditions(
        config=with_changes(load_run_config(path or _TOY), parse_changes(changes)),
        batch_sizes=sizes if len(sizes) == peers else sizes * peers,
        device=str(choose_device(device)),
        **options,
    )


if __name__ == "__main__":
    run_command(compare, prog_name="tools/compare")
