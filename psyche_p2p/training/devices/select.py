"""Selection of the training devices and of the number of CPU threads."""

import os
import platform
from collections.abc import Sequence
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import torch

from psyche_p2p import __version__
from psyche_p2p.common.errors import DeviceFault, ResourceError
from psyche_p2p.common.log import get_logger
from psyche_p2p.model.nn.precision import is_bfloat16_fast
from psyche_p2p.training.devices.health import (
    BUILD_REMEDY,
    advise_on_fault,
    require_sound_device,
)

DEVICE_HELP = "auto, cpu, cuda, cuda:N or mps"
_NAMED_DEVICES = 8
"""The most devices that `describe_devices` lists by name."""
_GPU_DEVICE_NODES = (Path("/dev/nvidia0"), Path("/dev/dxg"), Path("/dev/kfd"))
"""Device nodes of NVIDIA GPUs, of any GPU under WSL, and of AMD GPUs."""
_PCI_DEVICES = Path("/sys/bus/pci/devices")
_NVIDIA = "0x10de"  # its PCI vendor id
_log = get_logger(__name__)


def choose_device(wanted: str) -> torch.device:
    """Resolve a `--device` value; raise ResourceError if this machine has no such device.

    `auto` is the GPU if it works, and otherwise the CPU; `find_device_problem` then has the cause.
    """
    if wanted == "auto":
        gpu = find_gpu()
        return torch.device("cpu") if gpu is None or _explain_fallback(gpu) else gpu
    kind, _, number = wanted.partition(":")
    is_numbered_gpu = kind == "cuda" and number.isdigit()
    if wanted not in ("cpu", "cuda", "mps", "mps:0") and not is_numbered_gpu:
        raise ResourceError(f"there is no device {wanted!r}", f"choose {DEVICE_HELP}")
    if kind == "mps" and not torch.backends.mps.is_available():
        raise ResourceError("this machine has no Metal device", "use --device cpu or auto")
    if kind == "cuda":
        _require_cuda(int(number or 0))
    return torch.device(wanted)


def choose_devices(wanted: str) -> tuple[torch.device, ...]:
    """Resolve a comma-separated `--device` value, with one device per training process."""
    names = wanted.split(",")
    if len(names) == 1:
        return (choose_device(wanted),)
    if platform.system() != "Linux":
        raise ResourceError(
            f"{wanted!r} lists several devices, which is supported only on Linux", "name one device"
        )
    if "auto" in names:
        raise ResourceError(
            "auto cannot be part of a list of devices", "name each device, like cuda:0,cuda:1"
        )
    devices = tuple(choose_device("cuda:0" if name == "cuda" else name) for name in names)
    distinct_gpus = {device for device in devices if device.type == "cuda"}
    # One comparison finds two faults: a GPU that is named twice, and GPUs mixed with another kind
    # of device. Several CPU processes are allowed.
    if distinct_gpus and len(distinct_gpus) < len(devices):
        raise ResourceError(
            f"{wanted!r} are not distinct GPUs", "list each GPU once, and do not include the CPU"
        )
    return devices


def count_on_cpu(devices: Sequence[torch.device]) -> int:
    """Count the processes that share the CPU threads; at least one."""
    return max(1, sum(device.type == "cpu" for device in devices))


def describe_devices(devices: Sequence[torch.device]) -> str:
    """Describe the devices for other peers, in a string of bounded length."""
    if len(devices) > _NAMED_DEVICES:
        return f"{devices[0]} and {len(devices) - 1} more"
    return ",".join(map(str, devices))


@cache
def describe_environment(device: torch.device) -> str:
    """Name what can make two honest machines compute different updates."""
    try:
        transformers = f"transformers {version('transformers')}"
    except PackageNotFoundError:
        transformers = "no transformers"
    return f"{describe_driver(device)}, {transformers}, psyche-p2p {__version__}"


def describe_driver(device: torch.device) -> str:
    """Name a device and the PyTorch build that drives it."""
    build = f"PyTorch {torch.__version__}"
    if device.type != "cuda":
        chip = torch.cpu.get_capabilities()["cpu_name"]
        kind = torch.backends.cpu.get_cpu_capability() if device.type == "cpu" else device.type
        return f"{chip} ({kind}), {build}"
    runtime = f"ROCm {torch.version.hip}" if torch.version.hip else f"CUDA {torch.version.cuda}"
    return f"{torch.cuda.get_device_name(device)}, {runtime}, {build}"


def set_threads(threads: int, processes: int = 1) -> None:
    """Give torch an equal share of `threads`, which `processes` divide among them.

    If `threads` is 0, the total is OMP_NUM_THREADS, or else three quarters of the cores.
    """
    cores = available_cores()
    stated = os.environ.get("OMP_NUM_THREADS", "")
    threads = threads or (int(stated) if stated.isdecimal() else cores - cores // 4)
    torch.set_num_threads(max(1, threads // processes))


def available_cores() -> int:
    """Count the cores that this process may use, which a container may limit."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def find_device_problem(wanted: str, device: torch.device) -> str | None:
    """Return a warning if this machine seems to have a GPU that torch cannot use, or an old one."""
    if device.type == "cuda" and not is_bfloat16_fast(device):
        cost = "training in float32, which is slower and takes more memory"
        return f"{device} has no bf16: {cost}; use an RTX 30 or a newer GPU if you can"
    if wanted != "auto" or device.type != "cpu":
        return None
    if (gpu := find_gpu()) is not None:
        return _explain_fallback(gpu)
    if any(path.exists() for path in _GPU_DEVICE_NODES):
        return f"this machine seems to have a GPU that PyTorch cannot use; {BUILD_REMEDY}"
    if torch.version.cuda and _has_nvidia_chip():
        return "using the CPU, since the NVIDIA GPU has no driver: install it"
    return None


def warn_of_fallback(wanted: str) -> None:
    """Log the cause if `auto` is the CPU because the GPU has a fault."""
    gpu = find_gpu() if wanted == "auto" else None
    if gpu is not None and (warning := _explain_fallback(gpu)):
        _log.warning(warning)


def find_gpu() -> torch.device | None:
    """Return the GPU that torch sees, whether or not it works."""
    if torch.cuda.is_available():
        return torch.device("cuda")
    return torch.device("mps") if torch.backends.mps.is_available() else None


@cache  # `auto` must mean one device for as long as a process lives
def _explain_fallback(gpu: torch.device) -> str | None:
    """Return why `auto` does not take this GPU, with the remedy; None if it does."""
    try:
        require_sound_device(gpu)
    except DeviceFault as fault:
        return f"using the CPU, since {fault.cause}; {advise_on_fault(gpu)}"
    except ResourceError:
        pass  # it is only full, and its user would rather close a program than wait for a CPU
    return None


def _has_nvidia_chip() -> bool:
    return any(path.read_text().strip() == _NVIDIA for path in _PCI_DEVICES.glob("*/vendor"))


def _require_cuda(number: int) -> None:
    if not torch.cuda.is_available():
        why = (
            "the driver is missing or too old"
            if torch.version.cuda
            else "this build of PyTorch has no CUDA support"
        )
        cause = f"torch sees no CUDA device: {why}"
        raise ResourceError(cause, f"use --device cpu, or {BUILD_REMEDY}")
    if number >= torch.cuda.device_count():
        count = torch.cuda.device_count()
        raise ResourceError(f"there is no cuda:{number}, only {count}", "choose a smaller number")
