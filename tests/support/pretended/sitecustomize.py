"""With this directory on PYTHONPATH, Python pretends the machine in PSYCHE_TEST_MACHINE.

mac       macOS by name, without Linux's calls, /proc, 127.0.0.2 and long socket paths; it has
          neither Metal nor the arithmetic of arm64
gtx1080   a CUDA card for which this build of torch has no kernels
rtx4090   the simulated GPU, for programs that expect a real one

Only this project's code sees the name of the system, or the GTX 1080. Libraries would load code
that is not there.
"""

import errno
import os
import platform
import sys
from contextlib import nullcontext
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

_OURS = tuple(str(Path(__file__).parents[3] / name) for name in ("psyche_p2p", "tests", "tools"))
_LINUX_SYMBOLS = ("renameat2", "prctl", "mallopt", "malloc_trim")
_LINUX_FUNCTIONS = ("fdatasync", "sched_getaffinity", "sched_setaffinity")
_MAX_SOCKET_PATH = 103


def _is_asked_by_us() -> bool:
    return sys._getframe(2).f_code.co_filename.startswith(_OURS)


class _MacSys(ModuleType):
    @property
    def platform(self) -> str:
        return "darwin" if _is_asked_by_us() else str(vars(self)["platform"])


def _refuse_as_a_mac(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "ctypes.dlsym" and arguments[1] in _LINUX_SYMBOLS:
        raise AttributeError(arguments[1])
    if event in ("open", "os.scandir", "os.listdir") and str(arguments[0]).startswith("/proc"):
        if "psutil" not in sys._getframe(1).f_code.co_filename:  # it has other means on a Mac
            raise FileNotFoundError(errno.ENOENT, "hidden", arguments[0])
    elif event == "socket.bind":
        address = arguments[1]
        if not isinstance(address, tuple):
            if len(address) > _MAX_SOCKET_PATH:
                raise OSError("AF_UNIX path too long")
        elif str(address[0]).startswith("127.") and address[0] != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, "macOS has one loopback address")


def _pretend_mac() -> None:
    for name in _LINUX_FUNCTIONS:
        vars(os).pop(name, None)
    os.process_cpu_count = os.cpu_count  # as os defines it without sched_getaffinity
    system = platform.system()
    platform.system = lambda: "Darwin" if _is_asked_by_us() else system
    sys.__class__ = _MacSys
    sys.addaudithook(_refuse_as_a_mac)


class _TorchWithOldCard(SourceFileLoader):
    """An import hook, since most processes of a peer must not import torch."""

    @classmethod
    def find_spec(cls, name: str, *_: object) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name) if name == "torch" else None
        if spec is not None:
            spec.loader = cls(name, str(spec.origin))
        return spec

    def exec_module(self, module: ModuleType) -> None:
        def is_available() -> bool:
            return _is_asked_by_us()

        def launch_kernel() -> NoReturn:
            cause = "no kernel image is available for execution on the device"
            raise RuntimeError(f"CUDA error: {cause}\nCompile with `TORCH_USE_CUDA_DSA`")

        super().exec_module(module)
        cuda = module.cuda
        cuda.is_available = is_available
        cuda._lazy_init = launch_kernel
        cuda.device = type("device", (nullcontext,), {})
        cuda.device_count = lambda: 1
        cuda.get_device_name = lambda *_: "NVIDIA GeForce GTX 1080"
        cuda.is_bf16_supported = lambda **_: False
        cuda.mem_get_info = lambda *_: (7 << 30, 8 << 30)


match os.environ.get("PSYCHE_TEST_MACHINE"):
    case "mac":
        _pretend_mac()
    case "gtx1080":
        sys.meta_path.insert(0, _TorchWithOldCard)
    case "rtx4090":
        from lab.gpu.plug import plug_in

        plug_in("cuda")
