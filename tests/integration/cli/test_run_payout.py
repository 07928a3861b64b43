"""`psyche-peer run payout`: statements are recomputed from the log, and paid only once."""

import json
import shutil
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.config import run_id
from psyche_p2p.config.load import with_changes
from psyche_p2p.crypto.identity import save_key
from psyche_p2p.node.founding import copy_founding
from psyche_p2p.node.succession import successor
from psyche_p2p.runs.resume import find_predecessor
from psyche_p2p.wire import Phase, open_envelope, seal
from tests.support.cli import shell
from tests.support.cli.stopped_run import CONFIG, OWNER, ROUND, StoppedRun
from tests.support.coordinator.world import identity, param_roots


@pytest.fixture
def finished(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> StoppedRun:
    """A finished run, with its statement in statement.json and a copy of its home in elsewhere/."""
    monkeypatch.chdir(tmp_path)
    run = StoppedRun.create(tmp_path, Phase.FINISHED, 6)
    assert run.call("payout", "--amount", "100.01", "--out", "statement.json") == ExitCode.OK
    shutil.copytree(run.home, "elsewhere")
    return run


def verify_elsewhere(name: str = "statement.json") -> int:
    return shell.run("run", "payout", "--statement", name, "--home", "elsewhere")


def edit(change: Callable[[dict[str, Any]], object]) -> None:
    stated = json.loads(Path("statement.json").read_text())
    change(stated)
    Path("statement.json").write_text(json.dumps(stated))


def test_statement_adds_up_and_is_paid_once(
    finished: StoppedRun, capsys: pytest.CaptureFixture[str]
) -> None:
    shares = json.loads(Path("statement.json").read_text())["shares"]
    assert sum(Decimal(share["amount"]) for share in shares) == Decimal("100.01")
    assert verify_elsewhere() == ExitCode.OK
    assert capsys.readouterr().out.endswith("not paid yet\n")
    assert finished.call("payout", "--amount", 7, "--out", "second.json") == ExitCode.OK
    assert finished.call("payout", "--paid", "statement.json") == ExitCode.OK
    assert verify_elsewhere() == ExitCode.OK
    assert capsys.readouterr().out.endswith("PAID ALREADY, says the owner's confirmation\n")
    assert finished.call("payout", "--paid", "statement.json") == ExitCode.REJECTED
    assert finished.call("payout", "--paid", "second.json") == ExitCode.INVALID
    assert finished.call("payout", "--amount", 7) == ExitCode.REJECTED
    assert len(capsys.readouterr().err.splitlines()) == 3
    confirmation = json.loads(Path("statement.json").read_text())["confirmation"]
    shutil.copy("second.json", "statement.json")
    edit(lambda stated: stated.update(confirmation=confirmation))
    assert verify_elsewhere() == ExitCode.INVALID


FORGERIES: dict[str, Callable[[dict[str, Any]], object]] = {
    "differs from the log in 'shares'": lambda stated: stated["shares"][0].update(amount="99.00"),
    "differs from the log in 'block_hash'": lambda stated: stated.update(block_hash="00"),
    "of another run": lambda stated: stated.update(genesis="00"),
    "does not fit this log": lambda stated: stated.update(until_epoch=9),
    "is not a payout statement": lambda stated: stated.update(amount=[]),
}


@pytest.mark.parametrize("message", FORGERIES)
def test_forged_statement_is_refused_in_one_line(
    finished: StoppedRun, capsys: pytest.CaptureFixture[str], message: str
) -> None:
    edit(FORGERIES[message])
    assert verify_elsewhere() == ExitCode.INVALID
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert finished.call("payout", "--paid", "statement.json") == ExitCode.INVALID
    assert not list(finished.home.rglob("*.paid"))


def test_statement_with_a_repeated_key_is_refused(
    finished: StoppedRun, capsys: pytest.CaptureFixture[str]
) -> None:
    """Python keeps the last value, which is true, but the payer's tool may keep the first."""
    text = Path("statement.json").read_text()
    Path("statement.json").write_text(text.replace('"peer":', '"amount": "99", "peer":', 1))
    assert verify_elsewhere() == ExitCode.INVALID
    assert "repeats a key" in capsys.readouterr().err


def test_trainers_without_a_pass_are_named(
    finished: StoppedRun, capsys: pytest.CaptureFixture[str]
) -> None:
    assert finished.call("payout", "--amount", 7, "--json") == ExitCode.OK
    printed = json.loads(capsys.readouterr().out)
    assert printed["unaudited"] == sorted(share["peer"] for share in printed["statement"]["shares"])
    assert finished.call("payout", "--amount", 7) == ExitCode.OK
    assert f"audited the work of {printed['unaudited'][0]}" in capsys.readouterr().out


def test_only_a_confirmation_of_the_owner_counts(
    finished: StoppedRun, capsys: pytest.CaptureFixture[str]
) -> None:
    save_key(identity(1), Path("other.key"))
    paid = ("payout", "--paid", "statement.json")
    assert finished.call(*paid, "--key", "other.key") == ExitCode.REJECTED
    assert "give the owner's key" in capsys.readouterr().err
    assert finished.call(*paid) == ExitCode.OK
    (confirmation,) = finished.home.rglob("*.paid")
    signed = open_envelope(confirmation.read_bytes(), run_id(CONFIG))
    forged = seal(signed.message, signed.run_id, identity(1), signed.genesis)
    for content in (forged, signed.raw[:-1]):
        confirmation.write_bytes(content)
        assert finished.call("payout", "--amount", 7) == ExitCode.STORAGE
        assert "is damaged; delete it" in capsys.readouterr().err


def test_points_and_what_was_paid_survive_run_continue(
    finished: StoppedRun, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def resume(name: str) -> list[dict[str, Any]]:
        """Finish a run that continues this one, and return the shares of its statement."""
        earlier = find_predecessor(finished.folder, finished.home)
        last = successor._Recovered(RoundIndex(6), param_roots(0)[-1], 0, 6 * ROUND)
        template = successor._plan(earlier, last, identity(1).peer_id, OWNER.peer_id)
        config = with_changes(copy_founding(CONFIG, template), {"run.total_tokens": 8 * ROUND})
        (tmp_path / name).mkdir()
        again = StoppedRun.create(tmp_path / name, Phase.FINISHED, 8, config)
        capsys.readouterr()
        assert again.call("payout", "--amount", 1, "--json") == ExitCode.OK
        return list(json.loads(capsys.readouterr().out)["statement"]["shares"])

    first = json.loads(Path("statement.json").read_text())["shares"]
    unpaid = resume("unpaid")
    assert finished.call("payout", "--paid", "statement.json") == ExitCode.OK
    paid = resume("paid")
    carried = [old["points"] - new["points"] for old, new in zip(unpaid, paid, strict=True)]
    assert carried == [share["points"] for share in first]
