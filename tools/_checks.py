"""tools/test: runs every check and shows what failed."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
BIN = Path(sys.executable).parent
STATIC_CHECKS = {
    "format": ["ruff", "format", "--check", "--quiet"],
    "lint": ["ruff", "check", "--quiet"],
    "types": ["mypy", "--no-error-summary"],
    "imports": ["lint-imports"],
    "unused": ["vulture"],
    "vocabulary": ["python", "tools/_vocabulary.py"],
}
_MOST_WORKERS = 4
_MARKERS = {"fast": "not slow and not long", "default": "not long", "long": ""}


def main() -> int:
    options, pytest_arguments = _parse_arguments()
    if pytest_arguments or options.samples == "fast":
        passed = [_show(_static_check(name)) for name in STATIC_CHECKS]
        return 0 if all([*passed, _tests(options.samples, pytest_arguments)]) else 1
    with ThreadPoolExecutor(1) as beside:  # the first type check takes a minute, on one core
        checks = [beside.submit(_static_check, name) for name in STATIC_CHECKS]
        try:
            is_tested = _tests(options.samples, [])
        except KeyboardInterrupt:
            beside.shutdown(wait=False, cancel_futures=True)
            raise
        return 0 if all([*(_show(check.result()) for check in checks), is_tested]) else 1


def _parse_arguments() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(
        prog="tools/test",
        description="Format, lint, types, imports, unused code, vocabulary, then tests.",
        epilog="Other arguments go to pytest: tools/test --fast tests/wire -k envelope",
    )
    samples = parser.add_mutually_exclusive_group()
    samples.add_argument("--fast", dest="samples", action="store_const", const="fast")
    samples.add_argument("--long", dest="samples", action="store_const", const="long")
    parser.set_defaults(samples="default")
    return parser.parse_known_args()


@dataclass(frozen=True)
class Checked:
    """The result of a static check."""

    ok: bool
    text: str


def _show(checked: Checked) -> bool:
    print(checked.text, flush=True)
    return checked.ok


def _static_check(name: str) -> Checked:
    program, *arguments = STATIC_CHECKS[name]
    began = time.monotonic()
    result = subprocess.run(
        [str(BIN / program), *arguments], cwd=ROOT, text=True, capture_output=True, check=False
    )
    ok = result.returncode == 0
    line = f"{'ok    ' if ok else 'FAILED'} {name} ({time.monotonic() - began:.1f} s)"
    return Checked(ok, line if ok else f"{line}\n{result.stdout}{result.stderr}")


def _tests(samples: str, arguments: list[str]) -> bool:
    command = [str(BIN / "python"), "-m", "pytest", "-q", f"--hypothesis-profile={samples}"]
    if _MARKERS[samples] and "-m" not in arguments:
        command += ["-m", _MARKERS[samples]]
    if not arguments:
        # whole files, in the order of collection: fixtures of a module are made once
        command += ["-n", str(_workers()), "--dist", "loadfile", "--no-loadscope-reorder"]
    environment = {**os.environ, "PSYCHE_TEST_SAMPLES": samples}
    environment.setdefault("OMP_NUM_THREADS", "1")  # threads that wait for each other, spinning
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # tests start hundreds of processes
    result = subprocess.run([*command, *arguments], cwd=ROOT, env=environment, check=False)
    return result.returncode == 0


def _workers() -> int:
    """Two a core, since much of the time goes by in waiting, but no crowd."""
    return min(2 * (os.cpu_count() or 1), _MOST_WORKERS)


if __name__ == "__main__":
    sys.exit(main())
