"""`tools/bench` lists all benchmarks, and the attributes that they patch exist."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner
from lab.bench import counted_peer
from lab.bench.__main__ import BENCHMARKS, bench
from lab.bench.report import check_bounds

from psyche_p2p.common.errors import ExitCode


@pytest.mark.slow
@pytest.mark.parametrize("name", BENCHMARKS)
def test_every_benchmark_has_help_with_an_example(name: str) -> None:
    result = CliRunner().invoke(bench, [name, "--help"])
    assert result.exit_code == 0, result.output
    assert f"Example: tools/bench {name}" in result.output


def test_an_unknown_benchmark_is_refused() -> None:
    result = CliRunner().invoke(bench, ["luck"])
    assert result.exit_code == 2
    assert "No such command 'luck'" in result.output


def test_no_benchmark_is_left_out() -> None:
    modules = Path(counted_peer.__file__).parent.rglob("*.py")
    found = {path.stem for path in modules if "\ndef bench(" in path.read_text()}
    assert found - {"__main__"} == {name.replace("-", "_") for name in BENCHMARKS}


@pytest.mark.parametrize(("module", "name", "_value"), counted_peer.SMALL_TABLES)
def test_attributes_patched_by_the_counted_peer_exist(
    module: object, name: str, _value: object
) -> None:
    assert hasattr(module, name)


def test_missed_bound_is_named_and_fails_a_check(capsys: pytest.CaptureFixture[str]) -> None:
    assert check_bounds({"loss": True}, is_enforced=True) is ExitCode.OK
    assert check_bounds({"loss": True, "time": False}, is_enforced=True) is ExitCode.INVALID
    assert capsys.readouterr().err == "out of bounds: time\n"
    assert check_bounds({"time": False}, is_enforced=False) is ExitCode.OK
