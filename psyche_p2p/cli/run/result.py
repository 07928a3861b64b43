"""The end of `start` and `join`: export the trained model, and say what to do with it."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from pathlib import Path

import click

from psyche_p2p.cli.activity import show_activity
from psyche_p2p.errors import PsycheError
from psyche_p2p.log import get_logger, is_json
from psyche_p2p.node.options import ADAPTER_FOLDER, MODEL_FOLDER
from psyche_p2p.node.reporting import format_generate_command
from psyche_p2p.node.storage.home import DEFAULT_HOME
from psyche_p2p.node.training.checkpoints import TrainedModel
from psyche_p2p.observe.dashboard import write_report
from psyche_p2p.observe.overfitting import find_warnings
from psyche_p2p.observe.run_history import Curve
from psyche_p2p.runs.result import BEST_FOLDER, MODELFILE, export_result

_REPORT = "report.html"
_log = get_logger(__name__)


def conclude(trained: TrainedModel, events: Path, run_folder: Path | None) -> None:
    """Write the result into the run's directory, or else into the peer's home, and print it.

    A failed export is a warning: the checkpoint is still there.
    """
    out, written = run_folder or trained.home, dict[str, Path]()
    try:
        with show_activity("writing the model"):
            write_report([events], out / _REPORT)
            written[_REPORT] = out / _REPORT
            for path in export_result(trained, out):
                written[path.name] = path
    except PsycheError as error:
        _log.warning("the result is incomplete", cause=str(error))
    if is_json():
        paths = {name: str(path) for name, path in written.items()}
        click.echo(json.dumps({"rounds": trained.rounds, "tokens": trained.tokens, **paths}))
        return
    state = "Done" if trained.is_finished else "Stopped"
    click.echo(f"{state} after {trained.rounds:,} rounds and {trained.tokens:,} tokens.")
    for label, text in _describe(trained, written, out, is_founder=run_folder is not None):
        click.echo(f"  {label:15}{text}")


def _describe(
    trained: TrainedModel, written: dict[str, Path], out: Path, *, is_founder: bool
) -> Iterator[tuple[str, str]]:
    history, name = trained.history, trained.config.run.name
    if history.heldout:
        yield "Held-out loss", _describe_change(history.heldout[min(history.heldout)])
    if history.general.last is not None:
        yield "General text", _describe_change(history.general)
    yield from (("Warning", warning) for warning in find_warnings(history))
    model = written.get(MODEL_FOLDER)
    yield "Model" if model else "Checkpoint", str(model or trained.newest)
    for label, key in (
        ("LoRA adapter", ADAPTER_FOLDER),
        ("Best model", BEST_FOLDER),
        ("Report", _REPORT),
    ):
        if key in written:
            yield label, str(written[key])
    if model and trained.config.model.architecture != "custom":
        yield "Try it", format_generate_command(model, out)
    if MODELFILE in written:
        yield "Ollama", f"ollama create {name} -f {_quote(written[MODELFILE])} && ollama run {name}"
    if not trained.is_finished:
        yield "Resume", "repeat the same command"
    if not is_founder:
        return
    more = f"--tokens {2 * max(trained.tokens, history.run.total_tokens if history.run else 0)}"
    if (home := trained.home.parents[1]) != DEFAULT_HOME.expanduser():
        more += f" --home {_quote(home)}"
    if trained.is_finished:
        source = _quote(written.get(ADAPTER_FOLDER) or model or trained.newest)
        again = _quote(Path(f"{out}-longer"))
        yield "Train longer", f"psyche-peer run continue {source} {more} --out {again}"
    else:
        yield "Train longer", f"once it runs again: psyche-peer run amend {_quote(out)} {more}"


def _describe_change(curve: Curve) -> str:
    points = dict.fromkeys(point for point in (curve.first, curve.last) if point is not None)
    return " -> ".join(f"{point.loss:.3f} (round {point.round:,})" for point in points)


def _quote(path: Path) -> str:
    return shlex.quote(str(path))
