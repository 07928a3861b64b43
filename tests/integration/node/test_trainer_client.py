"""The node's client against real trainer processes."""

import asyncio
import os
import signal
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import asdict, replace
from pathlib import Path

import pytest
from lab.trainer.commands import make_apply, make_train
from lab.trainer.options import TrainerOptions

from psyche_p2p.common.errors import ExitCode, Unavailable
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.spec.param_root import bind_roots
from psyche_p2p.node.jobs.trainer_client import (
    TrainerFailed,
    TrainerProcess,
)
from psyche_p2p.training.ipc.messages import (
    Evaluate,
    Evaluated,
    RoundApplied,
    Save,
    Saved,
    Setup,
    TrainerEvent,
    UpdateStored,
    Warned,
)
from tests.support.data.web_server import WebServer
from tests.support.training.process import start_trainer
from tests.support.training.teams import make_setup
from tests.unit.node.test_trainer_client import BITS, CONFIG, result_of, setup_in


async def trained_by(trainers: Sequence[TrainerProcess], round_index: int) -> list[UpdateStored]:
    """Have each trainer train its own two samples of a round."""
    for number, trainer in enumerate(trainers):
        start = (round_index * len(trainers) + number) * 2
        await trainer.send(make_train(round_index, start, start + 2, BITS))
    results = [await result_of(trainer) for trainer in trainers]
    assert all(isinstance(result, UpdateStored) for result in results)
    return [result for result in results if isinstance(result, UpdateStored)]


@pytest.mark.nightly
def test_different_tiers_reach_the_same_roots(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            trainers = [
                await stack.enter_async_context(start_trainer(setup_in(tmp_path, tier)))
                for tier in (0, 1, 2)
            ]
            for trainer in trainers:
                ready = await trainer.ready()
                assert ready.memory_bytes > 0
            for round_index in range(2):
                trained = await trained_by(trainers, round_index)
                assert all(0 < result.loss < 7 for result in trained)
                blobs = tuple(sorted(result.commitment.blob_hash for result in trained))
                roots = []
                for trainer in trainers:
                    await trainer.send(make_apply(round_index, blobs, BITS))
                    applied = await result_of(trainer)
                    assert isinstance(applied, RoundApplied)
                    roots.append(applied.roots)
                full, half, quarter = roots
                assert full[:2] == half
                assert half[:1] == quarter
            await trainers[0].send(Evaluate(4))
            evaluated = await result_of(trainers[0])
            assert isinstance(evaluated, Evaluated)
            assert evaluated.tiers == (0, 1, 2)
            await trainers[0].send(Save(str(tmp_path / "saved")))
            saved = await result_of(trainers[0])
            assert isinstance(saved, Saved)
            assert saved.root == full[-1]
        resumed = replace(setup_in(tmp_path), checkpoint=tmp_path / "saved")
        async with start_trainer(resumed) as again:
            assert bind_roots((await again.ready()).roots, saved.optimizer_roots) == full

    asyncio.run(scenario())


def test_trainers_warning_goes_to_the_node_and_not_to_the_terminal(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async def receive_first(setup: Setup) -> TrainerEvent:
        async with start_trainer(setup) as trainer:
            return await trainer.receive()

    with closing(WebServer(tmp_path)) as empty:
        config = with_changes(CONFIG, {"data.provider": "http", "data.mirrors": [empty.address]})
        setup = make_setup(tmp_path, config, 0, allowed_hosts=(empty.host,))
        event = asyncio.run(receive_first(setup))
    assert isinstance(event, Warned)
    assert event.text.startswith(f"mirror failed mirror={empty.address}")
    assert "mirror failed" not in capfd.readouterr().err


def test_trainer_outlives_a_failed_command_and_its_death_is_noticed(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with start_trainer(setup_in(tmp_path)) as trainer:
            before = (await trainer.ready()).roots
            await trainer.send(make_apply(0, (BlobHash(bytes(32)),), BITS))
            with pytest.raises(TrainerFailed) as caught:
                await result_of(trainer)
            assert caught.value.command == "Apply"
            await trainer.send(make_apply(0, (), BITS))
            applied = await result_of(trainer)
            assert isinstance(applied, RoundApplied)
            assert applied.roots == before
            await trainer.send(make_train(1, 0, 4000, BITS))
            os.kill(trainer.pid, signal.SIGKILL)
            with pytest.raises(Unavailable, match=r"trainer process has exited \(signal 9\)"):
                await result_of(trainer)

    asyncio.run(scenario())


def test_rounds_applied_during_training_do_not_change_the_update(
    tmp_path: Path,
) -> None:
    async def train(
        trainer: TrainerProcess, *, at_once: bool
    ) -> tuple[list[TrainerEvent], list[TrainerEvent]]:
        """Three rounds; the first is settled while the second trains, and that one closes early."""
        (first,) = await trained_by([trainer], 0)
        settled = (make_apply(0, (first.commitment.blob_hash,), BITS), make_apply(1, (), BITS))
        await trainer.send(make_train(1, 2, 14, BITS))
        answers = [] if at_once else [await result_of(trainer)]
        for apply in settled:
            await trainer.send(apply)
        answers += [await result_of(trainer) for _ in range(3 - len(answers))]
        await trainer.send(make_train(2, 14, 16, BITS))
        return answers, [await result_of(trainer)]

    async def scenario() -> None:
        found = []
        for at_once in (True, False):
            pace = TrainerOptions(sample_s=0.4 if at_once else 0.0)  # outlasts the two rounds
            async with start_trainer(setup_in(tmp_path), pace.command()) as trainer:
                await trainer.ready()
                found.append(await train(trainer, at_once=at_once))
        (beside, next_beside), (after, next_after) = found
        assert [type(event) for event in beside] == [RoundApplied, RoundApplied, UpdateStored], (
            "they did not wait"
        )
        turned = [beside[-1], *beside[:-1], *next_beside]
        of_the_machine = {"seconds": 0, "metrics": 0, "speed": 0}
        for event, other in zip(turned, [*after, *next_after], strict=True):
            assert asdict(event) | of_the_machine == asdict(other) | of_the_machine

    asyncio.run(scenario())


def test_unknown_device_fails_at_setup(tmp_path: Path) -> None:
    async def scenario(setup: Setup) -> TrainerFailed:
        async with start_trainer(setup) as trainer:
            with pytest.raises(TrainerFailed) as caught:
                await trainer.ready()
            return caught.value

    wrong = replace(setup_in(tmp_path), device="abacus")
    error = asyncio.run(scenario(wrong))
    assert str(error) == "there is no device 'abacus'; choose auto, cpu, cuda, cuda:N or mps"
    assert error.exit_code is ExitCode.RESOURCES
