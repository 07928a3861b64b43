"""`tools/bench mixed`: loss over wall time on unequal machines, against baselines."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import click
import torch
from pydantic import TypeAdapter

from lab.bench.report import report
from lab.localnet.options import stop_on_signals
from lab.mixed.computed import train_data_parallel, train_diloco
from lab.mixed.networks import Entry, train_hivemind, train_psyche
from lab.mixed.results import ALONE, OURS, Result, curves_of, evaluate, find_misses, table_lines
from lab.mixed.setting import Recipe, Setting, parse_speeds, write_corpus
from lab.plot import plot_lines
from psyche_p2p.cli.options import PATH
from psyche_p2p.errors import ExitCode, LocalError
from psyche_p2p.files import write_atomically
from psyche_p2p.hashing import hash_bytes

_COMPUTED = {
    ALONE: train_data_parallel,
    "data parallel": train_data_parallel,
    "DiLoCo": train_diloco,
}
_MEASURED = {"hivemind": train_hivemind, OURS: train_psyche}
LINKS = {"16:4:1": "25ms,0,0.2mbit", "4:4:4:1": "25ms,0,0.5mbit"}
_ALONE_RECIPE = Recipe(0.03, batch=14, machines=1)
RECIPES = {
    "16:4:1": {
        ALONE: _ALONE_RECIPE,
        "data parallel": Recipe(0.04, batch=24, machines=2),
        "DiLoCo": Recipe(0.018, batch=8, period_s=140, machines=2, outer_momentum=0.2),
        "hivemind": Recipe(0.025, batch=14, period_s=140, machines=2),
        OURS: Recipe(0.022, batch=7, period_s=5, sign_step_scale=1.2),
    },
    "4:4:4:1": {
        ALONE: _ALONE_RECIPE,
        "data parallel": Recipe(0.04, batch=24, machines=3),
        "DiLoCo": Recipe(0.03, batch=8, period_s=62, machines=3, outer_momentum=0.4),
        "hivemind": Recipe(0.025, batch=14, period_s=90, machines=3),
        OURS: Recipe(0.022, batch=7, period_s=5),
    },
}
"""Each method's best recipe on seed 100, at the default link and duration."""


@click.command(epilog="Example: tools/bench mixed --mix 16:4:1 --seed 0 --check")
@click.option("--mix", "mixes", multiple=True, type=click.Choice(list(RECIPES)))
@click.option("--only", "methods", multiple=True, type=click.Choice([*_COMPUTED, *_MEASURED]))
@click.option("--seed", "seeds", multiple=True, type=int, default=(0, 1, 2), show_default=True)
@click.option("--seconds", type=click.FloatRange(20), default=600.0, show_default=True)
@click.option("--link", metavar="DELAY,LOSS,RATE", help=f"Defaults to {LINKS}.")
@click.option(
    "--set",
    "changes",
    multiple=True,
    metavar="KEY=VALUE",
    help=f"Change the recipes: {', '.join(asdict(_ALONE_RECIPE))}.",
)
@click.option("--check", is_flag=True, help="Fail unless psyche-p2p beats the fastest machine.")
@click.option("--out", "folder", type=PATH, default=Path("mixed"), show_default=True)
def bench(
    mixes: tuple[str, ...],
    methods: tuple[str, ...],
    seeds: tuple[int, ...],
    seconds: float,
    link: str | None,
    changes: tuple[str, ...],
    check: bool,
    folder: Path,
) -> ExitCode:
    """Train one model on real text with several methods, on the same unequal machines and links.

    psyche-p2p and hivemind run as paced processes on emulated links, which needs root. The fastest
    machine alone, data parallelism and DiLoCo train in this process, on a computed clock. Every
    method divides its work by speed.

    Results already in --out are reused. It also receives table.md and a plot for each mix.
    """
    stop_on_signals()
    torch.set_num_threads(1)
    methods = methods or (*_COMPUTED, *_MEASURED)
    if check and not {ALONE, OURS} <= set(methods):
        raise click.UsageError(f"--check compares {OURS!r} with {ALONE!r}: --only must have both")
    data_dir, results = write_corpus(folder.absolute() / "data"), []
    for mix in mixes or RECIPES:
        for method in methods:
            recipe = _apply_changes(RECIPES[mix][method], changes)
            for seed in seeds:
                setting = Setting(parse_speeds(mix), link or LINKS[mix], seconds, seed, data_dir)
                result = _find_or_run(method, Entry(setting, recipe), folder.absolute())
                details = {"mix": mix, "method": method, "seed": seed}
                report("mixed.last_loss", result.last_loss, "nats", **details)
                results.append(result)
    _write(results, seconds, folder)
    if check and (misses := list(find_misses(results))):
        raise LocalError("; ".join(misses), f"see {folder / 'table.md'}")
    return ExitCode.OK


def _apply_changes(recipe: Recipe, changes: Sequence[str]) -> Recipe:
    try:
        values: dict[str, Any] = dict(change.split("=") for change in changes)
        return TypeAdapter(Recipe).validate_python(asdict(replace(recipe, **values)))
    except (TypeError, ValueError) as error:
        raise click.BadParameter(
            "not KEY=NUMBER with a recipe's key", param_hint="--set"
        ) from error


def _find_or_run(method: str, entry: Entry, folder: Path) -> Result:
    """Load a stored result, or run the method; a real network takes longer than the time budget."""
    setting, stored = entry.setting, TypeAdapter(Result)
    digest = hash_bytes(repr(entry).encode()).hex()[:8]
    name = f"{setting.mix} {method} {setting.seed} {digest}".replace(" ", "-").replace(":", "-")
    path, work = folder / f"{name}.json", folder / name
    if not path.exists():
        click.echo(f"{setting.mix}, {method}, seed {setting.seed}", err=True)
        if method in _COMPUTED:
            moments = _COMPUTED[method](setting, entry.recipe)
        else:
            shutil.rmtree(work, ignore_errors=True)  # left by an interrupted run
            work.mkdir()
            moments = _MEASURED[method](entry, work)
        labels = method, setting.mix, method in _COMPUTED, setting.seed
        write_atomically(path, stored.dump_json(Result(*labels, *evaluate(setting, moments))))
    return stored.validate_json(path.read_bytes()).cut_off(setting.seconds)


def _write(results: Sequence[Result], seconds: float, folder: Path) -> None:
    write_atomically(folder / "table.md", "\n".join([*table_lines(results), ""]).encode())
    for mix in {result.mix for result in results}:
        plot = plot_lines(curves_of(results, mix, seconds), "seconds", "held-out loss, nats a byte")
        path = folder / f"mixed-{mix.replace(':', '-')}.svg"
        write_atomically(path, "\n".join([*plot, ""]).encode())
