"""tools/test: runs every check and shows what failed."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NoReturn

ROOT = Path(__file__).resolve().parent.parent
BIN = Path(sys.executable).parent
STATIC_CHECKS = {
    "format": ["ruff", "format", "--check", "--quiet"],
    "lint": ["ruff", "check", "--quiet"],
    "imports": ["lint-imports"],
    "types": ["mypy", "--no-error-summary"],
}
_MOST_WORKERS = 4


@dataclass(frozen=True)
class Tier:
    """A selection of static checks and tests."""

    checks: Mapping[str, list[str]]
    parallel: tuple[str, ...]
    """The directories whose tests share the machine with each other and with the static checks."""
    alone: tuple[str, ...] = ()
    """The directories whose tests run afterwards, one at a time."""
    samples: str = "default"
    """The sample sizes of property tests and simulations: a profile in tests/conftest.py."""
    markers: str = ""
    """A pytest expression that selects among the parallel tests."""
    workers_per_core: int = 1
    """Unit tests compute, whereas tests of processes and sockets spend much time waiting."""
    spared_cores: int = 0
    """The cores that are left to the static checks."""


UNIT = Tier(
    STATIC_CHECKS,
    ("tests/unit", "tests/scenarios"),
    samples="fast",
    markers="not slow",
    # Every worker imports and collects all tests, which takes a seventh of these tests' own time.
    spared_cores=1,
)
INTEGRATION = Tier(
    STATIC_CHECKS | {"unused": ["vulture"]},
    (*UNIT.parallel, "tests/integration"),
    alone=("tests/networks",),
    workers_per_core=2,
)
NIGHTLY = Tier({}, (), alone=("tests/nightly",))


def main() -> int:
    options, arguments = _parse_arguments()
    if options.gpu is not None:
        _test_gpu([*options.gpu, *arguments])
    tier = options.tier or (replace(INTEGRATION, checks=UNIT.checks) if arguments else UNIT)
    # chosen tests run after the checks, which keeps the terminal free for options such as --pdb
    parallel, alone = ((), tier.parallel + tier.alone) if arguments else (tier.parallel, tier.alone)
    with ThreadPoolExecutor(1) as beside:  # a first type check takes most of a minute, on one core
        checks = [beside.submit(_static_check, *check) for check in tier.checks.items()]
        try:
            is_tested = _tests(
                tier, parallel, ["-m", tier.markers, "--durations=10", *_spread(tier)]
            )
            wait(checks)
            is_tested &= _tests(tier, alone, arguments or ["--durations=10"])
        except KeyboardInterrupt:
            beside.shutdown(wait=False, cancel_futures=True)
            raise
    failures = [failure for check in checks if (failure := check.result())]
    print(*failures, sep="\n", end="")
    return 0 if is_tested and not failures else 1


def _parse_arguments() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(
        prog="tools/test",
        description="Run the static checks, and quick unit tests and scenarios in virtual time.",
        epilog="Other arguments go to pytest and imply --integration: tools/test tests/unit -x",
        allow_abbrev=False,
    )
    tiers = parser.add_mutually_exclusive_group()
    for option, tier, meaning in (
        ("--integration", INTEGRATION, "all of them, and real processes and networks, as in CI"),
        ("--nightly", NIGHTLY, "only the tests that need an external program or a real model"),
    ):
        tiers.add_argument(option, dest="tier", action="store_const", const=tier, help=meaning)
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


def _spread(tier: Tier) -> list[str]:
    """Return the options that spread the tests over workers; none if pytest itself is enough."""
    cores = (os.cpu_count() or 1) - tier.spared_cores
    workers = min(tier.workers_per_core * cores, _MOST_WORKERS)
    if workers <= 1:
        return []
    # whole files, in the order of collection: fixtures of a module are made once
    return [f"-n{workers}", "--dist=loadfile", "--no-loadscope-reorder"]


def _static_check(name: str, command: list[str]) -> str | None:
    """Run a static check and print its verdict; return its output if it failed."""
    program, *arguments = command
    began = time.monotonic()
    result = subprocess.run(
        [str(BIN / program), *arguments], cwd=ROOT, text=True, capture_output=True, check=False
    )
    ok = result.returncode == 0
    print(f"{'ok    ' if ok else 'FAILED'} {name} ({time.monotonic() - began:.1f} s)", flush=True)
    return None if ok else f"FAILED {name}\n{result.stdout}{result.stderr}"


def _tests(tier: Tier, paths: tuple[str, ...], arguments: list[str]) -> bool:
    """Run pytest on these directories, or on the paths that the arguments name."""
    if not paths:
        return True
    command = [str(BIN / "python"), "-m", "pytest", "-q", "-o", f"testpaths={' '.join(paths)}"]
    environment = {"PSYCHE_TEST_SAMPLES": tier.samples, **os.environ}
    environment.setdefault("OMP_NUM_THREADS", "1")  # threads that wait for each other, spinning
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # tests start hundreds of processes
    return subprocess.call([*command, *arguments], cwd=ROOT, env=environment) == 0


if __name__ == "__main__":
    sys.exit(main())
