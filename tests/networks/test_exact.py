"""Real peers: honest runs are reproduced bit for bit, and unlike machines name nobody."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from lab.localnet.network import LocalNetwork
from lab.localnet.peer import Peer
from lab.localnet.plan import PSYCHE_PEER, Plan, make_run_config
from lab.trainer.options import TrainerOptions

from psyche_p2p.common.events import Audited, DifferenceReported
from psyche_p2p.config import load_run_config
from psyche_p2p.observe.event_log import read_events
from tests.support.real_peers import SMALL_MODEL, wait_until

pytestmark = pytest.mark.nightly
_SWITCHES = ("ATEN_CPU_CAPABILITY=default", "MKL_CBWR=COMPATIBLE", "OPENBLAS_CORETYPE=Nehalem")
"""They change the kernels of torch, of its BLAS library, and of numpy's."""


def verify(folder: Path, summary: str, *options: str, switch: str = "") -> dict[str, Any]:
    """Run the command that `tools/localnet` advises, on all updates."""
    *_, advised = summary.partition("psyche-peer verify")
    words = [*PSYCHE_PEER, "verify", *shlex.split(advised), "--replay=all", "--json", *options]
    output = subprocess.check_output(["env", *switch.split(), *words], cwd=folder, text=True)
    found: dict[str, Any] = json.loads(output)
    assert not any(each["unexplained_rounds"] for each in found["trainers"].values())
    return found


def run_localnet(folder: Path, *flags: str) -> str:
    command = [sys.executable, "-m", "lab.localnet", *flags]
    return subprocess.check_output(command, text=True, env=os.environ | {"TMPDIR": str(folder)})


@pytest.mark.parametrize(
    "flags",
    ["--tiers=0,1,2 --distill", "--tiers=0,0,1 --helper-fractions=0,0.5,0"],
    ids=["distillation", "helper"],
)
def test_localnet_is_verified(tmp_path: Path, flags: str) -> None:
    assert verify(tmp_path, run_localnet(tmp_path, *flags.split()))["verdict"] == "verified"


def test_another_verifier_reproduces_localnet_or_says_what_differs(tmp_path: Path) -> None:
    summary = run_localnet(tmp_path)
    for threads in (1, 3, 16):
        assert verify(tmp_path, summary, f"--threads={threads}")["verdict"] == "verified"
    for switch in _SWITCHES:
        found = verify(tmp_path, summary, switch=switch)
        assert found["verdict"] in ("verified", "consistent")
        assert all(
            bool(each["inexact"]) == bool(each["unlike"]) for each in found["trainers"].values()
        )


def list_events[EventT](peer: Peer, kind: type[EventT]) -> list[EventT]:
    recorded = read_events(peer.home / "events.jsonl")
    return [line.event for line in recorded if isinstance(line.event, kind)]


@pytest.mark.parametrize("kind", ["kernels", "settings"])
def test_no_honest_peer_is_named(tmp_path: Path, kind: str) -> None:
    """The first two peers are alike, and the second restarts. Each other one differs from them."""
    programs = {}
    arguments = {}
    if kind == "kernels":
        programs = {at: ("env", switch, *PSYCHE_PEER) for at, switch in enumerate(_SWITCHES, 2)}
    else:
        arguments = {
            2: TrainerOptions(precision="bfloat16").peer_arguments(),
            3: ("--device", "cpu,cpu"),
            4: ("--threads=2", "--micro-batch=1"),
        }
    plan = Plan((0,) * 5)
    # Equal shares have all peers drawn soon, and fine grids show every difference.
    changes = [*SMALL_MODEL, "committee.audit_fraction=0.5", "optimizer.bits=8"]
    changes.append("rounds.equal_batches=true")
    config = make_run_config(load_run_config(Path("nano")), plan, 100_000, changes)
    network = LocalNetwork(plan, config, tmp_path, None, programs, arguments)
    founder, twin, *_ = peers = network.assemble()

    def have_all_audited_all(since: int) -> bool:
        audited = ({a.peer for a in list_events(p, Audited) if a.round >= since} for p in peers)
        return all(len(others) == len(peers) - 1 for others in audited)

    try:
        network.start(founder)
        wait_until([founder], "the founder listens", lambda: founder.tally.addresses)
        for peer in peers[1:]:
            network.start(peer)
        wait_until(peers, "five rounds", lambda: len(founder.tally.accepted) > 5)
        twin.kill()
        network.start(twin)
        restarted = len(founder.tally.accepted) + 2
        wait_until(peers, "each has audited each", lambda: have_all_audited_all(restarted))
    finally:
        for peer in peers:
            peer.kill()
            peer.close()
    assert [report for peer in peers for report in list_events(peer, DifferenceReported)] == []
    audits = list_events(founder, Audited)
    assert any(each.is_exact for each in audits if each.peer == twin.tally.peer)
    assert not all(each.is_exact for each in audits if each.verdict == "pass"), "some must differ"
