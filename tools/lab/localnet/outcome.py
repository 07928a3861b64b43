"""The outcome of a local run: the figures that `--json` writes, and the problems found."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import accumulate, islice
from math import isfinite
from statistics import fmean
from typing import Any

from lab.localnet.cheater import check_conviction, is_expected_error
from lab.localnet.peer import Peer, Tally
from lab.localnet.plan import Plan
from psyche_p2p.common.events import (
    Audited,
    Diverged,
    Evaluated,
    Event,
    MemberChanged,
    PeerFaulted,
    Restarted,
    Resynced,
)
from psyche_p2p.common.ids import short_id
from psyche_p2p.coordinator.state.faults import max_faulty
from psyche_p2p.observe.verification import RunCounts

MAX_LEAP = 1.0
"""The most nats by which a training loss may leap. Batches alone differ by about half of it."""
_MOST_SHOWN = 3
_ROOT_DIGITS = 12
_LOSS_WINDOW = 8


@dataclass(frozen=True, slots=True)
class Outcome:
    """The fields of `--json`, in its order."""

    ok: bool
    interrupted: bool
    problems: tuple[str, ...]
    rounds: int
    rounds_kept: int
    tokens: int
    roots_equal: bool
    param_root: str
    verified: RunCounts | None
    loss_first: float | None
    loss_last: float | None
    loss_leap: float | None
    heldout: dict[str, float]
    bytes_per_peer_round: float | None
    training_share: float | None
    seconds: float
    peers: tuple[dict[str, Any], ...]
    events: dict[str, list[dict[str, Any]]]


def evaluate_run(
    peers: Sequence[Peer],
    problems: Sequence[str],
    tokens_wanted: int,
    seconds: float,
    is_interrupted: bool,
) -> Outcome:
    """Build the outcome, adding the end-of-run checks to `problems`.

    A cheater is listed among the peers, but its figures, roots and errors count for nothing.
    """
    cheater = next((peer for peer in peers if peer.is_cheater), None)
    honest = [peer for peer in peers if not peer.is_cheater]
    tallies = [peer.tally for peer in honest]
    differences = find_differences(tallies)
    root = last_root(tallies)
    all_problems = [*problems, *differences[:_MOST_SHOWN], *_final_checks(honest, cheater)]
    if cheater is not None and not is_interrupted:
        all_problems += islice(check_conviction(cheater, honest), _MOST_SHOWN)
    rounds = len(_closed_rounds(tallies).union(*(tally.rollback_rounds for tally in tallies)))
    tokens = max(tally.history.run_history.tokens for tally in tallies)
    if not all_problems and tokens < tokens_wanted:
        all_problems.append(f"{tokens:,} tokens were trained, but {tokens_wanted:,} were expected")
    first, last = _losses(tallies)
    sent_bytes = fmean(tally.history.sent.total for tally in tallies)
    shares = [share for tally in tallies if (share := tally.training_share) is not None]
    return Outcome(
        ok=not all_problems and not is_interrupted,
        interrupted=is_interrupted,
        problems=tuple(all_problems),
        rounds=rounds,
        rounds_kept=len(_closed_rounds(tallies).difference(*(t.undone_rounds for t in tallies))),
        tokens=tokens,
        roots_equal=bool(root) and not differences,
        param_root=root,
        verified=_count_verified(tallies),
        loss_first=first,
        loss_last=last,
        loss_leap=_leap(tallies),
        heldout=_heldout(tallies),
        bytes_per_peer_round=_rounded(sent_bytes / rounds if rounds else None, 1),
        training_share=_rounded(fmean(shares) if shares else None, 4),
        seconds=round(seconds, 2),
        peers=tuple(_peer(peer) for peer in peers),
        events=_events(honest),
    )


def _final_checks(peers: Sequence[Peer], cheater: Peer | None) -> Iterator[str]:
    rounds = _closed_rounds([peer.tally for peer in peers])
    ends = {peer.tally.finished_at for peer in peers} - {None}
    if len(ends) > 1:
        yield f"peers finished after different rounds: {sorted(map(str, ends))}"
    for peer in peers:
        if rounds and peer.tally.role == "trainer" and not peer.tally.roots:
            yield f"peer {peer.number} applied no round"
        diverged = sum(isinstance(event, Diverged) for event in peer.tally.noted)
        if diverged:
            yield f"peer {peer.number} found {diverged} times that its parameters differ"
        lines = [line for line in peer.error_lines() if not is_expected_error(line, cheater)]
        if lines:
            yield f"peer {peer.number} logged {len(lines)} errors, first: {lines[0]}"


def check_confirmation(plan: Plan, peers: Sequence[Peer]) -> Iterator[str]:
    """Yield a problem if a network without faults has ended unconfirmed, or needed a recount."""
    # At a time limit the peers leave one by one, so the last may be too few to vouch.
    if plan.cheater or plan.kill_every_s is not None or plan.exit_after_s is not None:
        return
    widest = min(plan.tiers)
    is_held_by_owner = plan.tiers[0] == widest
    if not is_held_by_owner and plan.tiers.count(widest) <= max(1, max_faulty(plan.peers)):
        return  # the holders of the largest model cannot vouch for it
    run = _count_verified([peer.tally for peer in peers])
    if run is not None and run.unconfirmed is not None:
        yield f"the weights are not confirmed from round {run.unconfirmed.param_round} on"
    if recounters := [peer.name for peer in peers if peer.has_logged("recomputing the weights")]:
        yield f"the run needed a recount: {', '.join(recounters)} recomputed the weights"


def find_differences(tallies: Sequence[Tally]) -> list[str]:
    """Return the descriptions of `locate_differences`, sorted."""
    differences = locate_differences(tallies)
    return [differences[place] for place in sorted(differences)]


def locate_differences(tallies: Sequence[Tally]) -> dict[tuple[int, int], str]:
    """Describe parameter root mismatches among peers and block logs, by round and tier level.

    Roots are listed from the smallest model up, so two lists must agree where both have an entry.
    """
    first: dict[tuple[int, int], tuple[str, str]] = {}
    differences = {}
    for place, source, root in _all_roots(tallies):
        other, expected = first.setdefault(place, (source, root))
        if root != expected and place not in differences:
            differences[place] = (
                f"after round {place[0]}, level {place[1]}: {other} has root "
                f"{expected[:_ROOT_DIGITS]} and {source} has {root[:_ROOT_DIGITS]}"
            )
    return differences


def last_root(tallies: Iterable[Tally]) -> str:
    """Return the root of the largest tier held after the last round; empty if there is none."""
    held = [(number, len(roots), roots) for t in tallies for number, roots in t.roots.items()]
    _, _, roots = max(held, default=(0, 0, ()))
    return roots[-1] if roots else ""


def _all_roots(tallies: Sequence[Tally]) -> Iterator[tuple[tuple[int, int], str, str]]:
    for tally in tallies:
        name = f"peer {short_id(tally.peer)}"
        for source, by_round in ((name, tally.roots), (f"the log of {name}", tally.agreed_roots)):
            for number, roots in by_round.items():
                for level, root in enumerate(roots):
                    if root.strip("0"):  # zeros mark a tier that no peer holds
                        yield (number, level), source, root


def _closed_rounds(tallies: Sequence[Tally]) -> set[int]:
    return set[int]().union(*(tally.accepted for tally in tallies))


def _count_verified(tallies: Sequence[Tally]) -> RunCounts | None:
    """Return the run's counts, from the peer that saw the most rounds close."""
    counts = filter(None, (tally.verification.count_run() for tally in tallies))
    return max(counts, key=lambda run: run.rounds_observed, default=None)


def _list_kept_rounds(tallies: Sequence[Tally]) -> list[int]:
    """Return the rounds that have a training loss, except those that a rollback has undone."""
    trained = {number for tally in tallies for number in tally.losses}
    return sorted(trained.difference(*(tally.undone_rounds for tally in tallies)))


def _losses(tallies: Sequence[Tally]) -> tuple[float | None, float | None]:
    """Return the mean training loss of the first and last quarter, at most eight rounds each."""
    rounds = _list_kept_rounds(tallies)
    window = max(1, min(_LOSS_WINDOW, len(rounds) // 4))
    ends = [
        [tally.losses[number] for number in part for tally in tallies if number in tally.losses]
        for part in (rounds[:window], rounds[-window:])
    ]
    first, last = (_rounded(fmean(losses) if losses else None, 4) for losses in ends)
    return first, last


def measure_leap(losses: Sequence[float]) -> float:
    """Return the largest rise of a loss above the lowest one before it."""
    lowest = accumulate(losses, min)
    return max(loss - low for loss, low in zip(losses, lowest, strict=True))


def list_mean_losses(tallies: Sequence[Tally]) -> list[float]:
    """Return the training loss of each round, as a mean over its trainers."""
    rounds = _list_kept_rounds(tallies)
    return [
        fmean(tally.losses[number] for tally in tallies if number in tally.losses)
        for number in rounds
    ]


def _leap(tallies: Sequence[Tally]) -> float | None:
    means = list_mean_losses(tallies)
    return _rounded(measure_leap(means) if means else None, 4)


def _heldout(tallies: Sequence[Tally]) -> dict[str, float]:
    """Return the latest held-out loss of each tier, on the most samples."""
    newest: dict[int, tuple[int, int, float]] = {}
    for tally in tallies:
        for event in tally.noted:
            if isinstance(event, Evaluated):
                candidate = (event.param_round, event.samples, event.loss)
                newest[event.tier] = max(newest.get(event.tier, candidate), candidate)
    return {str(tier): round(newest[tier][-1], 4) for tier in sorted(newest)}


def _peer(peer: Peer) -> dict[str, Any]:
    tally = peer.tally
    return {
        "id": tally.peer,
        "tier": tally.tier,
        "role": tally.role,
        "cheater": peer.is_cheater,
        "rounds_trained": len(tally.losses),
        "accepted_tokens": tally.accepted_tokens,
        "stranded": peer.is_stranded,
        "exit_code": peer.exit_code,
        "sent_bytes": tally.history.sent.total,
        "received_bytes": tally.history.received.total,
        "training_share": _rounded(tally.training_share, 4),
    }


def _events(peers: Sequence[Peer]) -> dict[str, list[dict[str, Any]]]:
    tallies = [peer.tally for peer in peers]
    changes = _member_changes(tallies)
    return {
        "drops": [asdict(event) for event in changes if event.what == "dropped"],
        "ejections": [asdict(event) for event in changes if event.what == "ejected"],
        "withdrawals": [asdict(event) for event in changes if event.what == "withdrew"],
        "restarts": _collect_events(tallies, Restarted),
        "accusations": _collect_events(tallies, PeerFaulted),
        "audits": _collect_events(tallies, Audited),
        "resyncs": _collect_events(tallies, Resynced),
        "divergences": _collect_events(tallies, Diverged),
        "kills": [{"by": peer.tally.peer, "count": peer.kills} for peer in peers if peer.kills],
    }


def _member_changes(tallies: Sequence[Tally]) -> list[MemberChanged]:
    """Deduplicate membership changes, which all peers report, by their maximum count per peer."""
    changes: Counter[MemberChanged] = Counter()
    for tally in tallies:
        changes |= Counter(event for event in tally.noted if isinstance(event, MemberChanged))
    return list(changes.elements())


def _collect_events(tallies: Sequence[Tally], kind: type[Event]) -> list[dict[str, Any]]:
    return [
        {"by": tally.peer, **asdict(event)}
        for tally in tallies
        for event in tally.noted
        if isinstance(event, kind)
    ]


def _rounded(value: float | None, digits: int) -> float | None:
    """Round a value; return None if JSON cannot represent it."""
    return None if value is None or not isfinite(value) else round(value, digits)
