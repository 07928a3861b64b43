"""`psyche-peer doctor`: findings about the machine, and the classification of NAT."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner

from psyche_p2p.api.doctor import Finding, describe_nat, describe_sandbox, examine_machine
from psyche_p2p.cli.inspection.doctor import doctor
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr


def examine(*arguments: str) -> dict[str, dict[str, str]]:
    result = CliRunner().invoke(doctor, [*arguments, "--no-upnp", "--json"], catch_exceptions=False)
    findings = map(json.loads, result.stdout.splitlines())
    return {finding["subject"]: finding for finding in findings}


def test_full_disk_and_bad_code_get_remedies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(free=10**8)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    found = examine("psyche:99:abc", "--home", str(tmp_path / "not" / "yet"))
    assert list(found) == ["version", "device", "memory", "disk", "sandbox", "network"]
    assert "--home" in found["disk"]["remedy"]
    assert "protocol version 99" in found["network"]["detail"]
    assert "update" in found["network"]["remedy"]


@pytest.mark.parametrize(
    ("abi", "expected"),
    [
        (None, "can read your files"),
        (5, "but not from signaling processes, or from Unix sockets"),
        (6, "but not from Unix sockets"),
        (9, "and from other processes' Unix sockets"),
    ],
)
def test_sandbox_names_what_the_kernel_leaves_open(abi: int | None, expected: str) -> None:
    assert expected in describe_sandbox(abi).detail


@pytest.mark.skipif(not shutil.which("gcc"), reason="needs gcc")
def test_cuda_machine_is_told_what_torch_compile_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def examine_compiler() -> Finding:
        (found,) = (each for each in examine_machine(tmp_path) if each.subject == "compiler")
        return found

    monkeypatch.setattr("psyche_p2p.api.doctor.choose_device", lambda _: torch.device("cuda"))
    monkeypatch.setattr("psyche_p2p.api.doctor.describe_driver", str)
    monkeypatch.setattr("psyche_p2p.api.doctor.find_device_problem", lambda *_: None)
    monkeypatch.setattr("psyche_p2p.api.doctor.available_bytes", lambda _: 10**10)
    monkeypatch.setattr("sysconfig.get_path", lambda _: str(tmp_path))
    monkeypatch.delenv("CC", raising=False)
    without_headers = examine_compiler()
    assert "cannot compile Python.h" in without_headers.detail
    assert "python3-dev" in str(without_headers.remedy)

    (tmp_path / "Python.h").write_text("#include <stdlib.h>\n")
    assert examine_compiler().remedy is None

    monkeypatch.setenv("PATH", str(tmp_path))
    without_gcc = examine_compiler()
    assert "gcc is missing" in without_gcc.detail
    assert "apt install gcc" in str(without_gcc.remedy)


@pytest.mark.parametrize(
    ("observed", "kind", "is_problem"),
    [
        ("/ip4/44.0.0.1/udp/4001/quic-v1", "port-preserving", False),
        ("/ip4/44.0.0.1/udp/5555/quic-v1", "symmetric", True),
        ("/ip4/44.0.0.1/tcp/4001", "UDP is blocked", True),
        ("/ip4/44.0.0.2/tcp/5555", "none", False),
        ("/ip4/192.168.0.2/tcp/4001", "unknown", False),
    ],
)
def test_nat_is_classified(observed: str, kind: str, is_problem: bool) -> None:
    own = tuple(parse_multiaddr(f"/ip4/{host}/tcp/4001") for host in ("192.168.0.2", "44.0.0.2"))
    finding = describe_nat(parse_multiaddr(observed), own)
    assert kind in finding.detail
    assert bool(finding.remedy) is is_problem


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU")
def test_gpu_check_without_a_gpu_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    found = examine("--gpu")
    assert list(found) == ["version", "device"]
    assert "GPU" in found["device"]["remedy"]
