"""What a checkpoint says of itself to people: the README.md that model hubs show (pure)."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import takewhile

from psyche_p2p.config import RunConfig
from psyche_p2p.ids import short_id
from psyche_p2p.observe.run_history import Curve, RunHistory

CARD_FILE = "README.md"
_ROWS, _CONTRIBUTORS = 10, 100
_MARKS = re.compile(r"([\\`*_{}\[\]()<>#|~!&$:])")


def describe_model(config: RunConfig, course: RunHistory, param_round: int) -> str:
    """The card of a run's parameters after so many rounds, as one of its peers saw them learn."""
    run = config.run
    lines = [*_metadata(config), f"# {run.name}", ""]
    if run.description:
        lines += [_plain(run.description), ""]
    lines += [
        f"The parameters after {param_round:,} of {run.total_rounds:,} rounds, trained by the "
        "machines below together, with psyche-p2p. `psyche.json` names the block of the run's log "
        "that vouches for them.",
        "",
        f"Data: {_name_data(config)} (manifest `{config.data.manifest}`).",
        "",
    ]
    return "\n".join([*lines, *_learning(course, param_round), *_contributors(course)])


def _metadata(config: RunConfig) -> Iterator[str]:
    """What a hub sorts models by."""
    yield "---"
    model = config.model
    if model.architecture != "custom":
        yield f"library_name: {'peft' if model.lora.rank else 'transformers'}"
        yield "pipeline_tag: text-generation"
    if model.pretrained.name:
        yield f"base_model: {json.dumps(model.pretrained.name)}"
    yield from ("tags:", "- psyche-p2p", "---", "")


def _name_data(config: RunConfig) -> str:
    if config.data.provider == "builtin":
        return "the source of Python's standard library"
    parts = [_plain(part.name) for part in config.data.parts]
    return ", ".join(parts) or "what the run's first peer prepared"


def _learning(course: RunHistory, param_round: int) -> Iterator[str]:
    """Some points of the curves, evenly spread."""
    curves = {"training loss": course.loss}
    curves |= {f"held-out loss, tier {tier}": one for tier, one in sorted(course.heldout.items())}
    leading = next(iter(course.heldout.values()), course.loss)
    points = [point for point in leading.points() if point.round <= param_round]
    if not points:
        return
    yield from _row("rounds", "tokens", *curves)
    yield from _row(*["---:"] * (2 + len(curves)))
    step = max(1, (len(points) - 1) / (_ROWS - 1))
    for place in range(min(_ROWS, len(points))):
        point = points[round(place * step)]
        losses = (_find_loss(curve, point.round) for curve in curves.values())
        yield from _row(f"{point.round:,}", f"{point.tokens:,}", *losses)
    yield ""


def _find_loss(curve: Curve, round_index: int) -> str:
    until = list(takewhile(lambda point: point.round <= round_index, curve.points()))
    return f"{until[-1].loss:.3f}" if until else ""


def _contributors(course: RunHistory) -> Iterator[str]:
    """Who did the work, those who left included."""
    credited = sorted(course.credits.items(), key=lambda item: -item[1].points)
    total = sum(one.points for _, one in credited)
    if not total:
        return
    yield from _row("trained by", "key", "share of the work")
    yield from _row("---", "---", "---:")
    for peer, one in credited[:_CONTRIBUTORS]:
        yield from _row(
            _plain(one.name) or "(no name)", f"`{short_id(peer)}`", f"{one.points / total:.1%}"
        )
    if len(credited) > _CONTRIBUTORS:
        yield from _row(f"{len(credited) - _CONTRIBUTORS:,} others", "", "")
    yield ""


def _row(*cells: str) -> Iterator[str]:
    yield f"| {' | '.join(cells)} |"


def _plain(text: str) -> str:
    """What others chose, as text that is no markup."""
    return _MARKS.sub(r"\\\1", text)
