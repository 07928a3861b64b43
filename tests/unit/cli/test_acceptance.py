"""What a stored log says about an update. Rollbacks are in `tests/scenarios/test_inspection.py`."""

from dataclasses import replace
from pathlib import Path

import pytest

from psyche_p2p.cli.inspection.acceptance import UpdateHistory, UpdateStatus, read_history
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.coordinator import Statements, compute_block_hash
from psyche_p2p.coordinator.proposal import make_close_round
from psyche_p2p.wire import DecidedBlock
from tests.support.coordinator.closing import commitments_of, head, holding, in_training
from tests.support.coordinator.epochs import Epochs, make_short_epochs
from tests.support.coordinator.recorded import Recorded, certify
from tests.support.coordinator.world import World, make_config

FIRST = RoundIndex(0)


def read_world(world: World, folder: Path) -> UpdateHistory:
    """Store and read the log of a world with the default configuration."""
    config = make_config()
    decided = [
        DecidedBlock(block, certify(world, block.height, block.view, compute_block_hash(block), []))
        for block in world.blocks
    ]
    history = read_history([Recorded(config).write(folder / "log", decided)])
    assert history is not None
    return history


def test_each_update_of_a_block_has_its_own_status_and_attesters(tmp_path: Path) -> None:
    world = in_training()
    opened = head(world)
    original, copy, common, rare = commitments_of(world)
    copied = replace(copy.message, payload_hash=original.message.payload_hash)
    copy = world.sign(copy.sender, copied)
    first, *others = opened.committee
    attestations = (
        holding(world, first, [original, copy, rare]),
        *(holding(world, witness, [original, copy, common]) for witness in others),
    )
    status, _ = read_world(world, tmp_path).find_status(FIRST, original.message.blob_hash)
    assert status is UpdateStatus.PENDING
    world.wait(60)
    statements = Statements(commitments=(original, copy, common, rare), attestations=attestations)
    world.decide(make_close_round(world.state, opened, statements))
    history = read_world(world, tmp_path)
    for signed, status, attesters in (
        (original, UpdateStatus.ACCEPTED, opened.committee),
        (copy, UpdateStatus.DUPLICATE, opened.committee),
        (common, UpdateStatus.ACCEPTED, tuple(others)),
        (rare, UpdateStatus.NOT_ACCEPTED, (first,)),
    ):
        assert history.find_status(FIRST, signed.message.blob_hash)[0] is status
        commitment = history.find_commitment(FIRST, signed.message.blob_hash)
        assert commitment is not None
        assert (commitment.trainer, commitment.attesters) == (signed.sender, attesters)


@pytest.mark.slow
def test_pruned_log_says_only_what_its_anchors_and_blocks_prove(tmp_path: Path) -> None:
    config = make_short_epochs()
    longer = config.rounds.model_copy(update={"epoch_s": 6.0})
    run = Epochs(config.model_copy(update={"rounds": longer})).play(3)
    run.write(tmp_path / "log", kept_blocks=1).close()
    history = read_history([tmp_path / "log"])
    assert history is not None
    pruned = next(state for state in run.states if state.closed_rounds)
    for state, status, has_commitment in (
        (pruned, UpdateStatus.UNKNOWN, False),
        (run.start_of(1), UpdateStatus.ACCEPTED, False),
        (run.states[-1], UpdateStatus.ACCEPTED, True),
    ):
        closed = state.closed_rounds[-1]
        update = closed.accepted[0].blob_hash
        assert history.find_status(closed.round, update)[0] is status
        assert (history.find_commitment(closed.round, update) is not None) == has_commitment
