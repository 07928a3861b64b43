"""`tools/bench` lists all benchmarks, and the docs have their results."""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from lab import report
from lab.bench.__main__ import BENCHMARKS, bench
from lab.bench.figures import Figure, RegressionBaseline, print_figures, remember
from lab.experiments.__main__ import experiments
from lab.report import check_bounds
from lab.sim.__main__ import simulate

from psyche_p2p.common.errors import ExitCode
from tests.support.paths import ROOT

RESULTS = (ROOT / "docs" / "benchmarks.md").read_text()
TOOLS = {"bench": bench, "experiments": experiments, "sim": simulate}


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


def test_laboratory_stays_small() -> None:
    """A new benchmark replaces an old one, whose result goes to docs/internals/decisions.md."""
    assert len(bench.list_commands(click.Context(bench))) <= 16
    modules = (ROOT / "tools").rglob("*.py")
    assert sum(path.read_text().count("\n") for path in modules) <= 26_500


def test_no_benchmark_is_left_out() -> None:
    modules = Path(report.__file__).parent.rglob("*.py")
    found = {path.stem for path in modules if "\ndef bench(" in path.read_text()}
    assert found - {"__main__"} == {name.replace("-", "_") for name in BENCHMARKS}


def list_parts(words: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    """Yield the words and the command of each part: a subcommand, or a required choice."""
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            yield from list_parts(f"{words} {name}", subcommand)
        return
    for parameter in command.params:
        if parameter.required and isinstance(parameter.type, click.Choice):
            yield from ((f"{words} {choice}", command) for choice in parameter.type.choices)
            return
    yield words, command


@pytest.mark.slow
def test_page_of_results_has_every_benchmark_and_only_commands_that_exist() -> None:
    parts = dict(part for name in TOOLS for part in list_parts(f"tools/{name}", TOOLS[name]))
    quoted = set()
    for line in re.findall(rf"`(tools/(?:{'|'.join(TOOLS)})\b[^`]*)`", RESULTS):
        part = next((words for words in parts if f"{line} ".startswith(f"{words} ")), None)
        assert part is not None, line
        options = {option for parameter in parts[part].params for option in parameter.opts}
        own_words = shlex.split(line.partition(" -- ")[0])
        assert {word for word in own_words if word.startswith("--")} <= options, line
        quoted.add(part)
    # This harness serves other commands, and has no result of its own.
    assert {part for part in parts if not part.startswith("tools/bench wan")} - quoted == set()


def test_missed_bound_is_named_and_fails_a_check(capsys: pytest.CaptureFixture[str]) -> None:
    assert check_bounds({"loss": True}, is_enforced=True) is ExitCode.OK
    assert check_bounds({"loss": True, "time": False}, is_enforced=True) is ExitCode.INVALID
    assert capsys.readouterr().err == "out of bounds: time\n"
    assert check_bounds({"time": False}, is_enforced=False) is ExitCode.OK


def test_regression_of_over_five_percent_fails_a_check() -> None:
    baseline = RegressionBaseline(2.0)
    values = (1.89, 1.91, 2.09, 2.11)
    figures = [Figure("ratio", each, least=baseline.least, most=baseline.most) for each in values]
    assert [figure.value for figure in figures if figure.is_met] == [1.91, 2.09]


def test_bound_is_printed_beside_its_figure(capsys: pytest.CaptureFixture[str]) -> None:
    figures = [Figure("speedup", 1.5, least=RegressionBaseline(1.4).least)]
    assert print_figures("part", figures, as_json=False, check=True) is ExitCode.OK
    assert "(at least 1.33)" in capsys.readouterr().out
    print_figures("part", figures, as_json=True, check=True)
    assert json.loads(capsys.readouterr().out)["least"] == 1.33


def test_table_of_regression_baselines_has_exactly_those_of_the_code() -> None:
    code = "".join(path.read_text() for path in Path(report.__file__).parent.rglob("*.py"))
    in_code = re.findall(r"RegressionBaseline\(([\d.]+)\)\.(\w+)", code)
    table = RESULTS.partition("## Regression baselines")[2]
    rows = re.findall(r"\| ([\d.]+) \| At (\w+) ([\d.]+) \|$", table, re.MULTILINE)
    assert sorted((measured, side) for measured, side, _ in rows) == sorted(in_code)
    for measured, side, bound in rows:
        expected = getattr(RegressionBaseline(float(measured)), side)
        assert float(bound) == pytest.approx(expected, abs=0.0051)


def test_finished_part_is_not_run_again(tmp_path: Path) -> None:
    assert remember(tmp_path, "part", lambda: {"loss": 1.0}) == {"loss": 1.0}
    assert remember(tmp_path, "part", lambda: {"loss": 2.0}) == {"loss": 1.0}
