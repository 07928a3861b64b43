"""Shared test set-up: sample sizes, timeouts, expected skips, tiers and the order of files."""

import asyncio
import gc
import inspect
import logging
import os
import re
import signal
import sys
from collections.abc import Generator, Iterator
from functools import cache

import pytest
from hypothesis import HealthCheck, settings
from lab.virtual.loop import run_virtually

from tests.support.paths import ROOT
from tests.support.pretended import pretend
from tests.support.timeouts import NEVER_S

# Machines are shared and noisy, so no test fails for being slow; a failing example is printed as a
# line that reproduces it. Only PSYCHE_TEST_SAMPLES=long draws new examples in every run.
for _name, _examples in (("fast", 20), ("default", 40), ("long", 3000)):
    settings.register_profile(
        _name,
        max_examples=_examples,
        deadline=None,
        derandomize=_name != "long",
        print_blob=True,
        suppress_health_check=[HealthCheck.too_slow],
    )
settings.load_profile(os.environ.get("PSYCHE_TEST_SAMPLES", "default"))

# epoll refuses a timeout of more than 24 days, which a slow mirror's settings may ask for.
if float(os.environ.get("HF_HUB_ETAG_TIMEOUT", "0")) > 3600:
    os.environ["HF_HUB_ETAG_TIMEOUT"] = "3600"

_HANGS_AFTER_S = (
    ("lab/wan", 60.0),
    ("net", 180.0),
    ("interop", 180.0),
    ("", 600.0),
)
"""When a test that is a coroutine fails, by where it is: the first that fits."""

# Started first: one worker runs a whole file, so a long file that starts last delays all.
# Tests of processes and sockets, which wait, take turns with those that compute.
_LONGEST = ("lab", "train", "net", "node", "cli", "model")

_EXPECTED_SKIPS = (
    "this machine has a GPU",
    "this machine has a CUDA device",
    "this user may write anywhere",
    "PSYCHE_TEST_VLLM names no vLLM server",
)
"""With PSYCHE_TEST_SKIPS=fail, only these reasons and the `gpu` marker excuse a skip."""

# Processes that tests start import this tree, the lab and the tests' own programs.
os.environ["PYTHONPATH"] = os.pathsep.join(map(str, (ROOT, ROOT / "tools")))
if _machine := os.environ.get("PSYCHE_TEST_MACHINE"):
    os.environ.update(pretend(_machine))
os.environ["PSYCHE_UPNP"] = "false"  # no test may reconfigure a real router
# A developer's proxy cannot reach the tests' servers.
os.environ["no_proxy"] = f"127.0.0.1,{os.environ.get('no_proxy', os.environ.get('NO_PROXY', ''))}"

gc.set_threshold(50_000)  # simulations make millions of objects, and hardly a cycle among them

# A shell's background job ignores Ctrl-C, and so would everything that the tests start.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# The same holds for a closed terminal under `nohup`. A handler, unlike SIG_IGN, is not inherited.
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    """Commands that are run here configure it for the whole process."""
    root = logging.getLogger("psyche_p2p")
    saved = (root.handlers[:], root.level, root.propagate)
    yield
    root.handlers[:], level, root.propagate = saved
    root.setLevel(level)


@pytest.fixture(autouse=True)
def _seed_torch() -> None:
    """Give each test the same default generator; torch seeds it from entropy."""
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(0)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a test that is a coroutine; one that hangs fails."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    test = pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names})
    limit_s = next(limit_s for place, limit_s in _HANGS_AFTER_S if _is_in(pyfuncitem, place))
    if pyfuncitem.get_closest_marker("virtual_time"):
        run_virtually(asyncio.wait_for(test, NEVER_S))
    else:
        asyncio.run(asyncio.wait_for(test, limit_s))
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if not item.get_closest_marker("gpu"):
        _fail_unexpected_skip(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_unexpected_skip(report)
    return report


def _fail_unexpected_skip(report: pytest.TestReport | pytest.CollectReport) -> None:
    is_skip = report.skipped and isinstance(report.longrepr, tuple)  # unlike an expected failure
    if not is_skip or os.environ.get("PSYCHE_TEST_SKIPS") != "fail":
        return
    if not any(reason in report.longreprtext for reason in _EXPECTED_SKIPS):
        report.outcome, report.longrepr = "failed", f"unexpected skip: {report.longreprtext}"


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    # This hook sees all cases of one function, also if the command line names only one of them.
    collected = yield
    if isinstance(collected, list) and collected:
        _mark_further_cases(collected)
    return collected


def _mark_further_cases(cases: list[pytest.Function]) -> None:
    """Mark as `nightly` the cases of a test that its marker `ci_cases` does not name."""
    marker = cases[0].get_closest_marker("ci_cases")
    if marker is None:
        return
    # A scenario's id begins with the seed of its world, which the caller may choose.
    ids = [re.sub(r"^seed\d+-", "", case.callspec.id) for case in cases]
    if unknown := set(marker.args).difference(ids):  # or renaming a case would take it out of CI
        pytest.fail(f"{cases[0].originalname}: ci_cases names {sorted(unknown)}; choose from {ids}")
    for case, case_id in zip(cases, ids, strict=True):
        if case_id not in marker.args:
            case.add_marker(pytest.mark.nightly)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=_turn)


def pytest_collection_finish() -> None:
    # Exempt the imported modules from garbage collection, which every audit triggers.
    gc.freeze()
    # One sandbox describes all models of this process, since a new one imports for five seconds.
    if sandbox := sys.modules.get("psyche_p2p.model.hf.sandbox"):
        vars(sandbox)["open_sandbox"] = cache(sandbox.open_sandbox)


def pytest_unconfigure() -> None:
    gc.unfreeze()  # or triton would report its objects as leaks


def _turn(item: pytest.Item) -> int:
    turns = (turn for turn, place in enumerate(_LONGEST) if _is_in(item, place))
    return next(turns, len(_LONGEST))


def _is_in(item: pytest.Item, place: str) -> bool:
    """Check whether the test's path, below its tier's directory, begins with `place`."""
    return item.nodeid.split("/", 2)[-1].startswith(place)
