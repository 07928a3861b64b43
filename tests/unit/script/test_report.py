"""The lines about a script's waits, twin gradients and result."""

from __future__ import annotations

import pytest

from psyche_p2p.common import events
from psyche_p2p.common.ids import BatchInterval, BlobHash, PeerId, RoundIndex
from psyche_p2p.script.report import Report, StepTimes
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.records import ClosedRound

ME, FRIEND = PeerId("me"), PeerId("friend")
OURS, THEIRS = BlobHash(b"a" * 32), BlobHash(b"b" * 32)


def play(waited_s: float, fetch_s: float = 0.0, theirs: BlobHash = THEIRS) -> Report:
    """Report 20 steps, in which this machine trains 6 of 8 rows in 0.3 s."""
    report = Report(ME)
    report.on_event(events.MembersListed((FRIEND,), ("anna",), (0,), ("cpu",), (1,), (1,), (0,)))
    for index in range(20):
        report.on_event(events.Attested(index, 2, 2, fetch_s, 0.0))
        report.on_step(StepTimes(index, 0.3, waited_s, 21_000_000), may_wait=False)
        accepted = (
            AttestedBlob(BatchInterval(0, 6), ME, OURS, OURS),
            AttestedBlob(BatchInterval(6, 8), FRIEND, theirs, theirs),
        )
        report.on_applied(ClosedRound(RoundIndex(index), 0, 1, 4, accepted, (), (), (), ()))
    return report


def test_last_line_has_the_shares(capsys: pytest.CaptureFixture[str]) -> None:
    line = play(waited_s=0.02).describe_end(20)
    assert "Rows: this machine 75%, anna 25%." in line
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("waited_s", "fetch_s", "cause"),
    [
        (0.4, 0.0, "57% of its time: its passes take 0.30 s, and agreeing on a step 0.40 s"),
        (9.0, 8.6, "a gradient of 21.0 MB takes 8.6 s to arrive; use a faster link"),
        (9.0, 0.1, "other machines 9.0 s longer; leave out a slow or busy machine"),
    ],
)
def test_long_waits_are_told_once_with_their_cause(
    waited_s: float, fetch_s: float, cause: str, capsys: pytest.CaptureFixture[str]
) -> None:
    play(waited_s, fetch_s)
    (line,) = capsys.readouterr().err.splitlines()
    assert cause in line


def test_identical_gradients_are_told_once(capsys: pytest.CaptureFixture[str]) -> None:
    play(waited_s=0.0, theirs=OURS)
    (line,) = capsys.readouterr().err.splitlines()
    assert "anna has computed the same gradient as this machine" in line


@pytest.mark.parametrize(
    ("passes_s", "steps", "is_advised"), [(0.1, 3000, True), (3.0, 3000, False), (0.1, 30, False)]
)
def test_local_steps_are_advised_with_both_times_if_they_are_much_faster(
    passes_s: float, steps: int, is_advised: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    Report(ME).advise_on_exchange([StepTimes(1, passes_s, 1.9, 0)], 0.3, steps)
    line = "take 50 min or more, and with --exchange weights about 5 min"
    output = capsys.readouterr().err
    assert line in output if is_advised else not output
