"""Plugging the simulated GPU into a process, for good. It has to come before torch's import."""

import ctypes
import platform
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from shutil import which
from tempfile import TemporaryDirectory

from lab.gpu.meter import Meter

_TORCH = "2.16."
_IS_ACCELERATOR = "_ZN2at11accelerator13isAcceleratorEN3c1010DeviceTypeE"
"""`at::accelerator::isAccelerator`. If it is true, autograd wants the device's streams."""


def why_unavailable() -> str:
    """Return why no GPU can be simulated here, or the empty string."""
    if platform.system() != "Linux" or not which("cc"):
        return "the simulated GPU needs Linux and a C compiler"
    found = version("torch")
    if not found.startswith(_TORCH):
        return f"the simulated GPU rests on internals of torch {_TORCH}x, and this is {found}"
    return ""


def plug_in(kind: str, capacity_bytes: int = 24 * 10**9, *, has_values: bool = True) -> Meter:
    """Give this process a GPU of the kind `cuda` or `mps`.

    Without values its floating-point tensors have only shapes, so a model of any size is traced.
    """
    if reason := why_unavailable():
        raise RuntimeError(reason)
    if "torch" in sys.modules:
        raise RuntimeError("torch is imported already")
    with TemporaryDirectory() as folder:  # the loader prefers a symbol that it has seen first
        source, library = Path(folder, "override.c"), Path(folder, "override.so")
        source.write_text(f"_Bool {_IS_ACCELERATOR}(signed char type) {{ return 0; }}")
        subprocess.run(("cc", "-shared", "-fPIC", "-o", library, source), check=True)
        ctypes.CDLL(str(library), ctypes.RTLD_GLOBAL)
    from lab.gpu.backend import register

    register(kind, meter := Meter(capacity_bytes), has_values=has_values)
    return meter
