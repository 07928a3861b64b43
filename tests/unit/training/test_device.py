"""Device selection: the requested device, or a one-line error."""

import os
import re
from collections.abc import Iterator
from itertools import accumulate, chain, repeat
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest
import torch

from psyche_p2p.common import awake
from psyche_p2p.common.errors import ResourceError
from psyche_p2p.model.nn import precision
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.training.devices import health, select
from psyche_p2p.training.devices.select import (
    available_cores,
    choose_device,
    choose_devices,
    count_on_cpu,
    describe_devices,
    find_device_problem,
    set_threads,
)


def test_auto_and_cpu_are_always_available() -> None:
    assert choose_device("cpu") == torch.device("cpu")
    assert choose_device("auto").type in ("cpu", "cuda", "mps")


@pytest.mark.parametrize("wanted", ["gpu", "cpu:0", "cuda:x", "cuda:-1", ""])
def test_unknown_device_is_refused(wanted: str) -> None:
    with pytest.raises(ResourceError, match=r"there is no device|torch sees no CUDA"):
        choose_device(wanted)


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a CUDA device")
def test_missing_cuda_device_error_has_a_hint() -> None:
    with pytest.raises(ResourceError, match=r"use --device cpu, or .* ROCm .* see docs"):
        choose_device("cuda")


def test_thread_count_is_within_the_available_cores() -> None:
    before = torch.get_num_threads()
    try:
        set_threads(1)
        assert torch.get_num_threads() == 1
        set_threads(0)
        assert 1 <= torch.get_num_threads() <= available_cores()
    finally:
        torch.set_num_threads(before)


def test_default_thread_count_follows_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    counts: list[int] = []
    monkeypatch.setattr(torch, "set_num_threads", counts.append)
    monkeypatch.setenv("OMP_NUM_THREADS", "5")
    set_threads(0)
    set_threads(3)
    assert counts == [5, 3]


def test_comma_separated_devices_are_parsed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("platform.system", lambda: "Linux")
    devices = choose_devices("cpu,cpu,cpu")
    assert devices == (torch.device("cpu"),) * 3
    assert describe_devices(devices) == "cpu,cpu,cpu"
    assert count_on_cpu(devices) == 3
    assert describe_devices(devices * 3) == "cpu and 8 more"
    assert describe_devices(choose_devices("cpu")) == "cpu"


@pytest.mark.parametrize("wanted", ["cpu,abacus", "cpu,", ",", "auto,auto", "cpu,auto"])
def test_list_with_an_invalid_device_is_refused(
    monkeypatch: pytest.MonkeyPatch, wanted: str
) -> None:
    monkeypatch.setattr("platform.system", lambda: "Linux")
    with pytest.raises(ResourceError, match=r"there is no device|auto cannot be part of a list"):
        choose_devices(wanted)


def test_cpu_processes_share_the_threads() -> None:
    before = torch.get_num_threads()
    try:
        set_threads(6, processes=2)
        assert torch.get_num_threads() == 3
        set_threads(1, processes=2)
        assert torch.get_num_threads() == 1
    finally:
        torch.set_num_threads(before)


def test_cuda_build_without_a_driver_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    monkeypatch.setattr(select, "_GPU_DEVICE_NODES", ())
    monkeypatch.setattr(select, "_PCI_DEVICES", tmp_path)
    with pytest.raises(ResourceError, match="the driver is missing or too old; use --device cpu"):
        choose_device("cuda")
    assert find_device_problem("auto", torch.device("cpu")) is None
    (tmp_path / "slot").mkdir()
    (tmp_path / "slot" / "vendor").write_text("0x10de\n")
    assert "has no driver: install it" in str(find_device_problem("auto", torch.device("cpu")))


def test_product_is_timed_after_a_slow_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """Or processes on one machine would disagree on bf16, and not reproduce each other's work."""
    moments = accumulate(chain(repeat(5, 6), repeat(1)), initial=0)
    monkeypatch.setattr(precision, "time", SimpleNamespace(perf_counter=lambda: next(moments)))
    assert precision._time_product(torch.ones(2, 2)) == 1


def test_gpu_that_torch_has_no_kernels_for_fails_in_one_line(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    failure = RuntimeError("CUDA error: no kernel image is available\nSearch for it")
    monkeypatch.setattr(health, "is_bfloat16_fast", Mock(side_effect=failure))
    with pytest.raises(
        ResourceError, match="image is available; use --device cpu, or update its driver"
    ):
        health.require_sound_device(torch.device("cuda"))


@pytest.fixture
def gpu_gradient(monkeypatch: pytest.MonkeyPatch) -> Iterator[Mock]:
    """Let torch see a CUDA card, and return what computes its test gradient; the CPU's is 1."""
    on_gpu = Mock()
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(health, "is_bfloat16_fast", lambda _: True)
    monkeypatch.setattr(
        health,
        "_compute_trial",
        lambda _config, on, _precision: [torch.ones(1) if on.type == "cpu" else on_gpu()],
    )
    select._explain_fallback.cache_clear()
    yield on_gpu
    select._explain_fallback.cache_clear()


@pytest.mark.parametrize(
    ("outcome", "cause"),
    [(RuntimeError("no kernel image"), "no kernel image"), (torch.zeros(1), "wrong results")],
)
def test_auto_takes_the_cpu_for_a_faulty_gpu_and_says_why(
    gpu_gradient: Mock, outcome: object, cause: str
) -> None:
    gpu_gradient.side_effect = [outcome]
    device = choose_device("auto")
    assert device.type == "cpu"
    assert re.search(f"{cause}.*CUDA 12.6.*ROCm", str(find_device_problem("auto", device)))
    assert find_device_problem("cpu", device) is None


@pytest.mark.parametrize("outcome", [torch.ones(1), torch.OutOfMemoryError()])
def test_auto_takes_a_gpu_that_works_or_is_only_full(gpu_gradient: Mock, outcome: object) -> None:
    gpu_gradient.side_effect = [outcome]
    assert choose_device("auto").type == "cuda"


def test_gpu_is_checked_for_a_caller_that_has_disabled_gradients() -> None:
    for without_gradients in (torch.no_grad(), torch.inference_mode()):
        with without_gradients:
            found = health._compute_trial(health._MODEL, torch.device("cpu"), Precision.FLOAT32)
        assert len(found) == 2 * len(parameter_shapes(health._MODEL))  # a gradient and a step


@pytest.mark.parametrize(
    ("system", "program"), [("darwin", "caffeinate"), ("linux", "systemd-inhibit")]
)
def test_sleep_is_inhibited_while_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, system: str, program: str
) -> None:
    monkeypatch.setattr(awake, "sys", SimpleNamespace(platform=system))
    with monkeypatch.context() as bare:
        bare.setenv("PATH", str(tmp_path))
        with awake.keep_awake():
            pass  # the program is missing
    os.mkfifo(started := tmp_path / "started")
    (tmp_path / program).write_text(f'#!/bin/sh\necho $$ "$@" > {started}\nexec cat\n')
    (tmp_path / program).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    with awake.keep_awake():
        pid, *_, command = started.read_text().split()
        assert (psutil.pid_exists(int(pid)), command) == (True, "cat")
    assert not psutil.pid_exists(int(pid))
