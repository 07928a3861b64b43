"""The opening of a run's page: what was made, when and by whom, and what the model writes (pure).

Names and replies are untrusted, so a display must escape them.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import zip_longest
from typing import NamedTuple

from psyche_p2p.common.events import Replied
from psyche_p2p.common.text import make_printable, show_duration
from psyche_p2p.observe.run_history import PeerHistory, RunHistory

_MAX_CONTRIBUTORS = 8
"""More would push the replies off a phone's first screen. The table of members has the others."""


class Reply(NamedTuple):
    """What the model wrote for one prompt."""

    prompt: str
    before: str | None
    """None if the founder lacked the initial weights."""
    after: str


@dataclass(frozen=True, slots=True)
class Opening:
    """The first screen of the dashboard and the report."""

    model: str
    story: str
    """A sentence with the number of machines, the duration and the date; empty before training."""
    contributors: list[tuple[str, str]]
    """Names and shares of the work, largest first. Ejected peers are left out."""
    replies: list[Reply]
    is_chat: bool
    """True if the replies answer their prompts, and False if they continue them."""


def describe_opening(seen: RunHistory, histories: Sequence[PeerHistory]) -> Opening:
    """Describe a run as `seen` has it, with the replies of its founder if that is a local peer."""
    local = (history.run_history.replies for history in histories)
    replied = next((replies for replies in local if replies.prompts), Replied())
    return Opening(
        model=seen.run.model if seen.run else "",
        story=_tell_story(seen),
        contributors=list(_list_contributors(seen)),
        replies=list(_list_replies(replied)),
        is_chat=replied.is_chat,
    )


def show_share(share: float) -> str:
    """Format a share of the work. That of a witness is too small for whole percents."""
    return f"{share:.0%}" if share >= 0.01 else "<1%"


def _tell_story(seen: RunHistory) -> str:
    if not seen.rounds:
        return ""
    story = "Trained with psyche-p2p"
    if count := len(seen.points):
        story += " by one machine" if count == 1 else f" by {count:,} machines"
    if seconds := seen.whole_run.seconds:
        # A late joiner has not watched the first rounds, and a successor lacks its predecessor's.
        counts = seen.verification.count_run()
        is_partial = counts is not None and (
            counts.since_round or counts.rounds_observed < counts.rounds_attested
        )
        story += f" for {'at least ' if is_partial else ''}{show_duration(seconds)}"
    day = datetime.fromtimestamp(seen.rounds[-1].time_ms / 1000, UTC)
    moment = "finishing on" if seen.phase == "FINISHED" else "as of"
    return f"{story}, {moment} {day.day} {day:%B %Y}."


def _list_contributors(seen: RunHistory) -> Iterator[tuple[str, str]]:
    points = seen.points
    total = sum(points.values())
    ranked = sorted(points, key=lambda peer: (-points[peer], peer))
    for peer in ranked[:_MAX_CONTRIBUTORS]:
        yield seen.name_of(peer), show_share(points[peer] / total)
    if others := ranked[_MAX_CONTRIBUTORS:]:
        yield f"{len(others):,} more", show_share(sum(points[peer] for peer in others) / total)


def _list_replies(replied: Replied) -> Iterator[Reply]:
    for prompt, before, after in zip_longest(replied.prompts, replied.before, replied.after):
        yield Reply(_clean(prompt), None if before is None else _clean(before), _clean(after))


def _clean(text: str) -> str:
    """Replace hidden characters, which could reverse the text around them. Keep line breaks."""
    return "\n".join(map(make_printable, text.expandtabs(4).splitlines()))
