"""A peer with a model of its own teaches three trainers on what the run's model answers."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.localnet.peer import Peer
from psyche_p2p.localnet.plan import identity_of
from psyche_p2p.localnet.processes import children
from psyche_p2p.train.ipc.messages import Save
from tests.node.faults.network import Network, standing_still
from tests.node.faults.test_faults import SHORT_EPOCHS
from tests.train.test_distillation import config_with, trainer_in

pytestmark = pytest.mark.slow

TEACHER = 3
TAUGHT = (
    *SHORT_EPOCHS,
    "rounds.epoch_s=3000",
    f'distillation.teachers=["{identity_of(0, TEACHER).peer_id}"]',
    "distillation.enabled=true",
    "distillation.targets_wait_s=9",
    "distillation.top_k=8",
    "distillation.answers.enabled=true",
    "distillation.answers.prompt_tokens=64",
)


def test_trainers_learn_from_answers_and_name_a_teacher_that_draws_again(tmp_path: Path) -> None:
    wise, order = tmp_path / "wise", tmp_path / "draw-again"
    trainer_in(tmp_path, 0, config_with()).save(Save(str(wise)))
    trainer = [sys.executable, "-m", "tests.node.faults.redrawing_teacher", str(order)]
    words = ("--teacher", str(wise), "--trainer-command", shlex.join(trainer))
    told: dict[str, Any] = {"is_honest": range(TEACHER), "words": {TEACHER: words}}
    with Network(tmp_path, (0, 0, 0, 0), TAUGHT, **told) as network:
        *students, teacher = network.peers
        network.until("everybody is taught", lambda: all(map(is_taught, students)))
        network.rounds_pass(8)
        assert all(not network.accusations(peer, teacher) for peer in students)
        assert all(teacher.tally.peer not in who for who in students[0].tally.accepted.values())
        order.touch()
        network.until_accused(students, teacher, "the run's model answered is something else")
        with standing_still(children(teacher.pid)["trainer"]):
            network.rounds_pass(6)
            network.until_back(*students)  # with what the data says
        network.require_equal_roots(besides=[teacher])


def is_taught(peer: Peer) -> bool:
    return "distillation stats" in peer.log_path.read_text()
