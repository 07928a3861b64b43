"""A single member on a virtual clock, fed with the blocks and statements of a test's World."""

from collections.abc import Iterable, Mapping
from typing import Any

from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.config import RunConfig
from psyche_p2p.consensus import IdentitySigner, SignatureChecker
from psyche_p2p.coordinator import AnyCommand, Signed
from psyche_p2p.member.effects import Effect, Send, SetTimer
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import (
    BlocksReceived,
    Input,
    MessageReceived,
    ParametersChanged,
    Roots,
    TimerFired,
)
from psyche_p2p.member.member import MemberConfig, MemberCore, PersistedState
from psyche_p2p.wire import Envelope, Phase
from tests.support.coordinator.recorded import certify_last
from tests.support.coordinator.world import BOTH, START_MS, World, make_join


def in_training(config: RunConfig, tiers: Mapping[int, int]) -> World:
    """Start a run and open its first rounds. `tiers` maps identity numbers to tiers."""
    world = World.start(config, {index: make_join(tier=tier) for index, tier in tiers.items()})
    world.run_until(Phase.TRAIN)
    return world


class Follower:
    """Drives one Member; every method returns the effects that it caused."""

    def __init__(
        self,
        world: World,
        config: RunConfig,
        me: PeerId,
        persisted: PersistedState | None = None,
        roles: Iterable[Any] = BOTH,
    ) -> None:
        self.world = world
        self.me = me
        history = RoundHistory()
        for state in (*world.past, world.state):
            history.on_state(state)
        member_config = MemberConfig(
            IdentitySigner(world.people[me], world.run_id, world.state.genesis),
            make_join(roles, nonce=0),
            config.distillation,
            SignatureChecker(world.state.genesis),
            START_MS,
            anti_entropy_ms=round(1000 * config.network.anti_entropy_s),
            has_scores=config.objective.traits.has_teacher,
        )
        self.member = MemberCore(member_config, world.state, history, persisted or PersistedState())
        self._timer_ms: int | None = None

    @property
    def now_ms(self) -> int:
        return self.world.clock_ms - START_MS

    def start(self, *, is_loaded: bool = True) -> list[Effect]:
        """Start the member; with `is_loaded`, its trainer already has the run's weights."""
        effects = self._note(self.member.start(self.now_ms))
        return [*effects, *self.catch_up()] if is_loaded else effects

    def catch_up(self) -> list[Effect]:
        """Report that the trainer has applied all closed rounds correctly."""
        return self.have(self.world.state.closed_count, self.world.roots_of(self.me))

    def handle(self, event: Input) -> list[Effect]:
        return self._note(self.member.handle(event, self.now_ms))

    def receive(self, signed: Signed) -> list[Effect]:
        """Deliver another peer's statement."""
        return self.handle(MessageReceived(self.envelope(signed)))

    def follow(self, *commands: AnyCommand) -> list[Effect]:
        """Decide and deliver a block of these commands, or of those that are due."""
        before = self.world.state
        if commands:
            self.world.decide(*commands)
        else:
            assert self.world.step(), "nothing is due"
        return self.handle(BlocksReceived((certify_last(self.world, before),)))

    def follow_until(self, phase: Phase) -> list[Effect]:
        """Decide and deliver blocks until the run reaches a phase."""
        effects = []
        while self.world.state.phase is not phase:
            before = self.world.state
            if self.world.step():
                effects += self.handle(BlocksReceived((certify_last(self.world, before),)))
            else:
                effects += self.wait(500)
        return effects

    def wait(self, delay_ms: int) -> list[Effect]:
        """Advance the clock, firing every timer at its time."""
        effects, until_ms = [], self.now_ms + delay_ms
        while self._timer_ms is not None and self._timer_ms <= until_ms:
            self.world.clock_ms = max(self.world.clock_ms, START_MS + self._timer_ms)
            self._timer_ms = None
            effects += self.handle(TimerFired())
        self.world.clock_ms = START_MS + until_ms
        return effects

    def have(self, applied: int, roots: Roots) -> list[Effect]:
        """Report that the weights have `applied` rounds applied, and these roots."""
        return self.handle(ParametersChanged(RoundIndex(applied), {RoundIndex(applied): roots}))

    def envelope(self, signed: Signed) -> Envelope:
        return self.world.envelope(signed.sender, signed.message)

    def _note(self, effects: list[Effect]) -> list[Effect]:
        for effect in effects:
            if isinstance(effect, SetTimer):
                self._timer_ms = effect.time_ms
        return effects


def of_kind[EffectT: Effect](kind: type[EffectT], effects: Iterable[Effect]) -> list[EffectT]:
    """Return the effects of one type, in order."""
    return [effect for effect in effects if isinstance(effect, kind)]


def published[MessageT](kind: type[MessageT], effects: Iterable[Effect]) -> list[MessageT]:
    """Return the messages of one type that are sent for the first time."""
    sent = [send.envelope.message for send in of_kind(Send, effects) if not send.is_repeat]
    return [message for message in sent if isinstance(message, kind)]


def repeated[MessageT](kind: type[MessageT], effects: Iterable[Effect]) -> list[MessageT]:
    """Return the messages of one type that are retransmitted."""
    sent = [send.envelope.message for send in of_kind(Send, effects) if send.is_repeat]
    return [message for message in sent if isinstance(message, kind)]
