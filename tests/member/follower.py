"""A member by itself, on a virtual clock: it is told what a test's world decides and says."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypeVar

from psyche_p2p.config import RunConfig
from psyche_p2p.consensus import IdentitySigner, SignatureChecker
from psyche_p2p.coordinator import AnyCommand, Signed
from psyche_p2p.ids import PeerId, RoundIndex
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
from psyche_p2p.member.member import Member, MemberConfig, PersistedState
from psyche_p2p.wire import Envelope, Phase
from tests.coordinator.recorded import certify_last
from tests.coordinator.world import BOTH, START_MS, World, make_join

EffectT = TypeVar("EffectT", bound=Effect)
MessageT = TypeVar("MessageT")


def in_training(config: RunConfig, tiers: Mapping[int, int]) -> World:
    """A run whose first rounds are open; people by their number, each with a tier."""
    world = World.start(config, {who: make_join(tier=tier) for who, tier in tiers.items()})
    world.run_until(Phase.TRAIN)
    return world


class Follower:
    """Every call answers with the effects that it led to."""

    def __init__(
        self,
        world: World,
        config: RunConfig,
        me: PeerId,
        written: PersistedState | None = None,
        roles: Iterable[Any] = BOTH,
    ) -> None:
        self.world = world
        self.me = me
        history = RoundHistory()
        history.on_state(world.state)
        setting = MemberConfig(
            IdentitySigner(world.people[me], world.run_id, world.state.genesis),
            make_join(roles, nonce=0),
            config.distillation,
            SignatureChecker(world.state.genesis),
            START_MS,
        )
        self.member = Member(setting, world.state, history, written or PersistedState())
        self._timer_ms: int | None = None

    @property
    def now_ms(self) -> int:
        return self.world.clock_ms - START_MS

    def start(self, *, is_loaded: bool = True) -> list[Effect]:
        """Take part; the trainer has the run's parameters already, if it is loaded."""
        effects = self._note(self.member.start(self.now_ms))
        return [*effects, *self.catch_up()] if is_loaded else effects

    def catch_up(self) -> list[Effect]:
        """The trainer has applied everything that was settled, as honest ones do."""
        return self.have(self.world.state.closed_count, self.world.roots_of(self.me))

    def tell(self, event: Input) -> list[Effect]:
        return self._note(self.member.handle(event, self.now_ms))

    def hear(self, signed: Signed) -> list[Effect]:
        """Somebody's statement comes."""
        return self.tell(MessageReceived(self.envelope(signed)))

    def follow(self, *commands: AnyCommand) -> list[Effect]:
        """The log goes on: with these commands, or with what is due."""
        before = self.world.state
        if commands:
            self.world.decide(*commands)
        else:
            assert self.world.step(), "nothing is due"
        return self.tell(BlocksReceived((certify_last(self.world, before),)))

    def follow_until(self, phase: Phase) -> list[Effect]:
        """The log goes on to a phase."""
        effects = []
        while self.world.state.phase is not phase:
            before = self.world.state
            if self.world.step():
                effects += self.tell(BlocksReceived((certify_last(self.world, before),)))
            else:
                effects += self.wait(500)
        return effects

    def wait(self, delay_ms: int) -> list[Effect]:
        """Time passes, and every timer fires at its time."""
        effects, until_ms = [], self.now_ms + delay_ms
        while self._timer_ms is not None and self._timer_ms <= until_ms:
            self.world.clock_ms = max(self.world.clock_ms, START_MS + self._timer_ms)
            self._timer_ms = None
            effects += self.tell(TimerFired())
        self.world.clock_ms = START_MS + until_ms
        return effects

    def have(self, applied: int, roots: Roots) -> list[Effect]:
        """The trainer's parameters have had so many rounds, and have these roots."""
        return self.tell(ParametersChanged(RoundIndex(applied), {RoundIndex(applied): roots}))

    def envelope(self, signed: Signed) -> Envelope:
        return self.world.envelope(signed.sender, signed.message)

    def _note(self, effects: list[Effect]) -> list[Effect]:
        for effect in effects:
            if isinstance(effect, SetTimer):
                self._timer_ms = effect.time_ms
        return effects


def of_kind(kind: type[EffectT], effects: Iterable[Effect]) -> list[EffectT]:
    """Those of one kind, in their order."""
    return [effect for effect in effects if isinstance(effect, kind)]


def said(kind: type[MessageT], effects: Iterable[Effect]) -> list[MessageT]:
    """What is said for the first time, of one kind of message."""
    sent = [one.envelope.message for one in of_kind(Send, effects) if not one.is_repeat]
    return [message for message in sent if isinstance(message, kind)]


def repeated(kind: type[MessageT], effects: Iterable[Effect]) -> list[MessageT]:
    """What is said again, likewise."""
    sent = [one.envelope.message for one in of_kind(Send, effects) if one.is_repeat]
    return [message for message in sent if isinstance(message, kind)]
