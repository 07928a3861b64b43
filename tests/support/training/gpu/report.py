"""`tools/test --gpu [SCENE ...]`: play scenes on this machine's GPU, and print a report to paste.

Each scene has a process of its own: a driver may crash one, and a CUDA error lasts until it exits.
"""

import platform
import subprocess
import sys
import textwrap
import time
from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path

import click
import torch

from psyche_p2p.common.errors import ExitCode, ResourceError
from psyche_p2p.model.nn.precision import is_bfloat16_fast
from psyche_p2p.training.devices.health import require_sound_device
from psyche_p2p.training.devices.memory import available_bytes
from psyche_p2p.training.devices.select import describe_environment, find_device_problem, find_gpu
from tests.support.paths import ROOT
from tests.support.training.gpu.real import list_scenes

_LIBRARIES = ("peft", "accelerate", "bitsandbytes")
_PLAY = (sys.executable, "-X", "faulthandler", "-m", "tests.support.training.gpu", "real")
_REPORTED_LINES = 12
"""The end of a failure that is in the report, which must fit into an issue even if all fail."""


def main(*wanted: str) -> int:
    gpu = find_gpu()
    if gpu is None:
        remedy = find_device_problem("auto", torch.device("cpu"))
        remedy = remedy or "tools/test --nightly plays the scenes on a simulated one"
        click.echo(f"error: PyTorch {torch.__version__} sees no GPU to test; {remedy}", err=True)
        return ExitCode.RESOURCES
    known = list_scenes(gpu.type)
    if unknown := [name for name in wanted if name not in known]:
        click.echo(f"error: no scene {unknown[0]!r}; choose from {', '.join(known)}", err=True)
        return ExitCode.USAGE
    try:
        require_sound_device(gpu)
    except ResourceError as error:
        _print_report(gpu, [f"no scene was played: {error}"])
        return ExitCode.RESOURCES
    precision = "bf16" if is_bfloat16_fast(gpu) else "fp32"
    state = f"{available_bytes(gpu) / 1e9:.1f} GB free, computing in {precision}"
    names = list(dict.fromkeys(wanted or known))
    failures: dict[str, str | None] = {}
    try:
        for number, name in enumerate(names, 1):
            click.echo(f"[{number}/{len(names)}] {name} ... ", nl=False)
            failures[name] = _play(name)
    except KeyboardInterrupt:
        click.echo("interrupted")
    _print_report(gpu, [state, *_summarize(failures, len(known))])
    if len(failures) < len(names):
        return ExitCode.INTERRUPTED
    return 1 if any(failures.values()) else 0


def _play(name: str) -> str | None:
    """Play a scene and print its verdict; return its output if it has failed."""
    began_s = time.monotonic()
    result = subprocess.run((*_PLAY, name), text=True, capture_output=True, check=False)
    click.echo(f"{'FAILED' if result.returncode else 'ok'} ({time.monotonic() - began_s:.0f} s)")
    if result.returncode == 0:
        return None
    click.echo(result.stderr)
    return f"{result.stderr.strip()}\nexit code {result.returncode}"


def _summarize(failures: Mapping[str, str | None], count: int) -> list[str]:
    passed = [name for name, failure in failures.items() if failure is None]
    failed = len(failures) - len(passed)
    lines = [f"{len(passed)} passed, {failed} failed, {count - len(failures)} not played"]
    if passed:
        lines += textwrap.wrap(f"passed: {', '.join(passed)}", 100, break_on_hyphens=False)
    for name, failure in failures.items():
        if failure is not None:
            lines.append(f"FAILED: tools/test --gpu {name}")
            lines += [f"    {line[:300]}" for line in failure.splitlines()[-_REPORTED_LINES:]]
    return lines


def _print_report(gpu: torch.device, lines: list[str]) -> None:
    libraries = ", ".join(f"{name} {version(name)}" for name in _LIBRARIES)
    system = f"{platform.platform()}, Python {platform.python_version()}, {libraries}"
    text = "\n".join((describe_environment(gpu), system, *lines))
    text = text.replace(f"{ROOT}/", "").replace(f"{Path.home()}/", "~/")  # they name the user
    click.echo(f"\nPlease paste this block into a report, even if all passed:\n\n```\n{text}\n```")


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
