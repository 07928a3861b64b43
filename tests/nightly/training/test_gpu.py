"""All scenes on the simulated GPU, real peers on it, and Inductor."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from lab.gpu.meter import Meter
from lab.localnet.peer import Peer as RealPeer

from psyche_p2p.common.events import Audited
from tests.support.paths import ROOT
from tests.support.real_peers import expect_progress, found_network, wait_until
from tests.support.training.gpu import expect_pass, needs_simulated_gpu
from tests.support.training.gpu.checks import FAULTS, USES
from tests.support.training.gpu.real import audit_compiled
from tests.support.training.gpu.scenes import SCENES, Stage


@needs_simulated_gpu
@pytest.mark.parametrize(
    ("kind", "name", "group"),
    [
        pytest.param(kind, name, group, id=f"{kind}-{name}")
        for kind in ("cuda", "mps")
        for group in ((*SCENES,), (*USES, *(FAULTS if kind == "mps" else ())))
        for name in group
    ],
)
def test_scene(kind: str, name: str, group: tuple[str, ...]) -> None:
    expect_pass(kind, name, group)


@needs_simulated_gpu
def test_planned_memory_is_that_of_the_trace() -> None:
    command = (sys.executable, "-m", "lab.bench", "gpu", "memory", "--check")
    result = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@needs_simulated_gpu
def test_real_gpu_and_cpu_peers_keep_one_root_and_pass_each_others_audits(tmp_path: Path) -> None:
    def list_verdicts(peer: RealPeer) -> list[str]:
        return [event.verdict for event in peer.tally.noted if isinstance(event, Audited)]

    trainer = shlex.join((sys.executable, "-m", "lab.gpu", "cuda", "--sample-s=0.1"))
    changes = ["committee.audit_fraction=0.5", "members.init_min_members=2"]
    with found_network(
        tmp_path, (0, 0), changes, "cuda", ("--trainer-command", trainer)
    ) as network:
        network.start(network.peers[1])
        expect_progress(peers := network.peers)
        wait_until(
            peers, "both have audited", lambda: all("pass" in list_verdicts(p) for p in peers)
        )
        assert not any("fail" in list_verdicts(peer) for peer in peers)
        assert "torch.compile failed" in peers[0].log_path.read_text(), "it is the default"


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # torch's own
def test_run_compiled_by_inductor_passes_an_eager_audit(tmp_path: Path) -> None:
    assert audit_compiled("lora-nf4", Stage("cpu", Meter(0), tmp_path)) < 0.01
