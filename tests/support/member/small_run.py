"""An in-memory run of whole members, with fixed short network and training delays."""

import heapq
from dataclasses import dataclass

from psyche_p2p.common.ids import Height, PeerId, RoundIndex
from psyche_p2p.config import RunConfig
from psyche_p2p.consensus import IdentitySigner, SignatureChecker
from psyche_p2p.member.effects import (
    AppendBlock,
    ApplyRounds,
    AskForBlocks,
    AuditAtOnce,
    Effect,
    FetchTargets,
    FetchUpdate,
    MakeTargets,
    Send,
    SetTimer,
    Train,
)
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import (
    AuditEnded,
    BlobHeld,
    BlocksReceived,
    Input,
    MessageReceived,
    ParametersChanged,
    TargetsMade,
    TimerFired,
    UpdateTrained,
)
from psyche_p2p.member.member import MemberConfig, MemberCore, PersistedState
from tests.support.coordinator.world import (
    START_MS,
    World,
    make_commitment,
    make_join,
    make_targets_commitment,
    param_roots,
)

LATENCY_MS = 2
TRAINED_MS = 50
_KNOWN_ROOTS = 4


@dataclass
class Place:
    """A member and all the effects that it has emitted, in order."""

    member: MemberCore
    effects: list[Effect]
    timer_ms: int | None = None


class SmallRun:
    """A run from its genesis on. `tiers` maps identity numbers to tiers."""

    def __init__(self, config: RunConfig, tiers: dict[int, int]) -> None:
        world = World.start(config, {index: make_join(tier=tier) for index, tier in tiers.items()})
        self.genesis = world.state
        self.places: dict[PeerId, Place] = {}
        for founder in self.genesis.members or self.genesis.applicants:
            history = RoundHistory()
            history.on_state(self.genesis)
            member_config = MemberConfig(
                IdentitySigner(world.people[founder.peer], world.run_id, world.state.genesis),
                founder.join,
                config.distillation,
                SignatureChecker(world.state.genesis),
                START_MS,
            )
            member = MemberCore(member_config, self.genesis, history, PersistedState())
            self.places[founder.peer] = Place(member, [])
        self._now_ms = 0
        self._count = 0
        self._coming: list[tuple[int, int, PeerId, Input]] = []

    @property
    def is_over(self) -> bool:
        return all(place.member.is_finished for place in self.places.values())

    def run(self, limit_ms: int) -> None:
        """Run until every member has finished."""
        for peer, place in self.places.items():
            self._perform_all(peer, place.member.start(0))
            self._later(TRAINED_MS, peer, self._parameters_of(peer))
        while not self.is_over:
            self._now_ms, _, peer, event = heapq.heappop(self._coming)
            assert self._now_ms < limit_ms, "the run takes too long"
            place = self.places[peer]
            if isinstance(event, TimerFired) and place.timer_ms != self._now_ms:
                continue
            self._perform_all(peer, place.member.handle(event, self._now_ms))

    def _later(self, delay_ms: int, peer: PeerId, event: Input) -> None:
        self._count += 1
        heapq.heappush(self._coming, (self._now_ms + delay_ms, self._count, peer, event))

    def _perform_all(self, peer: PeerId, effects: list[Effect]) -> None:
        for effect in effects:
            self.places[peer].effects.append(effect)
            self._perform(peer, effect)

    def _perform(self, me: PeerId, effect: Effect) -> None:
        match effect:
            case Send(envelope):
                for peer in self.places:  # ourselves included: gossip may bring it back
                    self._later(LATENCY_MS, peer, MessageReceived(envelope))
            case FetchUpdate(signed) | FetchTargets(signed):
                self._later(LATENCY_MS, me, BlobHeld(signed))
            case Train(opened=opened, slot=slot):
                made = make_commitment(self.places[me].member.state, opened, slot)
                self._later(TRAINED_MS, me, UpdateTrained(made))
            case MakeTargets(round=index, batch=batch):
                state = self.places[me].member.state
                opened = next(opened for opened in state.open_rounds if opened.round == index)
                slot = next(slot for slot in opened.slots if slot.batch == batch)
                made = make_targets_commitment(state, opened, slot)
                self._later(LATENCY_MS, me, TargetsMade(made))
            case AuditAtOnce():
                self._later(TRAINED_MS, me, AuditEnded(None, effect))
            case ApplyRounds():
                self._later(LATENCY_MS, me, self._parameters_of(me))
            case AskForBlocks(peer):
                self._later(LATENCY_MS, me, self._blocks_of(peer, self.places[me].member))
            case SetTimer(time_ms):
                self.places[me].timer_ms = time_ms
                self._later(max(0, time_ms - self._now_ms), me, TimerFired())

    def _parameters_of(self, peer: PeerId) -> ParametersChanged:
        """Return the input that reports all closed rounds as applied."""
        state = self.places[peer].member.state
        applied, count = state.closed_count, state.root_count_of(peer)
        known = range(max(0, applied - _KNOWN_ROOTS), applied + 1)
        roots = {RoundIndex(index): param_roots(index, count) for index in known}
        return ParametersChanged(applied, roots)

    def _blocks_of(self, peer: PeerId, member: MemberCore) -> BlocksReceived:
        appended = [
            effect for effect in self.places[peer].effects if isinstance(effect, AppendBlock)
        ]
        first = Height(member.state.height + 1)
        return BlocksReceived(
            [effect.decided for effect in appended if effect.after.height >= first]
        )
