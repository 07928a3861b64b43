"""An option or a key that does not exist is refused before anything is written."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config.load import SHIPPED
from tests.unit.cli.test_main import peer

pytestmark = pytest.mark.slow  # `run create` imports torch


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The working directory and the user's own directory, which must stay empty."""
    folder = tmp_path / "user"
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setenv("HOME", str(folder))
    yield
    assert list(folder.iterdir()) == []


@pytest.mark.parametrize(
    "line",
    [
        "join --follow",
        "join --unfollow",
        "join --service",
        "join --limits hours=1",
        "run invite --standing",
        "run invite --delegate",
        "run create nano --out new-run --passes 2",
        "start my-run --on pc2",
    ],
)
def test_removed_option_is_unknown(line: str) -> None:
    result = peer(*line.split())
    assert result.returncode == ExitCode.USAGE
    assert "No such option" in result.stderr


@pytest.mark.parametrize(
    "key", ["run.revoked", "committee.authorities", "optimizer.max_local_steps"]
)
def test_removed_key_is_unknown(key: str, tmp_path: Path) -> None:
    section, name = key.split(".")
    run_file = tmp_path / "mine.toml"
    preset = (SHIPPED / "nano.toml").read_text() + "\n[committee]\n"
    run_file.write_text(preset.replace(f"[{section}]", f"[{section}]\n{name} = []"))
    for result in (
        peer("run", "create", "nano", "--set", f"{key}=[]", "--out", "new-run"),
        peer("run", "create", run_file, "--out", "new-run"),
        peer("start", "--run-file", run_file),
    ):
        assert result.returncode == ExitCode.CONFIG
        assert key in result.stderr
        assert "is not a known key" in result.stderr
