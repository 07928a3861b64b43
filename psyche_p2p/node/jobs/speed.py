"""The trainer's speed: measured once, updated by every round, and kept across restarts.

The machine that ran `run create` starts with the speed measured there. Any other times a sample
before it joins. So its first offer is of the right size, and a machine that is too slow for the run
never holds one up.
"""

import json
import socket
from collections import deque
from dataclasses import asdict
from pathlib import Path
from statistics import median

from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.files import write_atomically
from psyche_p2p.common.log import get_logger
from psyche_p2p.member.inputs import Speed
from psyche_p2p.node.jobs.trainer_client import TrainerClient, TrainerFailed, TrainerLost
from psyche_p2p.node.options import RUN_FILE, SPEED_FILE
from psyche_p2p.training.ipc.messages import Measure, Measured, Ready, Setup

_WINDOW = 3
"""The number of rounds whose median is the speed, so that one slow round costs no samples."""
_LARGEST = (1 << 32) - 1
"""The largest speed or step time that a join can state, in its fields of 32 bits."""
_log = get_logger(__name__)


def record_created_speed(folder: Path, device: str, measured: Measured) -> None:
    """Keep what `run create` has measured in the run's directory, for this machine's peer."""
    _write_speeds(folder / SPEED_FILE, {_describe_machine(device): _round_speed(measured)})


class SpeedRecord:
    """The current speed of one trainer setup, backed by a file with an entry for each setup."""

    def __init__(self, path: Path, run_file: Path | None = None) -> None:
        self._path = path
        self._run_file = run_file
        self._key: str | None = None
        """The setup's entry in the file; None until the trainer is ready."""
        self._stored: dict[str, Speed] = {}
        self._recent: deque[Measured] = deque(maxlen=_WINDOW)
        self.current: Speed | None = None
        """None while the speed is unknown."""

    async def recall_or_measure(self, trainer: TrainerClient, setup: Setup, ready: Ready) -> None:
        """Take this setup's speed from a file, or benchmark the trainer if none has it."""
        self._key = _describe_setup(setup, ready)
        self._stored = _read_speeds(self._path)
        self.current = self._stored.get(self._key) or self._recall_created(setup, ready)
        if self.current is not None:
            return
        try:
            measured = await trainer.ask(Measure())
        except (TrainerFailed, TrainerLost) as error:  # the first round may still succeed
            _log.warning("the trainer's speed is unknown", cause=str(error))
            return
        assert isinstance(measured, Measured), f"{measured} to Measure"
        speed = self.on_benchmark(measured)
        _log.debug("speed measured", **asdict(speed))

    def _recall_created(self, setup: Setup, ready: Ready) -> Speed | None:
        """Return the speed that `run create` has measured, if the trainer is set up as it was."""
        is_reduced = setup.tier or ready.helper or ready.offloads_momentum
        has_limits = is_reduced or setup.threads or setup.max_memory_bytes
        if has_limits or self._run_file is None or self._run_file.name != RUN_FILE:
            return None
        created = _read_speeds(self._run_file.with_name(SPEED_FILE))
        return created.get(_describe_machine(ready.device))

    def on_round(self, measured: Measured) -> Speed:
        """Add the timing of a real round, and return the new estimate."""
        self._recent.append(measured)
        tokens_per_s = median(recent.tokens_per_s for recent in self._recent)
        step_s = median(recent.step_s for recent in self._recent)
        return self._adopt(Measured(tokens_per_s, step_s))

    def on_benchmark(self, measured: Measured) -> Speed:
        """Replace the estimate by the result of a benchmark, and return it."""
        self._recent.clear()
        return self._adopt(measured)

    def on_slowdown(self, tokens_per_s: float) -> Speed:
        """Lower the estimate at once to the speed in a cancelled round, and return it."""
        known = self.current or Speed(_LARGEST, 0)
        slowed = Measured(min(tokens_per_s, known.tokens_per_s), known.step_ms / 1000)
        return self.on_benchmark(slowed)

    def _adopt(self, measured: Measured) -> Speed:
        speed = _round_speed(measured)
        self.current = speed
        if self._key is None:
            return speed
        stored = self._stored.get(self._key)
        if stored is None or not speed.is_near(stored):  # noise is not worth a write each round
            self._stored[self._key] = speed
            self._write()
        return speed

    def _write(self) -> None:
        try:
            _write_speeds(self._path, self._stored)
        except StorageError as error:
            _log.warning("the measured speed is not saved", cause=str(error))


def _round_speed(measured: Measured) -> Speed:
    return Speed(
        # at least 1, because the log takes 0 for unknown
        tokens_per_s=min(max(1, round(measured.tokens_per_s)), _LARGEST),
        step_ms=min(round(1000 * measured.step_s), _LARGEST),
    )


def _describe_machine(device: str) -> str:
    """Return the key of the speed in a run's directory, which may be copied to other machines."""
    return f"{socket.gethostname()}, {device}"


def _describe_setup(setup: Setup, ready: Ready) -> str:
    """Return the key of a remembered speed: the settings that change it within one run."""
    return (
        f"tier {setup.tier}, {ready.device}, {ready.precision}, "
        f"threads {setup.threads}, compile {setup.compile}, helper {ready.helper}, "
        f"offloaded momentum {ready.offloads_momentum}"
    )


def _write_speeds(path: Path, speeds: dict[str, Speed]) -> None:
    entries = {key: (speed.tokens_per_s, speed.step_ms) for key, speed in speeds.items()}
    write_atomically(path, json.dumps(entries).encode())


def _read_speeds(path: Path) -> dict[str, Speed]:
    """Read the stored speeds, skipping damaged ones: a missing speed is simply measured again."""
    try:
        speeds = {key: Speed(*entry) for key, entry in json.loads(path.read_bytes()).items()}
    except OSError, ValueError, TypeError, AttributeError:
        return {}
    return {key: speed for key, speed in speeds.items() if _is_plausible(speed)}


def _is_plausible(speed: Speed) -> bool:
    numbers = speed.tokens_per_s, speed.step_ms
    are_in_range = all(type(number) is int and 0 <= number <= _LARGEST for number in numbers)
    return are_in_range and speed.tokens_per_s > 0
