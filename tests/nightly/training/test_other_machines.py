"""A user's first commands on a pretended Mac, and with pretended cards."""

import json
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ExitCode
from tests.support.model import chat_model
from tests.support.paths import ROOT
from tests.support.pretended import pretend
from tests.support.training.gpu import needs_simulated_gpu

PEER = (sys.executable, "-m", "psyche_p2p.cli")
DATA = ("--from", "model", "--data", "rows.jsonl")
CREATE = (*PEER, "run", "create", *DATA, "--lora-rank", "8", "--tokens", "60000", "--out", "run")
START = (*PEER, "start", "run", "--home", "home", "--listen", "127.0.0.1", "--no-lan")
TEST_GPU = (sys.executable, str(ROOT / "tools" / "_checks.py"), "--gpu")
NO_KERNEL = "cuda cannot compute: CUDA error: no kernel image"


@pytest.fixture(autouse=True)
def _enter_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    chat_model.write_chat_model(Path("model"))
    chats = chat_model.as_chats(chat_model.make_pairs(400, "Who jumps", "The fox.", "No."))
    chat_model.write_rows(Path("rows.jsonl"), chats)


def run_on(machine: str, *command: str, exit_code: int = 0) -> str:
    result = subprocess.run(
        command, env=pretend(machine), text=True, capture_output=True, check=False
    )
    output = result.stderr + result.stdout
    assert result.returncode == exit_code, output
    return output


def read_result() -> tuple[int, bytes]:
    """Return the adapter's rounds, and the weights of the merged model."""
    stamp = json.loads(Path("run/adapter/result.json").read_text())
    return stamp["rounds"], Path("run/model/model.safetensors").read_bytes()


def test_resumed_run_on_a_mac_ends_with_the_final_model() -> None:
    run_on("mac", *CREATE)
    events = Path("home/events.jsonl")
    with subprocess.Popen(START, env=pretend("mac")) as peer:
        try:
            while not (events.exists() and re.search(r'"round": ?3\b', events.read_text())):
                assert peer.poll() is None
                time.sleep(0.02)
        finally:
            peer.send_signal(signal.SIGINT)
    assert peer.returncode == ExitCode.OK
    early_rounds, early_model = read_result()
    output = run_on("mac", *START)
    rounds, model = read_result()
    assert f"Done after {rounds} " in output
    assert rounds > early_rounds
    assert model != early_model


def test_localnet_on_a_mac() -> None:
    command = (sys.executable, "-m", "lab.localnet", "--headless", "--config", "nano")
    run_on("mac", *command, "--tiers", "0,1", "--exit-after-rounds", "6")


def test_run_beside_a_gtx_1080_finishes_on_the_cpu_and_names_the_cause() -> None:
    for command in (CREATE, START, (*PEER, "generate", "run", "--prompt", "Who")):
        assert run_on("gtx1080", *command).count(f"using the CPU, since {NO_KERNEL}") == 1
    assert read_result()[0] > 0


def test_checks_of_the_gpu_report_a_gtx_1080() -> None:
    doctor = run_on("gtx1080", *PEER, "doctor", "--gpu")
    report = run_on("gtx1080", *TEST_GPU, exit_code=ExitCode.RESOURCES)
    for output in (doctor, report):
        assert re.search(f"GTX 1080.*{NO_KERNEL}.*CUDA 12.6", output, re.DOTALL)


@needs_simulated_gpu
def test_scenes_for_a_real_gpu_pass_on_the_simulated_one() -> None:
    assert "2 passed, 0 failed" in run_on("rtx4090", *TEST_GPU, "offloaded-lora", "inference")
