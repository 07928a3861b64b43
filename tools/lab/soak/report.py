"""The soak test's report: resource growth, statistics and failures."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field
from statistics import fmean, median
from typing import Any

from lab.localnet.outcome import evaluate_run, locate_differences
from lab.localnet.peer import Peer
from lab.processes import Sample, sample
from lab.soak.attacks import AttackRotation
from lab.soak.faults import FaultInjector, sum_up
from lab.soak.waits import list_waits

_MOST_RSS_MIB = 256.0
_MOST_FILES = 128.0  # up to 64 blobs are kept open for those who read them
_SAMPLE_EVERY_S = 2.0
_MIB = 1 << 20


@dataclass(frozen=True, slots=True)
class Growth:
    """Means over the first and the last quarter of a node's life."""

    seconds: float
    rss_first_mib: float
    rss_last_mib: float
    files_first: float
    files_last: float


@dataclass(slots=True)
class Gauge:
    """Resource samples of one peer's current node process."""

    samples: list[Sample] = field(default_factory=list)
    _pid: int = 0
    _next_s: float = 0.0

    def read(self, pid: int, now_s: float) -> None:
        """Take a sample, if it is time for one."""
        if pid != self._pid:
            self._pid, self.samples = pid, []
        if now_s >= self._next_s:
            self._next_s = now_s + _SAMPLE_EVERY_S
            taken = sample(pid)
            if taken is not None:
                self.samples.append(taken)

    def growth(self) -> Growth | None:
        """Compare the first and last quarter of the samples; None with fewer than four."""
        quarter = len(self.samples) // 4
        if not quarter:
            return None
        first, last = self.samples[:quarter], self.samples[-quarter:]
        return Growth(
            seconds=(last[-1].time_ms - first[0].time_ms) / 1000,
            rss_first_mib=round(fmean(usage.rss_bytes for usage in first) / _MIB, 1),
            rss_last_mib=round(fmean(usage.rss_bytes for usage in last) / _MIB, 1),
            files_first=round(fmean(usage.files for usage in first), 1),
            files_last=round(fmean(usage.files for usage in last), 1),
        )


@dataclass(frozen=True, slots=True)
class Report:
    """The fields of `--json`, in its order."""

    ok: bool
    interrupted: bool
    problems: tuple[str, ...]
    seconds: float
    rounds: int
    compared: int
    """Number of parameter roots compared with another peer's or the block log's."""
    disagreements: tuple[str, ...]
    longest_gap_s: float
    """Longest time between two closed rounds."""
    attacks: dict[str, dict[str, Any]]
    """Round statistics under each attack; empty without `--byzantine`."""
    faults: dict[str, dict[str, Any]]
    postponed: int
    drops: int
    ejections: int
    accusations: int
    catch_ups: tuple[dict[str, Any], ...]
    """Statistics of each weight resync."""
    growth: dict[str, float] | None
    """Resource growth of the node that was never killed."""


def make_report(
    peers: Sequence[Peer],
    injector: FaultInjector,
    rotation: AttackRotation | None,
    growth: Growth | None,
    problems: Sequence[str],
    seconds: float,
    *,
    is_interrupted: bool,
) -> Report:
    """Check the honest peers as `tools/localnet` does, and add the soak-specific checks."""
    outcome = evaluate_run(peers, problems, 0 if is_interrupted else 1, seconds, is_interrupted)
    tallies = [peer.tally for peer in peers]
    differences, waits = locate_differences(tallies), list_waits(tallies)
    disputed = {number for number, _ in differences}
    disputed.update(*(tally.contradicted for tally in tallies))
    failures = [*outcome.problems, *_contradictions(peers), *_leaks(growth)]
    return Report(
        ok=not failures and not is_interrupted,
        interrupted=is_interrupted,
        problems=tuple(failures),
        seconds=round(seconds, 1),
        rounds=outcome.rounds,
        compared=_count_compared(peers),
        disagreements=(*differences.values(), *_contradictions(peers)),
        longest_gap_s=round(max((wait.seconds for wait in waits), default=0.0), 1),
        attacks=rotation.sum_up(waits, disputed) if rotation else {},
        faults=_describe(injector),
        postponed=injector.postponed,
        drops=len(outcome.events["drops"]),
        ejections=len(outcome.events["ejections"]),
        accusations=len(outcome.events["accusations"]),
        catch_ups=tuple(_catch_up(event) for event in outcome.events["resyncs"]),
        growth=asdict(growth) if growth else None,
    )


def _contradictions(peers: Sequence[Peer]) -> list[str]:
    return [
        f"peer {peer.number} reported conflicting parameter roots for round {number}"
        for peer in peers
        for number in sorted(peer.tally.contradicted)
    ]


def _leaks(growth: Growth | None) -> Iterator[str]:
    if growth is None:
        return
    more_mib = growth.rss_last_mib - growth.rss_first_mib
    if more_mib > _MOST_RSS_MIB:
        yield f"a node grew by {more_mib:.0f} MiB in {growth.seconds:.0f} s"
    more_files = growth.files_last - growth.files_first
    if more_files > _MOST_FILES:
        yield f"a node has {more_files:.0f} more files open after {growth.seconds:.0f} s"


def _count_compared(peers: Sequence[Peer]) -> int:
    """Count root comparisons: every report of a root after the first is one."""
    places: dict[tuple[int, int], int] = {}
    for peer in peers:
        for by_round in (peer.tally.roots, peer.tally.agreed_roots):
            for number, roots in by_round.items():
                for level in range(len(roots)):
                    places[number, level] = places.get((number, level), 0) + 1
    return sum(count - 1 for count in places.values())


def _describe(injector: FaultInjector) -> dict[str, dict[str, Any]]:
    return {
        name: {
            "count": count,
            "back_median_s": round(median(seconds), 1) if seconds else None,
            "back_worst_s": round(max(seconds), 1) if seconds else None,
        }
        for name, (count, seconds) in sum_up(injector.faults).items()
    }


def _catch_up(event: dict[str, Any]) -> dict[str, Any]:
    megabytes = event["bytes"] / 1e6
    return {
        "by": event["by"],
        "megabytes": round(megabytes, 2),
        "seconds": round(event["seconds"], 3),
        "mb_per_s": round(megabytes / event["seconds"], 1) if event["seconds"] else None,
        "sources": len(event["sources"]),
    }


def report_lines(report: Report) -> Iterator[str]:
    """Format the report as text."""
    yield f"rounds          {report.rounds} in {report.seconds:.0f} s"
    yield f"longest wait    {report.longest_gap_s:.1f} s between two rounds"
    for name, stats in report.attacks.items():
        yield (
            f"{name:15} {stats['rounds']} rounds, median {stats['median_s']} s, "
            f"{stats['longest_s']} s at worst; disagreements in {stats['disagreements']}"
        )
    for name, stats in report.faults.items():
        back = ""
        if stats["back_median_s"] is not None:
            back = f", back after {stats['back_median_s']} s, at worst {stats['back_worst_s']} s"
        yield f"{name:15} {stats['count']}{back}"
    yield f"postponed       {report.postponed}"
    yield f"dropped         {report.drops}, ejected {report.ejections}"
    yield f"accusations     {report.accusations}"
    if report.catch_ups:
        rates = [resync["mb_per_s"] or 0.0 for resync in report.catch_ups]
        seconds = [resync["seconds"] for resync in report.catch_ups]
        yield (
            f"catch-ups       {len(rates)}, {median(rates):.1f} MB/s and {median(seconds):.2f} s "
            f"(median), at worst {min(rates):.1f} MB/s and {max(seconds):.2f} s"
        )
    if report.growth:
        grown = report.growth
        yield (
            f"memory          {grown['rss_first_mib']} MiB at first, {grown['rss_last_mib']} at "
            f"last; files {grown['files_first']} and {grown['files_last']}; "
            f"one node over {grown['seconds']:.0f} s"
        )
    yield f"disagreements   {len(report.disagreements)} among {report.compared} comparisons"
    for problem in report.problems:
        yield f"FAILED          {problem}"
