"""GRPO on a real model: learning on three peers, and the audits of bf16 and of forgers."""

import json
import re
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest
from lab.scripts.machines import open_machines
from lab.trainer.audited_run import AuditedRun, Participant
from lab.virtual.world import open_world

import psyche_p2p
from psyche_p2p.api.create import NewRun
from psyche_p2p.common import events
from psyche_p2p.model.checkpoint.pretrained import find_model
from psyche_p2p.model.nn.precision import Precision
from tests.scenarios.test_grpo import play
from tests.support.model.chat_model import write_rows
from tests.support.real_peers import PEER_SCRIPT
from tests.support.training.grpo import (
    FORGERIES,
    create_grpo_run,
    forging,
    train_again,
)

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
_AS_ON_AN_IDLE_MACHINE = {
    "rounds.epoch_s": 1200.0,
    "rounds.max_round_train_s": 300.0,
    "checkpoint.final_eval_samples": 64,
}
"""What `run create` plans from its timings. They enter the run id, which seeds the rollouts."""


def create_larger_number_run(folder: Path, seed: int) -> NewRun:
    """Create the tutorial's run of 24 rounds, for three machines."""
    pairs = [*permutations(range(10, 100), 2)][::7]
    rows = ({"prompt": f"max({a}, {b}) = ", "answer": max(a, b)} for a, b in pairs)
    settings = {"run.seed": seed, "data.shuffle_seed": seed, "checkpoint.every_rounds": 0}
    return psyche_p2p.create_run(
        folder / "run",
        model=MODEL,
        data=write_rows(folder / "prompts.jsonl", rows),
        reward="exact-match",
        max_completion_length=2,
        lora_rank=8,
        sequence_length=64,
        batch_size=6,
        tokens=24 * 6 * 64,
        learning_rate=3e-4,  # at 1e-3 some seeds settle on copying one number
        machines=3,
        settings=settings | _AS_ON_AN_IDLE_MACHINE,
    )


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_three_peers_teach_smollm2_the_larger_number(tmp_path: Path, seed: int) -> None:
    """The peers are virtual, since real ones' keys and speeds change the rollouts of every run."""
    run = create_larger_number_run(tmp_path, seed)
    with open_world(seed) as world:
        for _ in range(3):
            world.add(data_dir=tmp_path / "run" / "tokens", base=str(find_model(MODEL)))
        founder = world.machines[0]
        world.start_run(run.created.config)
        assert world.until_exit(founder).is_finished
        accuracy = {event.param_round: 1 - event.loss for event in founder.seen(events.Evaluated)}
    print(accuracy)  # noqa: T201
    assert accuracy[0] < 0.2
    assert accuracy[max(accuracy)] >= 0.8


def test_three_real_peers_pass_their_audits_and_report_rewards(tmp_path: Path) -> None:
    run = create_larger_number_run(tmp_path, seed=1)
    (script := tmp_path / "peer.py").write_text(PEER_SCRIPT)
    with open_machines(tmp_path) as machines:
        host = machines.run("host", script, run.path)
        assert host.code
        code = psyche_p2p.Run(run.path, tmp_path / "host" / "home").invite(uses=2)
        peers = [host, *(machines.run(name, script, code) for name in ("second", "third"))]
        for peer in peers:
            peer.finish()
    # The peer's log shares the stream, so an event may follow other text on its line.
    output = "\n".join(peer.output for peer in peers)
    evaluations, audits = (
        [json.loads(found) for found in re.findall(name + r" (\{.*\})", output)]
        for name in ("evaluated", "audit_result")
    )
    accuracy = {event["param_round"]: 1 - event["loss"] for event in evaluations}
    print(accuracy, [round(audit["distance"], 4) for audit in audits])  # noqa: T201
    assert accuracy[0] < 0.2 < accuracy[max(accuracy)]
    assert {audit["verdict"] for audit in audits} == {"pass"}
    report = (tmp_path / "run" / "report.html").read_text()
    assert all(words in report for words in ("held-out reward", "without signal"))
    assert ", reward " not in report, "rollouts quote the run's prompts"
    folder = tmp_path / "run"
    inputs: dict[str, Any] = {"base": MODEL, "data_dirs": [folder / "tokens"]}
    found = psyche_p2p.verify(folder / "model", folder / "archive", replay="all", **inputs)
    assert found.verdict == "verified", found


def test_smollm2s_bf16_rollouts_pass_and_forged_ones_fail(tmp_path: Path) -> None:
    rows = [{"prompt": f"In {year}, the"} for year in range(1900, 1960)]
    config, places = create_grpo_run(tmp_path, find_model(MODEL), rows, max_completion_length=24)
    trainers = (Participant(Precision.BFLOAT16),)
    (run := AuditedRun(tmp_path, config, trainers, samples=2, **places)).play()
    found = {"bf16": run.audit(0)}
    for kind in FORGERIES:
        with forging(kind):
            update = train_again(run)
        found[kind] = run.audit(0, update)
    print(found)  # noqa: T201
    assert [result.outcome for result in found.values()] == ["pass", *["fail"] * 3]


def test_no_honest_peer_is_accused_in_200_rounds(tmp_path: Path) -> None:
    with open_world(0) as world:
        play(world, tmp_path, 200)
