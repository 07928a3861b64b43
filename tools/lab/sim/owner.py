"""The simulated owner of a run, which amends and rewinds it, bans attackers and pays members."""

from collections.abc import Sequence

from lab.sim.peer import Environment
from lab.sim.schedule import OrderKind
from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.state.payouts import VestingHistory, get_paid_epoch
from psyche_p2p.member.member import Keys
from psyche_p2p.wire import Envelope
from psyche_p2p.wire.messages import Amendment, OwnerAction, OwnerOrder, Payout

_RETRY_MS = 700
OWNER_INDEX = 1 << 16
"""The index of the owner's identity, which is no peer's."""


class SimOwner:
    """A light client with the owner's key: it reads the log of one honest peer after another."""

    def __init__(self, world: Environment, keys: Keys) -> None:
        self._world = world
        self._keys = keys
        self._sent: list[Envelope] = []
        self._payout: Payout | None = None

    def act(self, kind: OrderKind) -> None:
        """Gossip an order of this kind, unchecked: the log has to refuse the bad ones."""
        world, now_ms = self._world, self._world.loop.now_ms
        honest = [peer for peer in world.peers if peer.is_honest]
        if not honest:
            return
        states, nonce = honest[now_ms % len(honest)].disk.states, len(self._sent) + 1
        rules, round_tokens = states[-1].rules, world.config.round_tokens
        last = RoundIndex(max(0, states[-1].closed_count - 1))
        if kind is OrderKind.REWIND:
            self._send(self._keys, OwnerOrder(OwnerAction.REWIND, nonce, round=last))
        elif kind is OrderKind.AMEND:
            tokens = max(1, rules.total_tokens + (now_ms % 5 - 1) * round_tokens)
            amendment = Amendment(None, tokens, rules.schedule.learning_rate / 2)
            self._send(self._keys, OwnerOrder(OwnerAction.AMEND, nonce, amendment=amendment))
        elif kind is OrderKind.BAN:
            attackers = [peer.keys.peer for peer in world.peers if not peer.is_honest]
            failed = last if now_ms % 3 == 1 else None
            for peer in attackers[now_ms % 2 :][:1] or attackers:
                self._send(self._keys, OwnerOrder(OwnerAction.BAN, nonce, peer, round=failed))
        elif kind is OrderKind.FORGE:
            amendment = Amendment(total_tokens=1000 * rules.total_tokens)
            self._send(world.peers[0].keys, OwnerOrder(OwnerAction.AMEND, nonce, None, amendment))
        else:
            if kind is OrderKind.PAY and not self.draw_up_statement(states):
                world.loop.call_at(now_ms + _RETRY_MS, self.act, kind)
                return
            for envelope in self._sent if kind is OrderKind.REPEAT else ():
                self._gossip(envelope)
            if self._payout is not None:
                self._send(
                    self._keys, OwnerOrder(OwnerAction.MARK_PAID, nonce, payout=self._payout)
                )

    def draw_up_statement(self, states: Sequence[State]) -> bool:
        """Show the monitor a statement of all that is unpaid in this log; False if nothing is."""
        history, state = VestingHistory(), states[-1]
        for earlier in states:
            history.on_state(earlier)
        try:
            statement = history.make_statement(state, "997", get_paid_epoch(state), state.epoch)
        except Rejected:
            return False
        self._world.monitor.on_statement(statement)
        self._payout = statement.to_payout()
        return True

    def _send(self, keys: Keys, order: OwnerOrder) -> None:
        self._sent.append(keys.seal(order))
        self._gossip(self._sent[-1])

    def _gossip(self, envelope: Envelope) -> None:
        world = self._world
        world.network.send(0, range(world.peer_count), envelope, len(envelope.raw))
