"""The member's outbox: order of effects, and timers."""

from psyche_p2p.common.ids import EpochIndex, RunId
from psyche_p2p.consensus import IdentitySigner
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.state.signed import as_signed
from psyche_p2p.member.actions import Actions
from psyche_p2p.member.effects import ApplyRounds, Send, SetTimer
from psyche_p2p.wire.messages import Withdraw
from tests.support.coordinator.world import World, identity, make_config

STATE = World.start(make_config()).state
SIGNER = IdentitySigner(identity(1), RunId(b"r" * 32))


def test_published_statement_is_signed_pooled_and_sent_in_order() -> None:
    mempool = Mempool(STATE)
    actions = Actions(SIGNER, mempool)
    envelopes = [
        actions.publish(Withdraw(EpochIndex(1), reason, 2)) for reason in ("one", "another")
    ]
    actions.do(ApplyRounds())
    assert actions.take_effects() == [*map(Send, envelopes), ApplyRounds()]
    assert [envelope.message.reason for envelope in envelopes] == ["one", "another"]
    assert mempool.statements().withdrawals == (as_signed(envelopes[1]),)
    assert actions.take_effects() == []


def test_calls_fire_in_order_of_time_then_of_scheduling() -> None:
    called: list[str] = []
    actions = Actions(SIGNER, Mempool(STATE))
    for name, delay_ms in (("late", 30), ("first", 10), ("second", 10), ("never", 31)):
        actions.after(delay_ms, called.append, name)
    actions.now_ms = 9
    actions.fire()
    assert called == []
    actions.now_ms = 30
    actions.fire()
    assert called == ["first", "second", "late"]


def test_a_timer_is_set_again_only_for_an_earlier_time() -> None:
    actions = Actions(SIGNER, Mempool(STATE))

    def armed(deadline_ms: int | None) -> list[int]:
        actions.arm(deadline_ms)
        return [effect.time_ms for effect in actions.take_effects() if isinstance(effect, SetTimer)]

    assert armed(None) == []
    assert armed(50) == [50]
    assert armed(60) == []
    actions.at(40, lambda: None)
    assert armed(60) == [40]
    actions.now_ms = 40
    actions.fire()
    assert armed(60) == [60]
