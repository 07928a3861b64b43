"""Following an owner: what the operator has agreed to once, for all of that owner's later runs."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from psyche_p2p.common.clock import Clock
from psyche_p2p.common.errors import ResourceError
from psyche_p2p.common.files import storage_error
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.node.founding import get_number, is_announced
from psyche_p2p.node.options import Limits
from psyche_p2p.node.permission.terms import Consent
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.storage.records import read_record, write_record
from psyche_p2p.wire.messages import Ticket

_HOUR_MS = 3_600_000
_POLL_S = 60.0


@dataclass(frozen=True, slots=True)
class Following:
    """The owner that a home follows."""

    owner: str
    limits: Limits
    consent: Consent
    """The consent to the first run. With `limits` for its sizes, it bounds all later runs."""
    ticket: Ticket | None
    """The standing invitation, which admits this peer to all of the owner's runs."""
    addresses: tuple[str, ...]
    """Where the owner's runs were found."""
    run: str | None = None
    """The id of the last run that was joined; None if its training was spoiled."""
    number: int = 0
    """The number of `run` among its owner's runs (`founding.get_number`).

    Only a run with a higher number is joined, so that nobody can replay an old announcement.
    """
    since_ms: int = 0
    """The time at which `run` was joined."""
    is_finished: bool = False
    """True once `run` is over. Serving it until the next run does not count against the hours."""

    @property
    def until_ms(self) -> int:
        """The time at which the agreed hours in `run` are over."""
        return self.since_ms + round(self.limits.hours * _HOUR_MS)

    def is_next(self, config: RunConfig) -> bool:
        """Return True for a run signed by the owner that is the last one joined, or a later one."""
        is_owners = config.run.owner == self.owner and is_announced(config)
        is_last = run_id(config).hex() == self.run
        return is_owners and (is_last or get_number(config) > self.number)

    def has_finished(self, config: RunConfig) -> bool:
        """Return True if this is the run that was joined last, and it is over."""
        return self.is_finished and run_id(config).hex() == self.run

    def is_out_of_hours(self, config: RunConfig, now_ms: int) -> bool:
        """Return True if this run was joined last, and is unfinished after the agreed hours."""
        return run_id(config).hex() == self.run and not self.is_finished and now_ms >= self.until_ms


class LimitReached(ResourceError):
    """A run that was joined unasked has had the hours that were agreed."""


async def watch_hours(following: Following, clock: Clock) -> None:
    """Raise LimitReached once the agreed hours are over.

    It polls the wall clock, which goes on while the machine sleeps.
    """
    while True:
        if (left_ms := following.until_ms - clock.time_ms()) <= 0:
            raise LimitReached(
                f"the run has reached this machine's limit of {following.limits.hours:g} hours"
            )
        await asyncio.sleep(min(_POLL_S, left_ms / 1000))


def read_following(home: Home) -> Following | None:
    """Return the owner that a home follows, if any."""
    return read_record(Following, home.following)


def write_following(home: Home, following: Following) -> None:
    write_record(home.following, following)


def unfollow(home: Home) -> None:
    """Forget the owner. A running peer finishes its run, and joins no other."""
    try:
        home.following.unlink(missing_ok=True)
    except OSError as error:
        raise storage_error("cannot remove", home.following, error) from error
