"""Finding out what an epoch's parameters are where those who hold them do not agree.

They follow from public things: the parameters that the log agreed on last, and every update that it
accepted since. So anyone can compute them, in a trainer process that does nothing else.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

from psyche_p2p.errors import PsycheError, Unavailable
from psyche_p2p.ids import EpochIndex, RoundIndex, Tier
from psyche_p2p.log import get_logger
from psyche_p2p.member.effects import RecountParameters
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import Input, ParametersRecounted, Roots
from psyche_p2p.node.training.contributions import Contributions
from psyche_p2p.node.training.scheduler import Source
from psyche_p2p.node.training.trainer_client import TrainerClient, make_apply
from psyche_p2p.train.ipc import messages
from psyche_p2p.train.ipc.messages import decode_roots
from psyche_p2p.wire.requests import ParameterOffer

_log = get_logger(__name__)


class Recounter:
    """Recounts when the member asks for it, one epoch at a time."""

    def __init__(
        self,
        setup: messages.Setup,
        list_own: Callable[[], Sequence[ParameterOffer]],
        open_source: Callable[[Tier], Source],
        history: RoundHistory,
        contributions: Contributions,
        tell: Callable[[Input], None],
    ) -> None:
        self._setup = replace(setup, device="cpu", checkpoint="", only_applies=True, compile=False)
        self._list_own = list_own
        self._open_source = open_source
        self._history = history
        self._contributions = contributions
        self._tell = tell
        self._asked: asyncio.Queue[RecountParameters] = asyncio.Queue()
        self._epoch: EpochIndex | None = None
        """Which is being recounted, or was."""

    def perform(self, effect: RecountParameters) -> None:
        """Do this, unless it is being done."""
        if effect.epoch != self._epoch:
            self._epoch = effect.epoch
            self._asked.put_nowait(effect)

    async def run(self) -> None:
        """Recount whatever is asked for, until cancelled."""
        while True:
            asked = await self._asked.get()
            _log.warning("an epoch does not end: its parameters are recounted", tier=asked.tier)
            try:
                roots = await self._recount(asked)
            except PsycheError as error:
                _log.warning("the parameters cannot be recounted", cause=str(error))
                self._epoch = None  # it may be possible later
            else:
                self._tell(ParametersRecounted(asked.epoch, roots))

    async def _recount(self, asked: RecountParameters) -> Roots:
        offer = await self._find_parameters(asked.tier)
        async with TrainerClient(replace(self._setup, tier=asked.tier)) as trainer:
            await trainer.started()
            done = await trainer.ask(messages.Load(offer.blob_hash.hex()))
            for index in range(offer.param_round, asked.rounds):
                closed = self._history.round(RoundIndex(index))
                if closed is None:
                    raise Unavailable(f"nothing is known here of round {index} any more")
                await self._contributions.fetch_accepted(closed)
                done = await trainer.ask(make_apply(closed))
        assert isinstance(done, messages.Loaded | messages.Applied), f"{done} has no roots"
        return decode_roots(done.roots)

    async def _find_parameters(self, tier: Tier) -> ParameterOffer:
        """The newest that the log names, of ours or else of others."""
        source = self._open_source(tier)
        for offer in self._list_own():
            if offer.tier == tier and await asyncio.to_thread(source.find_fault, offer) is None:
                return offer
        return await source.fetch()
