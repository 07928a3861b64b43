"""Trainers share an evaluation, and another's report alone decides nothing."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from psyche_p2p.common import events
from psyche_p2p.common.errors import LossDiverged, WireError
from psyche_p2p.common.ids import BatchInterval, BlobHash, Helper, PeerId, RoundIndex, Tier
from psyche_p2p.config import RunConfig
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import HeldoutMeasured
from psyche_p2p.node.jobs.checkpoints import Checkpoints
from psyche_p2p.node.jobs.evaluation import Evaluator, divide_heldout
from psyche_p2p.training.ipc import messages
from psyche_p2p.wire.codec import decode
from psyche_p2p.wire.generated import round_pb2
from psyche_p2p.wire.messages import HeldoutLoss
from psyche_p2p.wire.records import RewindRound, Slot
from tests.support.coordinator.world import make_config

CONFIG = make_config()
ME, OTHER, STRANGER = map(PeerId, "abc")
SAMPLES, THEIRS = 8, BatchInterval(2, 8)


def slot(peer: PeerId, samples: int, tier: int = 0) -> Slot:
    return Slot(BatchInterval(0, samples), peer, Tier(tier), None)


SLOTS = (slot(OTHER, 3), slot(ME, 1))


class Harness(RoundHistory):
    """An evaluator whose rounds all have the same slots; each sample has 10 tokens."""

    def __init__(
        self, folder: Path, slots: tuple[Slot, ...] = SLOTS, config: RunConfig = CONFIG
    ) -> None:
        super().__init__()
        self.slots = slots
        self.loss = 2.0
        self.commands: list[messages.Evaluate] = []
        self.dispatched: list[HeldoutMeasured | events.Event] = []
        checkpoints = Checkpoints(folder, CONFIG, Tier(0), self, BlobHash(bytes(32)))
        self.evaluator = Evaluator(
            config, ME, Tier(0), SAMPLES, self, checkpoints, self.dispatched.append
        )

    def slots_of(self, _index: RoundIndex) -> tuple[Slot, ...]:
        return self.slots

    async def measure(self, command: messages.Evaluate) -> messages.Evaluated:
        self.commands.append(command)
        losses = (self.loss,) * command.samples
        general = 3.0 if command.has_general_text else None
        return messages.Evaluated(command.tiers, losses[:1], 10 * len(losses), losses, general)

    def evaluate(self, applied: int, *, is_last: bool = False) -> None:
        asyncio.run(self.evaluator.evaluate(self.measure, RoundIndex(applied), is_last=is_last))

    def hear(self, applied: int, loss: float) -> None:
        self.evaluator.on_claim(OTHER, HeldoutLoss(RoundIndex(applied), Tier(0), THEIRS, loss, 20))

    @property
    def curve(self) -> list[tuple[int, float]]:
        evaluated = (event for event in self.dispatched if isinstance(event, events.Evaluated))
        return [(event.param_round, event.loss) for event in evaluated if event.tier == 0]


def test_samples_are_divided_by_batch_among_the_trainers_that_run_the_tier() -> None:
    helper = replace(slot(OTHER, 3), helper=Helper(50))
    slots = (helper, slot(ME, 1), replace(slot(STRANGER, 4), tier=Tier(1)))
    assert divide_heldout(slots, Tier(0), 8) == {ME: BatchInterval(0, 2), OTHER: THEIRS}
    assert [share.size for share in divide_heldout(slots, Tier(1), 8).values()] == [1, 3, 4]
    assert divide_heldout(slots, Tier(0), 1) == {OTHER: BatchInterval(0, 1)}


@pytest.mark.parametrize("is_early", [False, True])
def test_point_is_the_mean_of_all_shares_by_tokens(tmp_path: Path, is_early: bool) -> None:
    harness = Harness(tmp_path)
    if is_early:
        harness.hear(4, 4.0)
    harness.evaluate(4)
    assert bool(harness.curve) == is_early
    harness.hear(4, 4.0)
    assert harness.curve == [(4, 3.0)]
    assert harness.commands == [messages.Evaluate(2, 0, (0,))]


@pytest.mark.parametrize(
    ("peer", "samples", "loss", "tokens"),
    [
        (STRANGER, THEIRS, 1.0, 20),
        (OTHER, BatchInterval(3, 8), 1.0, 20),
        (OTHER, THEIRS, -1.0, 20),
        (OTHER, THEIRS, 1e308, 20),
        (OTHER, THEIRS, 1.0, 1 << 40),
    ],
)
def test_invalid_report_does_not_count(
    tmp_path: Path, peer: PeerId, samples: BatchInterval, loss: float, tokens: int
) -> None:
    harness = Harness(tmp_path)
    harness.evaluate(4)
    harness.evaluator.on_claim(peer, HeldoutLoss(RoundIndex(4), Tier(0), samples, loss, tokens))
    assert harness.curve == []


def test_report_of_nan_is_refused_on_the_wire() -> None:
    report = round_pb2.HeldoutLoss(samples={"end": 1}, loss=float("nan"))
    with pytest.raises(WireError, match="finite"):
        decode(HeldoutLoss, report.SerializeToString())


@pytest.mark.virtual_time
async def test_missing_share_of_the_last_evaluation_is_computed_here(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    await harness.evaluator.evaluate(harness.measure, RoundIndex(4), is_last=True)
    assert events.Evaluated(4, 0, 2.0, 0, general_loss=3.0, samples=SAMPLES) in harness.dispatched
    own_tier = [command for command in harness.commands if command.tiers == (0,)]
    assert own_tier == [messages.Evaluate(2, 0, (0,), True), messages.Evaluate(6, 2, (0,))]


@pytest.mark.virtual_time
async def test_only_tiers_that_a_slice_has_trained_are_evaluated(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    alone = (slot(ME, 1),)
    tiers = []
    for applied, harness.slots in enumerate((alone, (*alone, slot(OTHER, 1, 1)), alone, alone)):
        harness.commands.clear()
        await harness.evaluator.evaluate(harness.measure, RoundIndex(applied), is_last=applied == 3)
        tiers.append([command.tiers[0] for command in harness.commands])
    assert tiers == [[0], [0, 1], [0], [0, 1]]


def test_extended_loss_is_no_evidence_of_a_divergence(tmp_path: Path) -> None:
    harness = Harness(tmp_path, config=make_config(checkpoint={"eval_samples": 4}))
    for applied in (0, 1):
        harness.evaluate(applied)
        claim = HeldoutLoss(RoundIndex(applied), Tier(0), BatchInterval(1, 4), 2.0, 30)
        harness.evaluator.on_claim(OTHER, claim)
        harness.evaluator.on_claim(OTHER, replace(claim, samples=THEIRS, loss=0, is_extended=True))
    evaluated = [event for event in harness.dispatched if isinstance(event, events.Evaluated)]
    losses = [(event.param_round, event.samples, event.loss) for event in evaluated]
    assert losses == [(0, 4, 2.0), (0, SAMPLES, 0.8), (1, 4, 2.0)]
    assert not harness.evaluator.has_jumped


def test_peer_without_a_share_measures_one_sample_and_reports_nothing(tmp_path: Path) -> None:
    harness = Harness(tmp_path, (slot(OTHER, 3),))
    harness.evaluate(4)
    assert (harness.commands, harness.dispatched) == ([messages.Evaluate(1, 0, (0,))], [])


@pytest.mark.parametrize(
    ("own", "claimed", "is_stopped"),
    [
        ((2, 9, 9), (2, 9, 9), True),
        ((2, 9, 2, 9), (2, 9, 2, 9), False),
        ((2, 2, 2), (2, 99, 99), False),
        ((2, 2, 2), (0, 9, 9), False),
        ((0.2, 2, 2), (4, 2, 2), False),
    ],
    ids=["diverged", "spikes", "false rise", "false minimum", "only the own samples"],
)
def test_false_reports_do_not_stop_a_peer(
    tmp_path: Path, own: tuple[float, ...], claimed: tuple[float, ...], is_stopped: bool
) -> None:
    harness = Harness(tmp_path)
    for applied, (harness.loss, claim) in enumerate(zip(own, claimed, strict=True), 1):
        harness.evaluate(applied)
        harness.hear(applied, claim)
    assert len(harness.curve) == len(own)
    if is_stopped:
        with pytest.raises(LossDiverged, match=r"2\.000 to 9\.000.*--learning-rate 0\.01 "):
            harness.evaluator.require_converging(0.04)
    else:
        harness.evaluator.require_converging(0.04)


def test_one_non_finite_batch_is_no_divergence(tmp_path: Path) -> None:
    evaluator = Harness(tmp_path).evaluator
    evaluator.on_non_finite("nan")
    evaluator.on_trained()
    evaluator.on_non_finite("nan")
    evaluator.require_converging(0.04)
    evaluator.on_non_finite("nan")
    with pytest.raises(LossDiverged, match="nan"):
        evaluator.require_converging(0.04)


def test_rewind_ends_a_divergence_and_its_higher_loss_is_no_jump(tmp_path: Path) -> None:
    harness = Harness(tmp_path, (slot(ME, 1),))
    evaluator, jumps = harness.evaluator, []
    for applied, harness.loss in enumerate((2, 2.01, 9, 9, 20, 19), 1):
        if harness.loss == 20:
            with pytest.raises(LossDiverged):
                evaluator.require_converging(0.04)
            evaluator.on_rewound()
        evaluator.has_jumped = False
        harness.evaluate(applied)
        jumps.append(evaluator.has_jumped)
    assert jumps == [False, False, True, False, False, False]
    evaluator.require_converging(0.04)


def test_loss_of_weights_that_a_rewind_has_undone_meanwhile_does_not_count(tmp_path: Path) -> None:
    """Or the restored weights' higher losses would look like a divergence, and stop the peer."""
    harness = Harness(tmp_path, (slot(ME, 1),))
    harness.rewinds = (RewindRound(RoundIndex(12), RoundIndex(0)),)
    harness.evaluator.on_rewound()
    for applied, harness.loss in ((12, 2.0), (16, 9.0), (20, 8.0), (24, 7.0)):
        harness.evaluate(applied)
        harness.evaluator.require_converging(0.04)
    assert harness.curve == [(16, 9.0), (20, 8.0), (24, 7.0)]
