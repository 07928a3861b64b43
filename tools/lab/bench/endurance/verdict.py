"""The verdict on a long run's samples: what grew over its second half, and what went wrong."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import fmean, median

from lab.bench.endurance.samples import Sample
from psyche_p2p.observe.event_log import MAX_FILE_BYTES

STORE_BYTES = 20_000_000
"""The peers' store, which is full after some hundred rounds."""
_BUDGETS = {
    "store": STORE_BYTES + 2_000_000,  # with its directories
    "event log": 2 * MAX_FILE_BYTES,  # the file and its predecessor
    # Twice --keep-blocks and two epochs are about 10,000 blocks, of 1 kB each.
    "block log": 12_000_000,
    "rest": 2_000_000,  # three checkpoints, the WAL and small files
}
_MAX_GROWTH = 0.05
_ROLES = ("node", "trainer", "daemon")
_LEAST_SHARE = 0.95
"""The least share of the second half's rounds in which both peers must have trained."""
_MAX_PAGE_LAG_S = 30.0
Window = Sequence[Sample]


@dataclass(frozen=True, slots=True)
class Row:
    """A line of the result."""

    name: str
    text: str
    is_met: bool = True


def judge(samples: Sequence[Sample]) -> list[Row]:
    """Compare the run's last tenth with the tenth before its middle, half a run earlier."""
    # A sample may lack a process. If that one had died, its successor shows by its pid.
    samples = [s for s in samples if all(len(peer) == len(_ROLES) for peer in s.processes)]
    rounds = samples[-1].round
    middle = [sample for sample in samples if 0.4 * rounds <= sample.round <= 0.5 * rounds]
    end = [sample for sample in samples if sample.round >= 0.9 * rounds]
    half = [sample for sample in samples if sample.round >= middle[0].round]
    health = list(_judge_health(half))
    if not _is_one_life(half):  # a new process would hide what the old one had piled up
        return health
    return [*_judge_growth(middle, end), *_judge_disk(samples, middle[0]), *health]


def _judge_growth(middle: Window, end: Window) -> Iterator[Row]:
    def compare(name: str, measure: Callable[[Window], float], *, is_bound: bool = True) -> Row:
        before = measure(middle)
        after = measure(end)
        growth = after / before - 1
        text = f"{before:9.1f}{after:9.1f}{growth:+9.1%}"
        return Row(name, text, growth < _MAX_GROWTH or not is_bound)

    yield Row("", f"{'middle':>9}{'end':>9}{'growth':>9}")
    for name, measure in (("memory, MB", _measure_mb), ("open files", _count_files)):
        for role in _ROLES:
            for peer in range(len(end[0].processes)):
                yield compare(f"{name}: {role} {peer}", partial(measure, peer, role))
    yield compare("round, ms", partial(_measure_round_ms, lambda sample: sample.time_s))
    yield compare("round, CPU ms of both peers", partial(_measure_round_ms, _sum_cpu_s))
    yield compare("a fixed loop, CPU ms (no bound)", _measure_reference_ms, is_bound=False)


def _measure_mb(peer: int, role: str, window: Window) -> float:
    return fmean(sample.processes[peer][role].private_bytes for sample in window) / 1e6


def _count_files(peer: int, role: str, window: Window) -> float:
    """Take the lower quartile: a round opens files for a moment, but a leak raises the floor."""
    counts = sorted(sample.processes[peer][role].files for sample in window)
    return counts[len(counts) // 4]


def _measure_round_ms(read_clock: Callable[[Sample], float], window: Window) -> float:
    seconds = read_clock(window[-1]) - read_clock(window[0])
    return 1000 * seconds / (window[-1].round - window[0].round)


def _sum_cpu_s(sample: Sample) -> float:
    return sum(held.cpu_s for peer in sample.processes for held in peer.values())


def _measure_reference_ms(window: Window) -> float:
    return 1000 * median(sample.reference_s for sample in window)


def _judge_disk(samples: Sequence[Sample], middle: Sample) -> Iterator[Row]:
    yield Row("", f"{'peak':>9}{'budget':>9}")
    for part, budget in _BUDGETS.items():
        peak = max(home.get(part, 0) for sample in samples for home in sample.disk_bytes)
        yield Row(f"disk, MB: {part}", f"{peak / 1e6:9.1f}{budget / 1e6:9.1f}", peak <= budget)
    # Downloads may use 7/8 of the budget, less its directories, so eviction begins below that.
    filled = min(home["store"] for home in middle.disk_bytes) / STORE_BYTES
    yield Row("store before the middle", f"{filled:.0%} full", filled >= 0.8)


def _judge_health(half: Window) -> Iterator[Row]:
    first = half[0]
    last = half[-1]

    def count(name: str) -> int:
        return last.counts.get(name, 0)

    def count_lately(name: str) -> int:
        return count(name) - first.counts.get(name, 0)

    roots = f"equal after {count('one root'):,} rounds, different after {count('two roots')}"
    yield Row("roots", roots, count_lately("one root") > 0 and not count("two roots"))
    failed = count("fail") + count("differ")
    audits = f"{count('pass'):,} passed, {failed} failed, {count('abstain')} abstained"
    yield Row("audits", audits, count_lately("pass") > 0 and not failed)
    share = count_lately("both trained") / (last.round - first.round)
    yield Row("both peers trained", f"{share:.1%} of the later rounds", share >= _LEAST_SHARE)
    is_one_life = _is_one_life(half)
    yield Row("restarts in the second half", "none" if is_one_life else "some", is_one_life)
    lag = max(sample.round - sample.page_round for sample in half)
    lag_s = lag * _measure_round_ms(lambda sample: sample.time_s, half) / 1000
    yield Row("dashboard", f"at most {lag_s:.0f} s behind", lag_s <= _MAX_PAGE_LAG_S)


def _is_one_life(half: Window) -> bool:
    pids = {frozenset(held.pid for peer in s.processes for held in peer.values()) for s in half}
    return len(pids) == 1
