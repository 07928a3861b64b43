"""Checkpoints are published only with an agreed root, and old ones are pruned."""

import logging
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import (
    BatchInterval,
    BlobHash,
    EpochIndex,
    Height,
    ParamRoot,
    RoundIndex,
    Tier,
)
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import State
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE, read_manifest
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.node.jobs.checkpoints import Checkpoints, count_eval_samples
from psyche_p2p.wire import AttestedBlob, Phase
from psyche_p2p.wire.records import ClosedRound, RewindRound
from tests.support.coordinator.world import World, make_config

CONFIG = make_config(checkpoint={"every_rounds": 4, "keep": 2})
DATA = BlobHash(b"d" * 32)
OTHER = ParamRoot(b"x" * 32)


@pytest.mark.parametrize(("every", "samples"), [(0, 64), (5, 4), (48, 16), (500, 64)])
def test_evaluation_size_scales_with_training_time(every: int, samples: int) -> None:
    config = make_config(
        checkpoint={"every_rounds": every},
        rounds={"global_batch_size": 8},
    )
    assert count_eval_samples(config) == samples


def test_configured_evaluation_size_overrides_the_interval() -> None:
    assert count_eval_samples(make_config(checkpoint={"every_rounds": 1, "eval_samples": 56})) == 56


@pytest.mark.parametrize(("growth", "rounds", "count"), [(1, 750, 3), (18, 347, 24), (64, 98, 24)])
def test_growth_keeps_the_tokens_between_checkpoints(
    tmp_path: Path, history: RoundHistory, growth: int, rounds: int, count: int
) -> None:
    config = make_config(checkpoint={"every_rounds": 250})
    checkpoints = Checkpoints(tmp_path, config, Tier(0), history, DATA)
    world = World.start(config, 1)
    world.run_until(Phase.TRAIN)
    grown = replace(world.state.open_rounds[0], samples=growth * config.rounds.global_batch_size)
    due = 0
    for index in map(RoundIndex, range(rounds)):
        after = RoundIndex(index + 1)
        opened = replace(grown, round=index)
        history.on_state(replace(world.state, open_rounds=(opened,), next_round=after))
        due += checkpoints.is_scheduled(after)
    assert due == count


@pytest.fixture
def history() -> RoundHistory:
    return RoundHistory()


@pytest.fixture
def checkpoints(tmp_path: Path, history: RoundHistory) -> Checkpoints:
    checkpoints = Checkpoints(tmp_path / "checkpoints", CONFIG, Tier(1), history, DATA)
    checkpoints.open()
    return checkpoints


@cache
def roots(seed: int) -> tuple[ParamRoot, ...]:
    return initial_roots(with_changes(CONFIG, {"run.seed": seed}))


def state_after(param_round: int, agreed: tuple[ParamRoot, ...]) -> State:
    """Return the run's state at the block that agrees on these roots."""
    begun = World.start(CONFIG, 3).state
    last = BatchInterval(24 * param_round, 24 * param_round + 1)
    update = AttestedBlob(last, begun.members[0].peer, DATA, DATA)
    closed = ClosedRound(RoundIndex(max(0, param_round - 1)), 0, 1, 4, (update,))
    return replace(
        begun,
        height=Height(param_round + 3),
        epoch=EpochIndex(1),
        next_round=RoundIndex(param_round),
        trained_samples=20 * param_round,
        closed_rounds=(closed,) if param_round else (),
        param_round=RoundIndex(param_round),
        param_roots=agreed,
    )


def write(checkpoints: Checkpoints, param_round: int, seed: int) -> RoundIndex:
    """Write a checkpoint as the trainer would, with weights from `seed`."""
    applied, tier = RoundIndex(param_round), Tier(1)
    place = checkpoints.unproven_place(applied)
    write_checkpoint(place, CONFIG.model, initial_state(CONFIG.model, seed, tier), tier)
    checkpoints.take(applied)
    return applied


def settle(checkpoints: Checkpoints) -> list[Path]:
    checkpoints.write_losses()
    done = [checkpoints.carry_out(decision) for decision in checkpoints.take_decided()]
    return [path for path in done if path is not None]


def test_block_that_could_not_be_stored_publishes_no_checkpoint(
    checkpoints: Checkpoints, history: RoundHistory
) -> None:
    write(checkpoints, 4, seed=1)
    history.on_state(state_after(4, roots(1)))
    assert checkpoints.has_work
    checkpoints.stop_following()
    assert settle(checkpoints) == checkpoints.published() == []


def test_checkpoint_is_published_with_its_block_once_agreed(
    checkpoints: Checkpoints, history: RoundHistory
) -> None:
    history.on_state(state_after(0, roots(0)))
    write(checkpoints, 4, seed=1)
    assert settle(checkpoints) == checkpoints.published() == []
    agreed = state_after(4, roots(1))
    history.on_state(agreed)
    assert checkpoints.has_work
    assert settle(checkpoints) == checkpoints.published()
    (folder,) = checkpoints.published()
    assert folder.name == "round-00000004"
    manifest = open_checkpoint(folder).manifest
    assert manifest is not None
    origin = manifest.origin
    assert origin is not None
    assert (origin.height, origin.block_hash) == (agreed.height, agreed.block_hash)
    assert (origin.epoch, origin.param_round, origin.first_sample) == (1, 4, 97)
    assert origin.tokens == 80 * CONFIG.data.sequence_length
    assert origin.param_roots == roots(1)
    assert (origin.config, origin.run_id, origin.data_manifest) == (CONFIG, agreed.run_id, DATA)
    assert not checkpoints.is_missing(RoundIndex(4))


def test_contradicted_or_skipped_checkpoint_is_deleted(
    checkpoints: Checkpoints, history: RoundHistory, caplog: pytest.LogCaptureFixture
) -> None:
    write(checkpoints, 4, seed=1)
    history.on_state(state_after(4, (roots(1)[0], OTHER, OTHER)))  # ours is the one in the middle
    assert settle(checkpoints) == []
    write(checkpoints, 5, seed=1)
    history.on_state(state_after(6, roots(1)))
    assert settle(checkpoints) == []
    warnings = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert len(warnings) == 1, "only the mismatch warns"
    assert list(checkpoints.unproven_place(RoundIndex(0)).parent.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rounds", "kept"),
    [((4, 8, 12, 16), (12, 16)), ((4, 8, 9, 11), (8, 11)), ((5, 6, 7), (6, 7))],
)
def test_pruning_keeps_the_newest_and_prefers_periodic_checkpoints(
    checkpoints: Checkpoints,
    history: RoundHistory,
    rounds: tuple[int, ...],
    kept: tuple[int, ...],
) -> None:
    for seed, param_round in enumerate(rounds):
        write(checkpoints, param_round, seed)
        history.on_state(state_after(param_round, roots(seed)))
        settle(checkpoints)
    names = [path.name for path in checkpoints.published()]
    assert names == [f"round-{param_round:08}" for param_round in kept]


@pytest.mark.slow
def test_checkpoint_with_the_lowest_heldout_loss_is_kept_beside_the_last(
    checkpoints: Checkpoints, history: RoundHistory
) -> None:
    bests = []
    for seed, (param_round, loss) in enumerate({4: 3.0, 7: 1.0, 8: 2.0, 12: 2.5}.items()):
        checkpoints.record_losses(write(checkpoints, param_round, seed), {0: loss}, loss)
        history.on_state(state_after(param_round, roots(seed)))
        settle(checkpoints)
        bests.append(checkpoints.find_best())
    best, last = checkpoints.published()
    assert (best.name, last.name) == ("round-00000007", "round-00000012")
    assert bests == [None, None, best, best]


@pytest.mark.slow
def test_checkpoint_whose_loss_prints_like_the_last_is_not_the_best(
    checkpoints: Checkpoints, history: RoundHistory
) -> None:
    for seed, (param_round, loss) in enumerate({4: 3.9551, 8: 3.9553}.items()):
        checkpoints.record_losses(write(checkpoints, param_round, seed), {0: loss}, loss)
        history.on_state(state_after(param_round, roots(seed)))
        settle(checkpoints)
    assert checkpoints.find_best() is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "claimed",
    [(1.0, 0.1, 0.1, 3.0), (9.0, 2.0, 2.5, 3.0), (None, 2.0, 2.5, 3.0)],
    ids=["too low for others", "too high for the best", "withheld"],
)
def test_false_reports_do_not_cost_the_best_checkpoint(
    checkpoints: Checkpoints, history: RoundHistory, claimed: tuple[float | None, ...]
) -> None:
    own = ({0: 1.0, 1: 1.0}, {0: 2.0}, {1: 2.5, 2: 0.1}, {0: 3.0, 1: 3.0})
    for seed, param_round in enumerate((4, 8, 12, 16)):
        checkpoints.record_losses(write(checkpoints, param_round, seed), own[seed], claimed[seed])
        history.on_state(state_after(param_round, roots(seed)))
        settle(checkpoints)
    best, _ = checkpoints.published()
    assert checkpoints.find_safest() == (4, best)


@pytest.mark.slow
def test_rewind_brings_back_the_earlier_best_and_deletes_what_it_has_undone(
    tmp_path: Path, history: RoundHistory
) -> None:
    config = make_config(checkpoint={"every_rounds": 4, "keep": 4})
    checkpoints = Checkpoints(tmp_path, config, Tier(1), history, DATA)
    for seed, (param_round, loss) in enumerate({4: 2.0, 8: 3.0, 12: 1.0}.items()):
        checkpoints.record_losses(write(checkpoints, param_round, seed), {0: loss}, loss)
        history.on_state(state_after(param_round, roots(seed)))
        settle(checkpoints)
    first, second, _ = checkpoints.published()
    write(checkpoints, 13, seed=3)
    history.on_state(state_after(13, roots(3)))
    rewinds = (RewindRound(RoundIndex(13), RoundIndex(8)),)
    history.on_state(replace(state_after(14, roots(1)), rewinds=rewinds))
    assert settle(checkpoints) == [], "round 13 was agreed on, and then undone"
    assert (checkpoints.find_newest(), checkpoints.find_best()) == ((8, second), first)
    assert checkpoints.find_safest() == (4, first)
    write(checkpoints, 14, seed=1)
    (third,) = settle(checkpoints)
    assert sorted(tmp_path.iterdir()) == [first, second, third]


def test_unverified_checkpoint_of_a_killed_process_is_deleted(
    checkpoints: Checkpoints, history: RoundHistory
) -> None:
    write(checkpoints, 4, seed=1)
    history.on_state(state_after(4, roots(1)))
    settle(checkpoints)
    write(checkpoints, 8, seed=1)
    checkpoints.open()
    assert [path.name for path in checkpoints.published()] == ["round-00000004"]
    assert not checkpoints.unproven_place(RoundIndex(8)).exists()


def test_lagging_peer_skips_periodic_checkpoints(
    checkpoints: Checkpoints, history: RoundHistory
) -> None:
    history.on_state(state_after(8, roots(0)))
    due = [index for index in range(13) if checkpoints.is_scheduled(RoundIndex(index))]
    assert due == [8, 12]


def test_manifest_with_another_runs_config_is_refused(
    checkpoints: Checkpoints, history: RoundHistory
) -> None:
    write(checkpoints, 4, seed=1)
    agreed = state_after(4, roots(1))
    history.on_state(agreed)
    (folder,) = settle(checkpoints)
    manifest = folder / MANIFEST_FILE
    text = manifest.read_text()
    manifest.write_text(text.replace(agreed.run_id.hex(), "0" * 64))
    with pytest.raises(ModelError, match="does not match its run_id"):
        read_manifest(folder)
    manifest.write_text(text.replace('"height": 7', '"height": -7'))
    with pytest.raises(ModelError, match="'-7' is not a count"):
        read_manifest(folder)
