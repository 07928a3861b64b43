"""Each scenario gets an empty world. A failure shows the peers' logs, and how to repeat it."""

import gc
import os
import shlex
from collections.abc import Generator, Iterator

import pytest
from lab.virtual.homes import KINDS
from lab.virtual.scenes import ADAMW
from lab.virtual.world import World, open_world


@pytest.fixture(params=os.environ.get("PSYCHE_TEST_SEEDS", "0").split(), ids="seed{}".format)
def world(request: pytest.FixtureRequest) -> Iterator[World]:
    # Audits collect garbage. Spare them what earlier tests have imported, such as transformers.
    gc.collect()
    gc.freeze()
    with open_world(int(request.param)) as opened:
        yield opened


@pytest.fixture(params=["muloco", "adamw"])
def optimizer(request: pytest.FixtureRequest) -> tuple[str, ...]:
    """Play a scenario with each optimizer, given these changes to its run."""
    return ADAMW if request.param == "adamw" else ()


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    """Play a scenario with each kind of run, which `homes.plan_run` makes."""
    return str(request.param)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Leave a scenario to CI unless it is marked `quick`, so that tools/test stays short."""
    if item.get_closest_marker("quick") is None:
        item.add_marker(pytest.mark.slow)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Function,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and isinstance(played := item.funcargs.get("world"), World):
        command = f"PSYCHE_TEST_SEEDS={played.seed} tools/test {shlex.quote(item.nodeid)}"
        report.sections = [part for part in report.sections if "Captured log" not in part[0]]
        report.sections.append(("virtual peers", f"{played.describe()}\nrepeat it: {command}"))
    return report
