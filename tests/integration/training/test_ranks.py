"""A trainer of several ranks (FSDP2 over gloo) against a single process."""

import sys
from dataclasses import asdict, replace
from pathlib import Path

import pytest
import torch
from lab.trainer.audited_run import SMALLEST_BF16, SampleClock, make_config
from lab.trainer.commands import make_train

from psyche_p2p.common.errors import ModelError
from psyche_p2p.training import state
from psyche_p2p.training.cancellation import RoundCancelled
from psyche_p2p.training.ipc.messages import Cancel, Evaluate, Paused, Previous, Progressed
from psyche_p2p.training.ranks import leader, rank
from psyche_p2p.training.trainer import Trainer
from psyche_p2p.wire.records import Lookahead
from tests.support.training.messages import ask_targets, close_round, commit_targets
from tests.support.training.teams import (
    SAME_UPDATE,
    audit_round,
    compare_rounds,
    measure_difference,
    trainer_on,
)
from tests.unit.training.test_distillation import (
    BITS,
    OPTIMIZERS,
    TEACHER,
    config_with,
    gated_config,
    stats_of,
    trainer_in,
)

ANOTHER_MODEL = """
import sys
from psyche_p2p.training.ranks import __main__, rank
build = rank.unfilled_model
rank.unfilled_model = lambda config, tier: build(config.model_copy(update={"num_layers": 2}), tier)
sys.exit(__main__.main())
"""


@pytest.mark.ci_cases("adamw")
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_two_ranks_produce_the_update_of_one_process(tmp_path: Path, optimizer: str) -> None:
    """With experts, local steps, uneven masks, ranks without samples, and then distillation."""
    experts = {"num_experts": 16, "experts_per_token": 2, "init_std": 0.05}
    config = config_with(model=experts, optimizer={"name": optimizer})
    teacher = trainer_in(tmp_path, 0, config)
    with (
        trainer_on("cpu,cpu", tmp_path, config, tier=1, micro_batch=1, is_masked=True) as team,
        trainer_on("cpu", tmp_path, config, tier=1, micro_batch=1, is_masked=True) as single,
    ):
        commands, sizes = [], {"local_steps": OPTIMIZERS[optimizer], "bits": 8}
        for index, size in enumerate((4, 1, 7, 2, 5, 3)):
            targets = teacher.make_targets(ask_targets(index, 8, 8 + size)).commitment.blob_hash
            taught = {"teacher": TEACHER, "targets_commitment": commit_targets(targets)}
            commands.append(make_train(index, 8, 8 + size, BITS, **sizes, **taught))
        for trainer in (team, single):
            trainer.measure()
        *_, (ours, theirs) = compare_rounds(team, single, commands)
        assert asdict(stats_of(ours)) == pytest.approx(asdict(stats_of(theirs)), rel=1e-3)
        losses = [trainer.evaluate(Evaluate(1)).losses for trainer in (team, single)]
        assert losses[0] == pytest.approx(losses[1], rel=1e-5)
        tokens_bt = torch.arange(24).view(3, 8)
        with torch.no_grad():
            torch.testing.assert_close(*(each._state.model(tokens_bt) for each in (team, single)))


@pytest.mark.nightly
def test_two_ranks_step_behind_a_gate_as_one_process_does(tmp_path: Path) -> None:
    config = gated_config()
    with (
        trainer_on("cpu,cpu", tmp_path, config, tier=0) as team,
        trainer_on("cpu", tmp_path, config, tier=0) as single,
    ):
        commands = [make_train(index, 8, 12, BITS, bits=8) for index in range(4)]
        compare_rounds(team, single, commands)


@pytest.mark.ci_cases("float16")
@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_two_ranks_rebase_as_one_process_does(tmp_path: Path, dtype: str) -> None:
    """In the last round there is only one sample, and so no step before the rebase."""
    config = make_config("muloco", optimizer={"state_dtype": dtype})
    lookahead = Lookahead(momentum_permille=600, trainers=1, samples=8)
    with (
        trainer_on("cpu,cpu", tmp_path, config, tier=0) as team,
        trainer_on("cpu", tmp_path, config, tier=0) as single,
    ):
        command = make_train(0, 0, 8, BITS, local_steps=4, bits=8)
        ours = team.train(command)
        for index, size in ((1, 8), (2, 8), (3, 1)):
            closed = close_round(command, ours)
            command = replace(
                make_train(index, 8 * index, 8 * index + size, BITS, local_steps=4, bits=8),
                lookahead=lookahead,
                previous=Previous(ours.commitment.blob_hash, BITS),
            )
            for trainer in (team, single):
                assert trainer.compute(command) == Paused()
                trainer.evaluate(Evaluate(1))  # this overwrites the weights of all ranks
                trainer.apply(closed)
            ours = team.train(command)
            assert ours.commitment.needs_previous
            assert measure_difference(single, ours, single.train(command)) < SAME_UPDATE, index


def test_two_ranks_cut_a_gradient_together(tmp_path: Path) -> None:
    """Without clipping, which would hide a wrong scale."""
    config = make_config("adamw", 1, optimizer={"max_grad_norm": 0.0})
    with (
        trainer_on("cpu,cpu", tmp_path, config, tier=0, micro_batch=1, is_masked=True) as team,
        trainer_on("cpu", tmp_path, config, tier=0, is_masked=True) as single,
    ):
        team.clock = SampleClock(early_steps=0, most_samples=4)
        command = make_train(0, 0, 12, BITS, bits=8)
        cut = team.train(command)
        exact = single.train(make_train(0, 0, 4, BITS, bits=8))
        assert cut.commitment.untrained == 8
        assert cut.loss == pytest.approx(exact.loss, rel=1e-4)
        assert measure_difference(single, cut, exact) < SAME_UPDATE
        assert audit_round(single, command, cut).outcome == "pass"


def test_two_ranks_stop_a_cancelled_round_together(tmp_path: Path) -> None:
    config = make_config("muloco")
    with (
        trainer_on("cpu,cpu", tmp_path, config, tier=0, micro_batch=1) as ranks,
        trainer_on("cpu", tmp_path, config, tier=0) as single,
    ):
        reports: list[object] = []

        def cancel_within_the_second_step(report: object) -> None:
            reports.append(report)
            if report == Progressed(0, 8, 24):
                team.cancel(Cancel(0))

        team = Trainer(ranks._state, cancel_within_the_second_step)
        with pytest.raises(RoundCancelled):
            team.compute(make_train(0, 0, 24, BITS, local_steps=4, bits=8))
        assert reports[-1] == Progressed(0, 8, 24)
        later = make_train(1, 0, 8, BITS, local_steps=4, bits=8)
        assert measure_difference(single, team.train(later), single.train(later)) < SAME_UPDATE


def test_rank_with_another_model_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader, "RANK_COMMAND", (sys.executable, "-c", ANOTHER_MODEL))
    with (
        pytest.raises(
            ModelError, match=r"^rank 1 on \S+ builds a different model .*; install the same"
        ),
        trainer_on("cpu,cpu", tmp_path, config_with(), tier=0),
    ):
        pass


def test_bf16_ranks_with_local_steps_pass_an_audit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on GPUs, layers are gathered in bf16; rank 0 also checkpoints its activations."""
    monkeypatch.setattr(state, "is_bfloat16_fast", lambda _: True)
    monkeypatch.setattr(rank, "choose_recomputation", lambda *_: True)
    experts = {"num_layers": 2, "num_experts": 2, "experts_per_token": 2}
    config = make_config("muloco", model=SMALLEST_BF16 | experts)
    with (
        trainer_on("cpu,cpu", tmp_path, config, tier=0) as team,
        trainer_on("cpu", tmp_path, config, tier=0) as auditor,
    ):
        assert team.ready(0).precision == "bfloat16"
        command = make_train(0, 0, 8, BITS, local_steps=4)
        result = audit_round(auditor, command, team.train(command))
    assert result.outcome == "pass"
