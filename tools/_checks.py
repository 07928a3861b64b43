"""tools/test: runs every check and shows what failed."""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NoReturn

from _changed import GitError, Selector, list_changed_files

ROOT = Path(__file__).resolve().parent.parent
BIN = Path(sys.executable).parent
STATIC_CHECKS = {
    "format": ["ruff", "format", "--check", "--quiet"],
    "lint": ["ruff", "check", "--quiet"],
    "imports": ["lint-imports"],
    "types": ["mypy", "--no-error-summary"],
}
_CORES = os.cpu_count() or 1
_MOST_WORKERS = 4
_LOW_PRIORITY = ("nice", "-n", "10")
"""For what only computes, so that it gives way to peers, which have deadlines."""
_SLOWEST = "--durations=10"
_NO_TESTS_COLLECTED = 5  # an exit code of pytest


@dataclass(frozen=True)
class Tier:
    """A selection of static checks and tests."""

    checks: Mapping[str, list[str]]
    parallel: tuple[str, ...]
    """The directories or files whose tests share the machine with each other."""
    alone: tuple[str, ...] = ()
    """The directories or files whose tests run before those, one at a time."""
    background: tuple[str, ...] = ()
    """The directories whose tests, in virtual time, use the CPU that `alone` leaves idle."""
    samples: str = "default"
    """The sample sizes of property tests and simulations: a profile in tests/conftest.py."""
    markers: str = ""
    """A pytest expression that selects among the tests."""
    workers_per_core: int = 1
    """Unit tests compute, whereas tests of processes and sockets spend much time waiting."""
    spared_cores: int = 0
    """The cores that are left to the static checks."""
    may_be_empty: bool = False
    """True if it is no failure that the markers leave no test."""


UNIT = Tier(
    STATIC_CHECKS,
    ("tests/unit", "tests/scenarios"),
    samples="fast",
    markers="not slow and not nightly",
    # Every worker imports and collects all tests, which takes a seventh of these tests' own time.
    spared_cores=1,
)
INTEGRATION = Tier(
    STATIC_CHECKS | {"unused": ["vulture"]},
    ("tests/unit", "tests/integration"),
    alone=("tests/networks",),
    background=("tests/scenarios",),
    markers="not nightly",
    workers_per_core=2,
)
# Nothing runs in the background here, since some tests in tests/nightly measure time.
NIGHTLY = Tier(
    {},
    INTEGRATION.parallel + INTEGRATION.background,
    alone=(*INTEGRATION.alone, "tests/nightly"),
    markers="nightly",
    workers_per_core=2,
)
CHOSEN = replace(INTEGRATION, checks=STATIC_CHECKS, markers="")
"""For arguments without a tier: whatever they name runs."""


def main() -> int:
    options, arguments = _parse_arguments()
    if options.gpu is not None:
        _test_gpu([*options.gpu, *arguments])
    if options.changed is not None:
        tier = _select_changed(options.changed)
    else:
        tier = options.tier or (CHOSEN if arguments else UNIT)
    os.environ.setdefault("PSYCHE_TEST_SAMPLES", tier.samples)
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # threads that wait for each other, spinning

    commands = {name: [str(BIN / program), *rest] for name, (program, *rest) in tier.checks.items()}
    if tier.background and not arguments:
        commands["scenarios"] = _pytest(tier, tier.background, _spread(_CORES))
    with ThreadPoolExecutor(1) as beside:
        checks = [beside.submit(_check, *named) for named in commands.items()]
        try:
            is_tested = _test_tier(tier, arguments, checks)
            wait(checks)
        except KeyboardInterrupt:
            beside.shutdown(wait=False, cancel_futures=True)
            raise
    failures = [failure for check in checks if (failure := check.result())]
    print(*failures, sep="\n", end="")
    return 0 if is_tested and not failures else 1


def _select_changed(base: str) -> Tier:
    """Print the tests for what has changed since `base`, and return them as a tier."""
    try:
        changed = list_changed_files(ROOT, base)
        if not changed:
            print(f"Nothing has changed since {base}. To test the last commit: --changed HEAD~")
            sys.exit(0)
        selection = Selector(ROOT).select(changed)
    except (GitError, SyntaxError) as error:
        sys.exit(f"error: {error}")
    for title, paths in (
        (f"Files that have changed since {base}", changed),
        ("Test files to run", selection.tests),
        ("Changed files for which no test was found", selection.untested),
        ("Nightly tests that are left out, for tools/test --nightly FILE ...", selection.nightly),
    ):
        if paths:
            print(f"{title} ({len(paths)}):", *paths, sep="\n  ", flush=True)
    networks = tuple(test for test in selection.tests if test.startswith("tests/networks/"))
    others = tuple(test for test in selection.tests if test not in networks)
    return Tier(
        STATIC_CHECKS,
        others,
        alone=networks,
        samples="fast",
        markers="not nightly",
        may_be_empty=True,
    )


def _test_tier(tier: Tier, arguments: list[str], checks: list[Future[str | None]]) -> bool:
    """Run the tests of the foreground, beside or after the checks; return True if all pass."""
    if arguments:
        wait(checks)  # which keeps the terminal free for options such as --pdb
        return _tests(tier, tier.parallel + tier.background + tier.alone, arguments)
    is_tested = _tests(tier, tier.alone, [_SLOWEST])
    if tier.background:
        print("waiting for the scenarios", flush=True)
        wait(checks)  # the parallel tests would leave them no CPU
    workers = tier.workers_per_core * (_CORES - tier.spared_cores)
    return _tests(tier, tier.parallel, [_SLOWEST, *_spread(workers)]) and is_tested


def _parse_arguments() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(
        prog="tools/test",
        description="Run the static checks, and quick unit tests and scenarios in virtual time.",
        epilog="Other arguments go to pytest, and select from any tier: tools/test tests/unit -x",
        allow_abbrev=False,
    )
    tiers = parser.add_mutually_exclusive_group()
    for option, tier, meaning in (
        ("--integration", INTEGRATION, "also slow ones, real processes and networks, as in CI"),
        ("--nightly", NIGHTLY, "only what CI leaves out: further cases and real models"),
    ):
        tiers.add_argument(option, dest="tier", action="store_const", const=tier, help=meaning)
    tiers.add_argument(
        "--changed",
        nargs="?",
        const="main",
        metavar="BASE",
        help="the tests, also slow ones, of the files that have changed since this branch left "
        "BASE (default: main), whether they are committed or not",
    )
    tiers.add_argument(
        "--gpu",
        nargs="*",
        metavar="SCENE",
        help="only training on this machine's GPU, by default all scenes, with a report to paste",
    )
    return parser.parse_known_args()


def _test_gpu(scenes: list[str]) -> NoReturn:
    """Become the program that plays the scenes, which still prints its report after Ctrl-C."""
    os.chdir(ROOT)
    os.environ["PSYCHE_UPNP"] = "false"  # no test may reconfigure a real router
    os.execv(sys.executable, [sys.executable, "-m", "tests.support.training.gpu.report", *scenes])


def _spread(workers: int) -> list[str]:
    """Return the options that spread the tests over workers; none if pytest itself is enough."""
    if workers <= 1:
        return []
    # whole files, in the order of collection: fixtures of a module are made once
    return [f"-n{min(workers, _MOST_WORKERS)}", "--dist=loadfile", "--no-loadscope-reorder"]


def _check(name: str, command: list[str]) -> str | None:
    """Run a command at a low priority and print its verdict; return its output if it failed."""
    began = time.monotonic()
    result = subprocess.run(
        [*_LOW_PRIORITY, *command], cwd=ROOT, text=True, capture_output=True, check=False
    )
    ok = result.returncode == 0
    print(f"{'ok    ' if ok else 'FAILED'} {name} ({time.monotonic() - began:.1f} s)", flush=True)
    return None if ok else f"FAILED {name}\n{result.stdout}{result.stderr}"


def _tests(tier: Tier, paths: tuple[str, ...], arguments: list[str]) -> bool:
    if not paths:
        return True
    code = subprocess.call(_pytest(tier, paths, arguments), cwd=ROOT)
    return code == 0 or (tier.may_be_empty and code == _NO_TESTS_COLLECTED)


def _pytest(tier: Tier, paths: tuple[str, ...], arguments: list[str]) -> list[str]:
    """Return the command for a tier's tests in these directories, or in those of the arguments."""
    selection = ["-o", f"testpaths={' '.join(paths)}", "-m", tier.markers]
    return [str(BIN / "python"), "-m", "pytest", "-q", *selection, *arguments]


if __name__ == "__main__":
    sys.exit(main())
