"""The options of the lab's trainer process work together."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from lab.trainer.commands import make_apply, make_train, make_work
from lab.trainer.options import TrainerOptions
from lab.trainer.stand_in import StandIn

from psyche_p2p.blobs import BlobStore, read_layout
from psyche_p2p.blobs.update import check_update_values
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.config import decode_run_config
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.training.ipc.messages import (
    Load,
    Loaded,
    Paused,
    Reexecute,
    Reexecuted,
    RoundApplied,
    Snapshot,
    Snapshotted,
    StopIn,
    Suspended,
    UpdateStored,
)
from psyche_p2p.training.ipc.rounds import compute_norm_bound, list_shards
from tests.support.training.process import start_trainer
from tests.unit.node.test_trainer_client import BITS, result_of, setup_in


@pytest.mark.nightly
def test_trainer_options_combine(tmp_path: Path) -> None:
    precision = Precision.BFLOAT16
    options = TrainerOptions(
        sample_s=0.5,
        step_s=1.0,
        precision=precision.value,
        attacks=tmp_path,
    )

    async def train() -> None:
        async with start_trainer(setup_in(tmp_path, tier=2), options.command()) as trainer:
            assert (await trainer.ready()).precision == precision.value
            await trainer.send(make_train(0, 0, 2, BITS))
            trained = await result_of(trainer)
            assert isinstance(trained, UpdateStored)
            assert trained.seconds >= 2 * options.sample_s + options.step_s
            await trainer.send(make_apply(0, (trained.commitment.blob_hash,), BITS))
            assert isinstance(await result_of(trainer), RoundApplied)

    asyncio.run(train())


@pytest.mark.parametrize("bits", [1, 4])
def test_stand_in_publishes_valid_and_distinct_updates(tmp_path: Path, bits: int) -> None:
    setup = setup_in(tmp_path, tier=1)
    stand_in, store = StandIn(setup, 0.0, 0.0), BlobStore.open(Path(setup.store), setup.store_bytes)
    config = decode_run_config(setup.config.encode(), "the run")
    payloads = set()
    for index in range(2):
        trained = stand_in.respond(make_train(index, 0, 2, BITS, bits=bits))
        assert isinstance(trained, UpdateStored)
        view = read_layout(store.read(trained.commitment.blob_hash))
        bound = compute_norm_bound(config, local_steps=1)
        check_update_values(view, list_shards(config.model, 1)[0], bits, bound)
        payloads.add(view.header.payload_hash)
    assert len(payloads) == 2


def test_stand_in_delivers_a_prefix_when_its_time_is_up(tmp_path: Path) -> None:
    """Its early steps would take a minute, if the previous round were not applied beside them."""
    options = TrainerOptions(sample_s=0.02, stand_in=True)
    setup = setup_in(tmp_path, tier=2)
    command = make_train(1, 0, 3000, BITS, local_steps=2000, surplus_steps=1000)

    async def train() -> object:
        async with start_trainer(setup, options.command()) as trainer:
            await trainer.ready()
            await trainer.send(command)
            await trainer.send(make_apply(0, (), BITS))
            responses = {type(await result_of(trainer)) for _ in range(2)}
            assert responses == {RoundApplied, Paused}
            await trainer.send(StopIn(1, 0.2))
            await trainer.send(command)
            return await result_of(trainer)

    trained = asyncio.run(train())
    assert isinstance(trained, UpdateStored)
    assert 0 < trained.commitment.samples < 1000


def test_stand_in_replays_in_turns_and_rewinds(tmp_path: Path) -> None:
    stand_in = StandIn(setup_in(tmp_path, tier=1), 2**-10, 0.0)
    first = stand_in.respond(Snapshot(0, 1))
    assert isinstance(first, Snapshotted)
    blob = first.offer.blob_hash
    stand_in.respond(closed := make_apply(0, (blob,), BITS))
    command = Reexecute(make_work(closed, 0, 2, blob, blob), 2**-10, 1)
    assert isinstance(stand_in.respond(command), Suspended)
    result = stand_in.respond(replace(command, is_resumed=True))
    assert isinstance(result, Reexecuted)
    assert result.outcome == "pass"
    assert stand_in.respond(Load(blob, 2)) == Loaded(RoundIndex(2), stand_in.ready.roots)
