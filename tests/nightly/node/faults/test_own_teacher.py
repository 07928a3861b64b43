"""A named teacher distills into three trainers on their on-policy rollouts."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from lab.attacks.catalogue import Attack, set_attack
from lab.localnet.peer import Peer
from lab.localnet.plan import identity_of
from lab.processes import children
from lab.trainer.options import TrainerOptions

from psyche_p2p.train.ipc.messages import Save
from tests.integration.node.faults.test_faults import SHORT_EPOCHS
from tests.support.node.faults.network import Network, suspended
from tests.unit.train.test_distillation import config_with, trainer_in

TEACHER = 3
TAUGHT = (
    *SHORT_EPOCHS,
    "rounds.epoch_s=3000",
    f'distillation.teachers=["{identity_of(0, TEACHER).peer_id}"]',
    "distillation.enabled=true",
    "distillation.targets_wait_s=9",
    "distillation.top_k=8",
    "distillation.on_policy.enabled=true",
    "distillation.on_policy.prompt_tokens=32",
)


def test_students_train_on_rollouts_and_report_a_teacher_that_resamples(tmp_path: Path) -> None:
    teacher_model = tmp_path / "wise"
    trainer_in(tmp_path, 0, config_with()).save(Save(str(teacher_model)))
    words = ("--teacher", str(teacher_model), *TrainerOptions(attacks=tmp_path).peer_arguments())
    settings: dict[str, Any] = {"is_honest": range(TEACHER), "words": {TEACHER: words}}
    with Network(tmp_path, (0, 0, 0, 0), TAUGHT, **settings) as network:
        *students, teacher = network.peers
        network.until("all students distill", lambda: all(map(is_taught, students)))
        network.rounds_pass(8)
        assert all(not network.accusations(peer, teacher) for peer in students)
        assert all(
            teacher.tally.peer not in trainers for trainers in students[0].tally.accepted.values()
        )
        set_attack(tmp_path, Attack.RESAMPLED_ROLLOUTS)
        network.until_accused(students, teacher, "rollouts were not sampled from the run's model")
        with suspended(children(teacher.pid)["trainer"]):
            network.rounds_pass(6)
            network.until_back(*students)  # on the data alone
        network.require_equal_roots(besides=[teacher])


def is_taught(peer: Peer) -> bool:
    return "distillation stats" in peer.log_path.read_text()
