"""Play scenes, or else all, and print each one's traceback as JSON; it is empty for a pass."""

import faulthandler
import json
import math
import sys
import time
import traceback
from collections.abc import Callable, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
from lab.gpu.meter import Meter
from lab.gpu.plug import plug_in

_HANGS_AFTER_S = 300
_REAL_HANGS_AFTER_S = 1200  # it compiles


def main(kind: str, *names: str) -> int:
    is_real = kind == "real"
    meter = Meter(0) if is_real else plug_in(kind)
    from psyche_p2p.model.nn import precision
    from psyche_p2p.model.spec import memory
    from psyche_p2p.training.devices.select import find_gpu
    from tests.support.training.gpu.checks import BUGS, CHECKS
    from tests.support.training.gpu.real import list_scenes
    from tests.support.training.gpu.scenes import SCENES, Stage

    plays: Mapping[str, Callable[[Stage], object]]
    if is_real:
        gpu = find_gpu()
        assert gpu is not None, "torch sees no GPU"
        kind = gpu.type
        plays = list_scenes(kind)
    else:
        plays = {name: scene.play for name, scene in SCENES.items()} | CHECKS
    failures = {}
    for name in names or [name for name in plays if kind == "cuda" or name not in BUGS]:
        faulthandler.dump_traceback_later(
            _REAL_HANGS_AFTER_S if is_real else _HANGS_AFTER_S, exit=True
        )
        began_s, failures[name] = time.process_time(), ""
        with (
            TemporaryDirectory() as folder,
            patch.object(precision, "FLOAT32_PARAMETERS", 0),  # tiny models compute like real ones
            patch.object(memory, "_SMALL_TENSOR", 0),
            patch.multiple(meter, capacity_bytes=meter.capacity_bytes, spoiled=range(0)),
            patch.object(meter, "cap_bytes", math.inf),  # not the cap of an earlier scene's trainer
        ):
            try:
                plays[name](Stage(kind, meter, Path(folder)))
            except Exception, pytest.fail.Exception:  # noqa: BLE001 - reported
                failures[name] = traceback.format_exc()
        sys.stderr.write(f"{name}: {time.process_time() - began_s:.1f} s\n{failures[name]}")
    sys.stdout.write(json.dumps(failures) + "\n")
    return int(any(failures.values()))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
