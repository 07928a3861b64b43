"""The figures of some rounds, from the peers' events and traces (pure)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import fmean

from lab.bench.pace.trace import Span
from psyche_p2p.common.events import Applied, Attested, Recorded, RoundClosed, RoundResized, Trained
from psyche_p2p.common.ids import PeerId

_FIRST_BITS = 4
"""The bits with which a run begins; no event states them."""


@dataclass(frozen=True, slots=True)
class Timing:
    """A mean round on a mean peer. Durations are in seconds."""

    samples_per_s: float
    """Of the rounds without an audit's turn, as are the next three."""
    round_s: float
    passes_s: float
    longest_passes_s: float
    """Those of the peer with the larger share, for which the other may have to wait."""
    audited_samples_per_s: float
    """Of all rounds, as is the rest."""
    audit_s: float
    publish_s: float
    """From the end of the passes until the node has the update."""
    fetch_s: float
    check_s: float
    apply_s: float
    gpu_cpu_s: float
    """The CPU time of the paced passes and of quantizing, which a GPU would take over."""


class PeerRecord:
    """What one peer did in each round."""

    def __init__(self, peer: PeerId, events: Sequence[Recorded], spans: Sequence[Span]) -> None:
        self.peer = peer
        self.events = events
        self.spans = spans
        self._audits = [span for span in spans if span.activity == "audit"]
        self.passes = {
            span.round: span
            for span in spans
            if span.activity == "passes" and not self._is_replay(span)
        }
        self.trained = {
            line.event.round: (line.time_ms / 1000, line.event)
            for line in events
            if isinstance(line.event, Trained)
        }

    def _is_replay(self, span: Span) -> bool:
        return any(audit.began_s <= span.began_s < audit.ended_s for audit in self._audits)

    def list_spans(self, index: int) -> list[Span]:
        """Return what began between the passes of this round and those of the next."""
        began_s = self.passes[index].began_s
        ended_s = self.passes[index + 1].began_s
        return [span for span in self.spans if began_s <= span.began_s < ended_s]


@dataclass(frozen=True, slots=True)
class _Round:
    seconds: float
    samples: int
    passes_s: float
    longest_passes_s: float
    audit_s: float
    gpu_cpu_s: float


def count_samples(records: Sequence[PeerRecord], index: int) -> int:
    """Count the samples of a round's accepted updates. The first record is the founder's."""
    _, closed = _find_close(records[0], index)
    own = (record.trained[index][1] for record in records if record.peer in closed.trainers)
    return sum(trained.batch_end - trained.batch_start for trained in own)


def time_rounds(records: Sequence[PeerRecord], rounds: range) -> Timing:
    """Time these rounds, each from the start of its passes to the start of the next round's."""
    every = [_time_round(records, index) for index in rounds]
    steady = [each for each in every if not each.audit_s] or every
    events = [line.event for record in records for line in record.events]
    attested = [each for each in events if isinstance(each, Attested) and each.round in rounds]
    applied = [each for each in events if isinstance(each, Applied) and each.param_round in rounds]
    return Timing(
        samples_per_s=_compute_rate(steady),
        round_s=fmean(each.seconds for each in steady),
        passes_s=fmean(each.passes_s for each in steady),
        longest_passes_s=fmean(each.longest_passes_s for each in steady),
        audited_samples_per_s=_compute_rate(every),
        audit_s=fmean(each.audit_s for each in every),
        publish_s=_mean(
            record.trained[index][0] - record.passes[index].ended_s
            for record in records
            for index in rounds
            if index in record.trained
        ),
        fetch_s=_mean(each.fetch_s for each in attested),
        check_s=_mean(each.check_s for each in attested),
        apply_s=_mean(each.seconds for each in applied),
        gpu_cpu_s=fmean(each.gpu_cpu_s for each in every),
    )


def list_bits(resizes: Sequence[RoundResized], rounds: range) -> tuple[float, ...]:
    """Return all the bits per parameter that these rounds have had, in ascending order."""
    earlier = [each.bits for each in resizes if each.round <= rounds.start]
    first = earlier[-1] if earlier else _FIRST_BITS
    return tuple(sorted({first, *(each.bits for each in resizes if each.round in rounds)}))


def measure_whole_rate(records: Sequence[PeerRecord], last: int) -> float:
    """Return the samples a second from the close of the run's first round to that of `last`."""
    seconds = _find_close(records[0], last)[0] - _find_close(records[0], 0)[0]
    return sum(count_samples(records, index) for index in range(1, last + 1)) / seconds


def _time_round(records: Sequence[PeerRecord], index: int) -> _Round:
    samples = count_samples(records, index)
    busy = [each for each in records if index in each.passes and index + 1 in each.passes]
    if not busy:  # the round's time must count all the same
        seconds = _find_close(records[0], index + 1)[0] - _find_close(records[0], index)[0]
        return _Round(
            seconds, samples, passes_s=0.0, longest_passes_s=0.0, audit_s=0.0, gpu_cpu_s=0.0
        )
    spans = [span for each in busy for span in each.list_spans(index)]
    return _Round(
        seconds=fmean(each.passes[index + 1].began_s - each.passes[index].began_s for each in busy),
        samples=samples,
        passes_s=fmean(each.passes[index].seconds for each in busy),
        longest_passes_s=max(each.passes[index].seconds for each in busy),
        audit_s=sum(span.seconds for span in spans if span.activity == "audit") / len(busy),
        gpu_cpu_s=sum(span.cpu_s for span in spans if span.activity != "audit") / len(busy),
    )


def _find_close(record: PeerRecord, index: int) -> tuple[float, RoundClosed]:
    return next(
        (line.time_ms / 1000, line.event)
        for line in record.events
        if isinstance(line.event, RoundClosed) and line.event.round == index
    )


def _compute_rate(rounds: Sequence[_Round]) -> float:
    return sum(each.samples for each in rounds) / sum(each.seconds for each in rounds)


def _mean(values: Iterable[float]) -> float:
    return fmean(list(values) or [0.0])
