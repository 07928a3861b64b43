"""A run of the Python API with real peers: DPO on a real model."""

import json
import random
from pathlib import Path

from lab.scripts.machines import open_machines

import psyche_p2p
from tests.support.model.chat_model import write_rows
from tests.support.real_peers import PEER_SCRIPT


def test_three_peers_teach_smollm2_a_preference_and_pass_their_audits(tmp_path: Path) -> None:
    numbers = [random.Random(seed).sample(range(10, 100), 2) for seed in range(900)]
    pairs = [
        {"prompt": f"max({a}, {b}) = ", "chosen": str(max(a, b)), "rejected": str(min(a, b))}
        for a, b in set(map(tuple, numbers))
    ]
    run = psyche_p2p.create_run(
        tmp_path / "run",
        model="HuggingFaceTB/SmolLM2-135M-Instruct",
        data=write_rows(tmp_path / "pairs.jsonl", pairs),
        lora_rank=8,
        sequence_length=32,
        batch_size=9,
        tokens=20 * 9 * 32,
        learning_rate=5e-4,
        machines=3,
        settings={"committee.audit_fraction": 0.25},
    )
    (script := tmp_path / "peer.py").write_text(PEER_SCRIPT)
    with open_machines(tmp_path) as machines:
        host = machines.run("host", script, run.path)
        assert host.code
        code = psyche_p2p.Run(run.path, tmp_path / "host" / "home").invite(uses=2)
        peers = [host, *(machines.run(name, script, code) for name in ("second", "third"))]
        for peer in peers:
            peer.finish()
    shares = [float(p.read(r'"heldout_reward/kind=accuracy": ([\d.]+)')) for p in peers]
    lines = [line for peer in peers for line in peer.output.splitlines()]
    audits = [
        json.loads(line.split("audit_result ")[1]) for line in lines if "audit_result " in line
    ]
    print(shares, [round(audit["distance"], 4) for audit in audits])  # noqa: T201
    assert sum(shares) / len(shares) >= 0.9
    assert {audit["verdict"] for audit in audits} == {"pass"}
    assert "reward accuracy" in (tmp_path / "run" / "report.html").read_text()
