"""tools/test: runs every check and shows what failed."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
BIN = Path(sys.executable).parent
STATIC_CHECKS = {
    "format": ["ruff", "format", "--check", "--quiet"],
    "lint": ["ruff", "check", "--quiet"],
    "imports": ["lint-imports"],
    "unused": ["vulture"],
    "vocabulary": ["python", "tools/_vocabulary.py"],
    "types": ["mypy", "--no-error-summary"],
}
_MOST_WORKERS = 4


@dataclass(frozen=True)
class Tier:
    """A selection of tests. Each tier includes the ones before it."""

    paths: tuple[str, ...]
    samples: str
    """The sample sizes of property tests and simulations: a profile in tests/conftest.py."""
    workers_per_core: int
    """Unit tests compute, whereas real networks spend much of their time waiting."""
    has_alone: bool = False
    """True if some tests are marked `alone`; they run last, one at a time."""


UNIT = Tier(("tests/unit", "tests/integration/test_smoke.py"), "fast", 1)
INTEGRATION = Tier(("tests/unit", "tests/integration"), "default", 2)
NIGHTLY = Tier((*INTEGRATION.paths, "tests/nightly"), "long", 1, has_alone=True)


def main() -> int:
    options, pytest_arguments = _parse_arguments()
    tier = options.tier or (INTEGRATION if pytest_arguments else UNIT)
    print("static checks, and pytest", *(pytest_arguments or tier.paths), flush=True)
    with ThreadPoolExecutor(1) as beside:  # the first type check takes a minute, on one core
        checks = [beside.submit(_static_check, name) for name in STATIC_CHECKS]
        try:
            if pytest_arguments:  # keep the terminal free for options such as --pdb
                wait(checks)
            is_tested = _tests(tier, pytest_arguments)
        except KeyboardInterrupt:
            beside.shutdown(wait=False, cancel_futures=True)
            raise
    failures = [failure for check in checks if (failure := check.result())]
    print(*failures, sep="\n", end="")
    return 0 if is_tested and not failures else 1


def _parse_arguments() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(
        prog="tools/test",
        description="Run the static checks, the unit tests and one real three-peer network.",
        epilog="Other arguments go to pytest and imply --integration: tools/test tests/unit -x",
        allow_abbrev=False,
    )
    tiers = parser.add_mutually_exclusive_group()
    for option, tier, meaning in (
        ("--integration", INTEGRATION, "also real networks and faults, as in CI"),
        ("--nightly", NIGHTLY, "also soaks, the README's flows, real models and full samples"),
    ):
        tiers.add_argument(option, dest="tier", action="store_const", const=tier, help=meaning)
    return parser.parse_known_args()


def _static_check(name: str) -> str | None:
    """Run a static check and print its verdict; return its output if it failed."""
    program, *arguments = STATIC_CHECKS[name]
    began = time.monotonic()
    result = subprocess.run(
        [str(BIN / program), *arguments], cwd=ROOT, text=True, capture_output=True, check=False
    )
    ok = result.returncode == 0
    print(f"{'ok    ' if ok else 'FAILED'} {name} ({time.monotonic() - began:.1f} s)", flush=True)
    return None if ok else f"FAILED {name}\n{result.stdout}{result.stderr}"


def _tests(tier: Tier, arguments: list[str]) -> bool:
    command = [str(BIN / "python"), "-m", "pytest", "-q", f"--hypothesis-profile={tier.samples}"]
    command += ["-o", f"testpaths={' '.join(tier.paths)}"]  # unless the arguments name paths
    passes = [arguments]
    if not arguments:
        command.append("--durations=10")
        # whole files, in the order of collection: fixtures of a module are made once
        workers = min(tier.workers_per_core * (os.cpu_count() or 1), _MOST_WORKERS)
        passes = [["-m", "not alone", f"-n{workers}", "--dist=loadfile", "--no-loadscope-reorder"]]
        passes += [["-m", "alone"]] * tier.has_alone
    environment = {**os.environ, "PSYCHE_TEST_SAMPLES": tier.samples}
    environment.setdefault("OMP_NUM_THREADS", "1")  # threads that wait for each other, spinning
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # tests start hundreds of processes
    codes = [subprocess.call([*command, *words], cwd=ROOT, env=environment) for words in passes]
    return not any(codes)


if __name__ == "__main__":
    sys.exit(main())
