"""The recount: recomputing an epoch's weights when their holders cannot settle them.

The weights follow from public data: the last agreed snapshot and every update accepted since. Any
peer can therefore recompute them, in a separate trainer process.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

from psyche_p2p.common.errors import PsycheError, Unavailable
from psyche_p2p.common.ids import RoundIndex, Tier
from psyche_p2p.common.log import get_logger
from psyche_p2p.member.effects import RecountParameters
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import Input, ParametersRecounted, Roots
from psyche_p2p.node.jobs.contributions import Contributions
from psyche_p2p.node.jobs.snapshots import SnapshotSource
from psyche_p2p.node.jobs.trainer_client import TrainerClient, TrainerLink
from psyche_p2p.training.ipc import messages
from psyche_p2p.wire.requests import ParameterOffer

_REMEDY = (
    "if the run stays halted, start every machine that holds the full model, or continue on one of "
    "them: psyche-peer run continue"
)
_log = get_logger(__name__)


class Recounter:
    """Worker that recomputes parameter roots on the member's request, one epoch at a time."""

    def __init__(
        self,
        make_trainer: Callable[[], TrainerLink],
        setup: messages.Setup,
        list_own: Callable[[], Sequence[ParameterOffer]],
        open_source: Callable[[Tier], SnapshotSource],
        history: RoundHistory,
        contributions: Contributions,
        dispatch: Callable[[Input], None],
    ) -> None:
        # Applying rounds is exact on any device, so this trainer leaves the GPU to the peer's own.
        self._setup = replace(
            setup, device="cpu", checkpoint=None, helper=None, only_applies=True, compile=False
        )
        self._make_trainer = make_trainer
        self._list_own = list_own
        self._open_source = open_source
        self._history = history
        self._contributions = contributions
        self._dispatch = dispatch
        self._requests: asyncio.Queue[RecountParameters] = asyncio.Queue()
        self._last: RecountParameters | None = None

    def perform(self, effect: RecountParameters) -> None:
        """Queue a recount, unless it is already queued or done."""
        if effect != self._last:
            self._last = effect
            self._requests.put_nowait(effect)

    async def run(self) -> None:
        """Process queued recounts until cancelled."""
        while True:
            request = await self._requests.get()
            cause = "their holders disagree, are away, or are too few to confirm them"
            _log.info("recomputing the weights", cause=cause, tier=request.tier)
            try:
                roots = await self._recount(request)
            except PsycheError as error:
                _log.warning("recomputing the weights failed", cause=str(error), remedy=_REMEDY)
                self._last = None  # it may be possible later
            else:
                self._dispatch(ParametersRecounted(request.epoch, request.rounds, roots))

    async def _recount(self, request: RecountParameters) -> Roots:
        offer = await self._find_parameters(request)
        setup = replace(self._setup, tier=request.tier)
        async with TrainerClient(self._make_trainer, setup) as trainer:
            await trainer.started()
            done = await trainer.ask(messages.Load(offer.blob_hash))
            for index in range(offer.param_round, request.rounds):
                closed = self._history.round(RoundIndex(index))
                if closed is None:
                    raise Unavailable(f"round {index} is no longer in the local history")
                await self._contributions.fetch_accepted(closed)
                done = await trainer.ask(messages.Apply(closed))
        assert isinstance(done, messages.Loaded | messages.RoundApplied), f"{done} has no roots"
        return done.roots

    async def _find_parameters(self, request: RecountParameters) -> ParameterOffer:
        """Return the newest snapshot with an agreed root: a local one, else a peer's."""
        source = self._open_source(request.tier)
        # A snapshot from before a rewind does not lead to the present weights.
        first = self._history.find_branch_start(request.rounds)
        for offer in self._list_own():
            is_usable = offer.tier == request.tier and offer.param_round >= first
            if is_usable and await asyncio.to_thread(source.find_fault, offer) is None:
                return offer
        return await source.fetch()
