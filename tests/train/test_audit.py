"""A trainer's rounds done again by somebody else: honest work is told from lies."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.errors import ModelError
from psyche_p2p.identity import Identity
from psyche_p2p.ids import BatchInterval, BlobHash, EpochIndex, RoundIndex, Signature
from psyche_p2p.model.nn import gradients
from psyche_p2p.model.nn.gradients import Precision
from psyche_p2p.train.audit import HONEST_DISTANCE, LYING_DISTANCE, SAME, AuditExecutor
from psyche_p2p.train.gradients import GradientAccumulator
from psyche_p2p.train.ipc.messages import (
    Apply,
    Beginning,
    Load,
    MakeTargets,
    Repeat,
    Repeated,
    Setup,
    Snapshot,
    Train,
    Work,
)
from psyche_p2p.train.state import open_training_state
from psyche_p2p.train.trainer import Trainer
from psyche_p2p.wire import Commitment, SignedCommitment, encode
from tests.model.known_models import make_known_run
from tests.train.teams import make_setup
from tests.train.test_distillation import config_with

WINDOW, SAMPLES = 4, 8
BITS = learning_rate_to_bits(1.2e-2)
TIERS = (0, 0, 1)
BASES = ("bfloat16", "nf4", "float32")
STRETCH = (1, 2)
"""How many times the usual local steps the rounds of each window have."""
LIE_SHOWS = 0.1
"""From this share of differing votes on it was other work."""


@pytest.fixture
def config() -> RunConfig:
    return config_with(
        distillation={"enabled": False},
        optimizer={"reset_interval_rounds": WINDOW, "weight_decay": 0.01},
    )


def setup_of(
    folder: Path, config: RunConfig, tier: int, peer: int, portions: int = 8, base: str = "float32"
) -> Setup:
    """A trainer's, who holds the model beside adapters in the precision `base`."""
    has_base = bool(config.model.lora.rank)
    return make_setup(
        folder,
        config,
        tier,
        peer=Identity.from_seed(bytes([peer]) * 32).peer_id,
        micro_batch=portions,
        data_dir=str(folder / "tokens") if has_base else "",
        base=str(folder / "known") if has_base else "",
        base_precision=base,
    )


def tier_of(config: RunConfig, peer: int) -> int:
    """Adapters have none."""
    return min(TIERS[peer], config.model.max_tier)


def open_trainer(
    folder: Path, config: RunConfig, peer: int, precision: Precision, base: str, offload: str
) -> Trainer:
    setup = setup_of(folder, config, tier_of(config, peer), peer, base=base)
    devices = "cpu,cpu" if offload == "on" else "cpu"  # which share the model
    state = open_training_state(replace(setup, device=devices, offload=offload))
    state.optimizer.dtype = precision.dtype
    maker = GradientAccumulator(
        config, state.model, state.tier, 8, lambda _: None, precision, state.sums, pieces=3
    )
    return Trainer(state, lambda _: None, maker)


def prove(index: int, batch: BatchInterval, targets: str) -> str:
    """What a student's update says of its lesson; only witnesses look at the signature."""
    if not targets:
        return ""
    blob = BlobHash(bytes.fromhex(targets))
    promise = Commitment(EpochIndex(0), RoundIndex(index), batch, blob, 1, blob, 0)
    return encode(SignedCommitment(promise, Signature(bytes(64)))).hex()


class Run:
    """Rounds of three trainers, one late, whose updates and parameters end in one store."""

    def __init__(
        self,
        folder: Path,
        config: RunConfig,
        precision: Precision = Precision.FLOAT32,
        offload: str = "off",
    ) -> None:
        self._folder, self._config = folder, config
        self._precision, self._offload = precision, offload
        self.trainers = [self._open(peer, base) for peer, base in enumerate(BASES)]
        self.works: list[list[Work]] = []
        """By round, then by trainer."""
        self.snapshots: dict[int, str] = {}
        self.lost: int | None = None
        """The round that is closed with nothing but the first trainer's work."""
        self._teacher = setup_of(folder, config, 0, 0).peer

    def _open(self, peer: int, base: str) -> Trainer:
        return open_trainer(self._folder, self._config, peer, self._precision, base, self._offload)

    def play(
        self,
        rounds: int,
        *,
        liar: int | None = None,
        restarted: int | None = None,
        is_prompt: bool = False,
    ) -> None:
        """Round after round; in the sixth the liar replaces a sample, and one dies before it.

        Each round is trained before the last one is applied, unless everybody is prompt.
        """
        for index in range(rounds):
            if index == WINDOW + 2 and restarted is not None:
                self._restart(restarted, index)
            self.works.append(self._train(index, liar if index == WINDOW + 1 else None))
            if index or is_prompt:
                self._apply(index - 1 + is_prompt)

    def _train(self, index: int, liar: int | None) -> list[Work]:
        made = []
        for peer, trainer in enumerate(self.trainers):
            start = (index * len(TIERS) + peer) * SAMPLES
            batch = BatchInterval(start, start + SAMPLES)
            moved = int(peer == liar)
            trained = BatchInterval(batch.start + moved, batch.end + moved)
            command = Train(
                0,
                index,
                trained.start,
                trained.end,
                BITS,
                teacher=self._teacher,
                targets=self._teach(index, peer, trained),
                lesson=prove(index, batch, self._teach(index, peer, batch)),
                stretch=STRETCH[index // WINDOW],
                is_fresh=peer > 0 and index - 1 == self.lost,
            )
            made.append((batch, trainer.train(command).blob))
        accepted = tuple(blob for _, blob in (made[:1] if index == self.lost else made))
        stretch = STRETCH[index // WINDOW]
        return [
            Work(0, Apply(index, accepted, BITS, stretch), batch.start, batch.end, blob)
            for batch, blob in made
        ]

    def _teach(self, index: int, peer: int, batch: BatchInterval) -> str:
        """The blob of what the first trainer says of a batch, if another learns from it."""
        if TIERS[peer] == 0 or not self._config.distillation.enabled:
            return ""
        return self.trainers[0].make_targets(MakeTargets(0, index, batch.start, batch.end)).blob

    def _apply(self, index: int) -> None:
        for trainer in self.trainers:
            trainer.apply(self.settled(index))
        made = self.trainers[0].snapshot(Snapshot(index + 1, 0))
        self.snapshots[index + 1] = made.blob

    def settled(self, index: int) -> Apply:
        return self.works[index][0].settled

    def _restart(self, peer: int, index: int) -> None:
        """A new process with the parameters of the moment, and less room for the model."""
        made = self.trainers[peer].snapshot(Snapshot(index - 1, tier_of(self._config, peer)))
        self.trainers[peer] = self._open(peer, "int8")
        self.trainers[peer].load(Load(made.blob))

    def audit(self, peer: int, snapshot: int = WINDOW) -> list[Repeated]:
        """What somebody finds who holds the full model, and computes in other portions."""
        audits = AuditExecutor(
            open_training_state(setup_of(self._folder, self._config, 0, 9, portions=3))
        )
        settled = tuple(self.settled(index) for index in range(snapshot, WINDOW))
        before = self.works[WINDOW - 1][peer]
        replay_start: Beginning | None = Beginning(
            self.snapshots[snapshot],
            settled,
            self.settled(WINDOW - 1),
            before.said if before.said in before.settled.blobs else "",
        )
        found, missed = [], list[Apply]()
        for works in self.works[WINDOW : 2 * WINDOW]:
            work = replace(works[peer], missed=tuple(missed))
            if work.said not in work.settled.blobs:
                missed.append(self.settled(work.round))
                continue
            missed.clear()
            found.append(audits.repeat(Repeat(work, replay_start)))
            if not found[-1].is_same:
                break  # nobody goes on from there
            replay_start = None
        return found


def test_honest_work_is_recognised_and_a_lie_is_not(tmp_path: Path, config: RunConfig) -> None:
    run = Run(tmp_path, config)
    run.play(2 * WINDOW, liar=1, restarted=2)
    for peer in (0, 2):
        assert max(one.differing for one in run.audit(peer)) <= SAME
        assert all(one.is_same for one in run.audit(peer, snapshot=WINDOW - 2))
    assert [one.is_fresh for one in run.audit(2)] == [False, False, True, False]
    first, second, *_ = run.audit(1)
    assert first.differing <= SAME
    assert second.differing > LIE_SHOWS
    assert second.is_same is False


@pytest.mark.parametrize("lost", [WINDOW - 1, WINDOW, WINDOW + 2])
def test_a_round_that_the_log_lacks_hides_no_lie_and_makes_none(
    tmp_path: Path, config: RunConfig, lost: int
) -> None:
    run = Run(tmp_path, config)
    run.lost = lost
    run.play(2 * WINDOW, liar=1)
    honest, lie = run.audit(2), run.audit(1)[-1]
    assert {one.round for one in honest if one.is_same} == set(range(WINDOW, 2 * WINDOW)) - {lost}
    assert (lie.round, lie.is_same) == (WINDOW + 1, False)


def test_work_that_takes_more_of_the_model_than_we_hold_is_not_judged(
    tmp_path: Path, config: RunConfig
) -> None:
    """Its trainer may have come back with less, and then we are drawn to repeat what it did."""
    run = Run(tmp_path, config)
    run.play(WINDOW + 1)
    smaller = AuditExecutor(open_training_state(setup_of(tmp_path, config, 1, 9)))
    replay_start = Beginning(run.snapshots[WINDOW], (), None)
    with pytest.raises(ModelError, match="more of the model than we hold"):
        smaller.repeat(Repeat(run.works[WINDOW][0], replay_start))


def test_who_had_applied_every_round_did_its_work_as_well(
    tmp_path: Path, config: RunConfig
) -> None:
    run = Run(tmp_path, config)
    run.play(2 * WINDOW, is_prompt=True)
    for peer in range(len(TIERS)):
        assert max(one.differing for one in run.audit(peer)) <= SAME


@pytest.mark.parametrize("offload", ["off", "on"])
def test_half_the_precision_explains_what_differs_and_no_lie(
    tmp_path: Path, config: RunConfig, monkeypatch: pytest.MonkeyPatch, offload: str
) -> None:
    """The auditor computes in float32, and everybody whom it audits in bfloat16.

    So does who has the parameters themselves in half the precision, and the optimizer elsewhere.
    With more layers, and a momentum that lasts long, there is more to explain.
    """
    monkeypatch.setattr(gradients, "FLOAT32_PARAMETERS", 0)
    deeper = config.model.model_copy(update={"num_layers": 3})
    lasting = config.optimizer.model_copy(update={"momentum": 0.95})
    config = config.model_copy(update={"optimizer": lasting, "model": deeper})
    run = Run(tmp_path, config, Precision.BFLOAT16, offload)
    run.play(2 * WINDOW, liar=1, restarted=2)
    for peer in (0, 2):
        found = run.audit(peer)
        assert max(one.differing for one in found) > 2 * SAME, "there was nothing to explain"
        assert all(one.is_same for one in found)
        assert max(one.distance or 0 for one in found) < HONEST_DISTANCE * 2 / 3  # of few votes
    first, second, *_ = run.audit(1)
    assert first.is_same
    assert second.is_same is False
    assert second.distance is not None
    assert second.distance > 2 * LYING_DISTANCE


@pytest.mark.parametrize("precision", Precision)
def test_adapters_are_repeated_beside_the_model_as_their_trainer_has_it(
    tmp_path: Path, precision: Precision, monkeypatch: pytest.MonkeyPatch
) -> None:
    if precision is Precision.BFLOAT16:
        monkeypatch.setattr(gradients, "FLOAT32_PARAMETERS", 0)
    known = make_known_run(tmp_path, "qwen3", lora=4)
    optimizer = known.optimizer.model_copy(update={"reset_interval_rounds": WINDOW})
    data = known.data.model_copy(update={"sequence_length": 128})
    short = known.model_copy(update={"optimizer": optimizer, "data": data})
    run = Run(tmp_path, short, precision)
    run.play(2 * WINDOW, liar=1, restarted=2)
    for peer in (0, 2):
        found = run.audit(peer)
        assert all(one.is_same for one in found)
    first, second, *_ = run.audit(1)
    assert first.is_same
    assert not second.is_same  # the texts are so much alike that half the precision may hide it


def test_peers_of_a_mixture_agree_and_their_routing_is_repeated(tmp_path: Path) -> None:
    config = config_with(
        distillation={"enabled": False},
        optimizer={"reset_interval_rounds": WINDOW},
        model={"num_experts": 16, "experts_per_token": 2, "intermediate_size": 64},
    )
    run = Run(tmp_path, config)
    run.play(2 * WINDOW, liar=1)
    last = run.settled(2 * WINDOW - 1)
    assert len({trainer.apply(last).roots[0] for trainer in run.trainers}) == 1
    for peer in (0, 2):
        assert all(one.is_same for one in run.audit(peer))
    assert run.audit(1)[-1].is_same is False


def test_a_student_is_repeated_with_its_own_lesson(tmp_path: Path) -> None:
    """Who trained another batch, with a lesson for that one, is found out as others are."""
    config = config_with(
        distillation={"start_round": 0, "warmup_rounds": 1},
        optimizer={"reset_interval_rounds": WINDOW},
    )
    run = Run(tmp_path, config)
    run.play(2 * WINDOW, liar=2)
    first, second = run.audit(2)
    assert first.differing <= SAME
    assert second.differing > LIE_SHOWS
    assert second.is_same is False
