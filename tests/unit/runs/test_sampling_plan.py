"""The plan of on-policy distillation on a GPU, with the times of `tools/bench distill`."""

from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.config import LoRAConfig, TeacherConfig
from psyche_p2p.node.status.slowdown import TeacherWatch
from psyche_p2p.runs.creation.fit import fit_base
from psyche_p2p.runs.creation.measure import Measurement
from psyche_p2p.runs.creation.plan import Planner
from psyche_p2p.runs.creation.summary import summarize
from tests.unit.runs import test_plan

GPU = Measurement("cuda", is_on_cpu=False, sample_s=0.146, decoding_s=7.2)
TEACHER = TeacherConfig(files=(f"model.safetensors {16 * 10**9} {'0' * 64}",), parameters=8 * 10**9)


def make_planner(server_s: float = 0.0, slots: int = 10_000, **choices: Any) -> Planner:
    planner = test_plan.make_planner(slots, epochs=2, **choices)
    config = planner.config
    sections = {
        "model": config.model.model_copy(update={"lora": LoRAConfig(rank=8), "max_tier": 0}),
        "objective": config.objective.model_copy(update={"name": "opd"}),
        "optimizer": config.optimizer.model_copy(update={"name": "adamw"}),
        "members": config.members.model_copy(update={"init_min_members": 1}),
        "teacher": TeacherConfig() if server_s else TEACHER,
    }
    measured = replace(GPU, server_s=server_s)
    return replace(planner, config=config.model_copy(update=sections), measured=measured)


def describe(planner: Planner) -> str:
    return "\n".join(summarize(planner.plan_fine_tuning(), planner).lines)


@pytest.mark.parametrize(
    ("slots", "machines", "batch"), [(10_000, 2, 128), (10_000, 7, 448), (1000, 7, 56)]
)
def test_each_trainer_gets_enough_prompts_unless_too_few_rounds_remain(
    slots: int, machines: int, batch: int
) -> None:
    config = make_planner(slots=slots, speeds=(1.0,) * machines).plan_fine_tuning()
    assert config.rounds.global_batch_size == batch


def test_plan_says_that_more_machines_need_a_larger_batch() -> None:
    text = describe(make_planner())
    assert "16 GB to download, and 16 GB of a GPU's memory" in text
    assert "2 machines 1.3, 4 machines 1.6, 8 machines 1.9" in text
    assert "with --batch-size 512, 8 machines give 7.6" in text
    assert "server" not in text


def test_plan_says_that_a_server_is_the_limit() -> None:
    text = describe(make_planner(server_s=0.096))
    assert "8 machines give 2.6" in text
    assert "the teacher's server is the limit" in text


def test_gpu_must_hold_the_teacher_too() -> None:
    assert fit_base(make_planner().config).cards[-1].card_gb == 24
    assert fit_base(make_planner(server_s=0.1).config).cards[-1].card_gb == 4


def test_trainer_warns_once_of_a_teacher_that_stays_slow(caplog: pytest.LogCaptureFixture) -> None:
    watch = TeacherWatch()
    for teacher_s in (9, 9, 4, 9, 9):
        watch.on_round(teacher_s, 10)
    assert not caplog.records
    for _ in range(5):
        watch.on_round(8, 10)
    (record,) = caplog.records
    assert "the teacher is the bottleneck: scoring takes 80%" in record.getMessage()
