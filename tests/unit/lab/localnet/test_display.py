"""The progress display of a local network."""

import io
import re
from pathlib import Path

import pytest
from lab.localnet.display import Display, Lines, LiveTable
from lab.localnet.peer import Peer, Tally
from lab.localnet.plan import identity_of

from psyche_p2p.common.events import Applied, PhaseEntered, Recorded, RoundClosed, Trained


def peers(folder: Path) -> list[Peer]:
    running = Tally(identity_of(0, 0).peer_id, 0, "trainer")
    for event in (
        PhaseEntered("TRAIN", 0, 2),
        Trained(3, 0, 4, 4.25, 500, 0.5),
        RoundClosed(3, 5, 1, 1, (), (), 16),
        Applied(3, ("11" * 32, "ab" * 32), 0.1),
    ):
        running.on_event(Recorded(0, event))
    waiting = Tally(identity_of(0, 1).peer_id, 0, "witness")
    return [Peer(0, running, folder / "peer0"), Peer(1, waiting, folder / "peer1")]


@pytest.mark.parametrize("kind", [Lines, LiveTable])
def test_progress_describes_the_network(
    tmp_path: Path, kind: type[Lines | LiveTable], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "120")
    stream = io.StringIO()
    display: Display = kind(stream, 64)
    display.show(peers(tmp_path), 12.0)
    display.print_line("killing [peer]")
    display.close()
    text = stream.getvalue()
    assert "16 of 64 tokens, TRAIN, loss 4.2500" in text
    assert "1000 tokens/s" in text
    assert "killing [peer]" in text
    assert ("witness" in text) is (kind is LiveTable)
    assert ("11111111" in text) is (kind is LiveTable)


def test_table_fits_80_columns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    cheater, witness = peers(tmp_path)
    cheater.is_cheater = True
    cheater.is_up = witness.is_up = True
    witness.tally.on_event(Recorded(0, PhaseEntered("WAITING_FOR_MEMBERS", 0, 2)))
    stream = io.StringIO()
    display = LiveTable(stream, 64)
    display.show([cheater, witness], 12.0)
    display.close()
    assert re.search(r"peer 1 +witness +WAITING ", stream.getvalue())
    assert "…" not in stream.getvalue()


def test_progress_lines_are_rate_limited(tmp_path: Path) -> None:
    stream = io.StringIO()
    lines = Lines(stream, 64)
    for tenth in range(60):
        lines.show(peers(tmp_path), tenth / 10)
    assert stream.getvalue().count("\n") == 2
