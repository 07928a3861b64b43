"""A trainer process without the client that restarts it."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from psyche_p2p.node.jobs.trainer_client import TRAINER, TrainerProcess
from psyche_p2p.training.ipc.messages import Setup


@asynccontextmanager
async def start_trainer(
    setup: Setup, command: Sequence[str] = TRAINER
) -> AsyncIterator[TrainerProcess]:
    """Start a trainer process, and send it its `Setup`."""
    async with TrainerProcess(command) as trainer:
        await trainer.send(setup)
        yield trainer
