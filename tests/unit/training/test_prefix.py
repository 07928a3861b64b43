"""Updates of a part of an offer: their values, their audits, and false claims about them."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from lab.trainer.audited_run import AuditedRun, Participant, SampleClock, make_config
from lab.trainer.commands import make_train

from psyche_p2p.blobs import read_layout
from psyche_p2p.common.ids import BlobHash, Helper
from psyche_p2p.coordinator.state.rules import MACHINE_TOLERANCE
from psyche_p2p.objectives import gradients
from psyche_p2p.training.ipc.rounds import read_update
from psyche_p2p.wire import BlobHeader
from psyche_p2p.wire.messages import Prefix
from tests.support.training.teams import SAME_UPDATE, measure_difference, trainer_on
from tests.unit.training.test_distillation import BITS
from tests.unit.training.test_exact import audit, play, verify

pytestmark = pytest.mark.slow
OFFER: dict[str, Any] = {"samples": 24, "surplus_steps": 4, "early_steps": 3, "gap": 5}
"""Twelve steps of two samples."""


def read_header(run: AuditedRun, number: int = 0) -> BlobHeader:
    return read_layout(run.states[0].store.read(run.describe(number).update.blob_hash)).header


def claim(run: AuditedRun, prefix: Prefix) -> BlobHash:
    """Seal the first trainer's last update again, with another prefix and the tokens of that."""
    state = run.states[0]
    header = read_header(run)
    blob = run.describe(0).update.blob_hash
    parts = [part for _, part in read_update(state.config, state.store, blob)]
    tokens = prefix.samples * state.config.data.sequence_length
    sealed = run.trainers[0].store_update(
        run.commands[0], parts, tokens, header.loss, header.param_round, prefix=prefix
    )
    return sealed.blob_hash


@pytest.mark.parametrize("lacks_memory", [False, True])
def test_cut_gradient_is_that_of_its_prefix(tmp_path: Path, lacks_memory: bool) -> None:
    """Without clipping, which would hide a wrong scale, and with uneven masks."""
    config = make_config("adamw", 1, optimizer={"max_grad_norm": 0.0})
    backpropagate = gradients.backpropagate
    sizes: list[int] = []

    def fail_once(part: Any, *rest: Any) -> Any:
        sizes.append(len(part))
        if lacks_memory and len(sizes) == 2:
            raise torch.OutOfMemoryError
        return backpropagate(part, *rest)

    with trainer_on("cpu", tmp_path, config, tier=0, micro_batch=2, is_masked=True) as trainer:
        exact = trainer.train(make_train(0, 0, 4, BITS, bits=8))
        trainer.clock = SampleClock(early_steps=0, most_samples=4)
        with patch.object(gradients, "backpropagate", fail_once):
            cut = trainer.train(make_train(0, 0, 12, BITS, bits=8))
    assert sizes == ([2, 2, 1, 1, 1, 1] if lacks_memory else [2, 2])
    assert (cut.commitment.untrained, cut.tokens) == (8, exact.tokens)
    assert cut.loss == pytest.approx(exact.loss, rel=1e-5)
    assert measure_difference(trainer, cut, exact) < SAME_UPDATE


def test_cut_gradient_is_reproduced(tmp_path: Path) -> None:
    machines = Participant(most_samples=16), Participant(tier=1, most_samples=0)
    run = play(tmp_path, make_config("adamw", 1), machines, samples=24, gap=5)
    for number, samples in enumerate((16, 8)):
        assert read_header(run, number).prefix == Prefix(samples)
        assert audit(run, number).is_exact
    assert verify(run).is_exact


@pytest.mark.parametrize("shard_count", [1, 2])
def test_cut_and_rebased_steps_are_reproduced(tmp_path: Path, shard_count: int) -> None:
    machines = (
        Participant(most_samples=18),
        Participant(tier=1, most_samples=0),
        Participant(helper=Helper(50), most_samples=10),
        Participant(),
    )
    run = play(tmp_path, make_config("muloco", 8), machines, shard_count=shard_count, **OFFER)
    prefixes = Prefix(18, 9, 3), Prefix(4, 5, 1), Prefix(10, 7, 3), Prefix(24, 12, 3)
    for number, prefix in enumerate(prefixes):
        assert read_header(run, number).prefix == prefix
        assert audit(run, number).is_exact
    assert verify(run).is_exact


def test_claim_of_untrained_samples_or_steps_fails(tmp_path: Path) -> None:
    run = play(tmp_path, make_config("muloco", 8), [Participant(most_samples=14)], **OFFER)
    assert run.audit(0, claim(run, Prefix(14, 7, 3))).outcome == "pass"
    claims = {
        "the whole offer": Prefix(24, 12, 3),
        "a part of a step": Prefix(13, 7, 3),
        "steps that would raise its norm bound": Prefix(14, 12, 3),
        "fewer steps than its samples need": Prefix(14, 4, 3),
    }
    for name, prefix in claims.items():
        assert run.audit(0, claim(run, prefix), tolerance=MACHINE_TOLERANCE).outcome == "fail", name


def test_claim_of_a_whole_gradient_fails(tmp_path: Path) -> None:
    config = make_config("adamw", 1)
    run = play(tmp_path, config, [Participant(most_samples=8)], samples=64)
    assert run.audit(0, claim(run, Prefix(8))).outcome == "pass"
    assert run.audit(0, claim(run, Prefix(64))).outcome == "fail"


def test_early_steps_cannot_be_claimed_on_the_true_weights(tmp_path: Path) -> None:
    run = play(tmp_path, make_config("muloco"))
    prefix = read_header(run).prefix
    assert prefix is not None
    assert run.audit(0, claim(run, replace(prefix, early_steps=1))).outcome == "fail"
