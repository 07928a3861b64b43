"""The runs of the simulator from which the logs in this directory are recorded.

Each run has a schedule of attacks, and a script for its owner and its faults. A script is a
generator: it yields a condition on the state, and continues once a decided block has met it.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from lab.attacks.catalogue import Attack
from lab.sim.network import LinkModel
from lab.sim.owner import OWNER_INDEX
from lab.sim.peer import Disk
from lab.sim.schedule import Schedule
from lab.sim.signing import make_identity
from lab.sim.world import World, make_config

from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.config.load import with_changes
from psyche_p2p.consensus import IdentitySigner
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.epochs import is_cooldown_held
from psyche_p2p.coordinator.log_format import encode_log_entry, encode_log_head
from psyche_p2p.coordinator.state.payouts import VestingHistory, get_paid_epoch
from psyche_p2p.wire import Phase
from psyche_p2p.wire.messages import Amendment, OwnerAction, OwnerOrder, Payout, Revocation

type Condition = Callable[[State], object]
type Script = Iterator[Condition]

_LIMIT_MS = 3_600_000
_POLL_MS = 20
_LINKS = LinkModel(latency_ms=50, jitter_ms=10, loss=0.001)
"""Some loss tells the simulator's monitor that the run has faults, here those of a script."""


@dataclass(frozen=True, slots=True)
class Run:
    """A run to record, with its changes to the simulator's configuration."""

    schedule: Schedule
    changes: dict[str, Any]
    script: Callable[[Stage], Script]


class Stage(World):
    """A simulated run that follows a script."""

    def __init__(self, run: Run) -> None:
        super().__init__(run.schedule, config=with_changes(make_config(run.schedule), run.changes))
        self._owner = IdentitySigner(make_identity(OWNER_INDEX), self.run_id, self.genesis.genesis)
        self._script = run.script(self)
        self._awaited: Condition | None = lambda _: True

    @property
    def _disk(self) -> Disk:
        """The disk with the longest log."""
        return max((peer.disk for peer in self.peers), key=lambda disk: disk.state.height)

    @property
    def state(self) -> State:
        return self._disk.state

    def record(self) -> bytes:
        """Play the run to its end, and return its log as a peer stores it."""
        self.loop.call_at(0, self._follow_script)
        result = self.run(_LIMIT_MS)
        assert result.is_finished, result.violations
        assert self._awaited is None, "the run has ended before its script"
        return encode_log_head(self.log_head) + b"".join(map(encode_log_entry, self._disk.decided))

    def send_as_owner(self, message: OwnerOrder | Revocation) -> None:
        envelope = self._owner.seal(message)
        self.network.send(0, range(self.peer_count), envelope, len(envelope.raw))

    def order(self, action: OwnerAction, **details: Any) -> Condition:
        """Gossip an order of the owner, and return the condition that the log has it."""
        nonce = self.state.owner_nonce + 1
        self.send_as_owner(OwnerOrder(action, nonce, **details))
        return lambda state: state.owner_nonce == nonce

    def make_payout(self) -> Payout:
        """Return a payout for all vested points, and show its statement to the monitor."""
        history = VestingHistory()
        for state in self._disk.states:
            history.on_state(state)
        statement = history.make_statement(state, "100", get_paid_epoch(state), state.epoch)
        self.monitor.on_statement(statement)
        return statement.to_payout()

    def _follow_script(self) -> None:
        while self._awaited is not None and self._awaited(self.state):
            self._awaited = next(self._script, None)
        if self._awaited is not None:
            self.loop.call_at(self.loop.now_ms + _POLL_MS, self._follow_script)


def _after_rounds(count: int) -> Condition:
    return lambda state: state.closed_count >= count


def _in_phase(phase: Phase) -> Condition:
    return lambda state: state.phase is phase


def _make_schedule(**values: Any) -> Schedule:
    return Schedule(seed=0, links=_LINKS, has_real_signatures=True, **values)


def _join_late(stage: Stage) -> Script:
    """Keep the last peer away until the first round has closed."""
    stage.peers[-1].stop()
    yield _after_rounds(1)
    stage.peers[-1].start()


def _cheat_later(stage: Stage) -> Script:
    """Let a joiner pass some audits, and then cheat."""
    yield from _join_late(stage)
    stage.false_work.update((stage.peer_id(-1), index) for index in range(5, 100))


def _sleep_and_return(stage: Stage) -> Script:
    """Let one voter vanish until it is absent, and the founder withdraw. Both come back."""
    yield _after_rounds(1)
    stage.peers[1].stop()
    yield lambda state: state.is_absent(stage.peer_id(1))
    stage.peers[1].start()
    yield lambda state: state.is_voter(stage.peer_id(1))
    stage.peers[0].leave()
    yield _after_rounds(4)  # meanwhile, the only other holder of the full model settles no root
    stage.peers[0].start()


def _give_every_order(stage: Stage) -> Script:
    """Give each order of an owner, while the only holder of the full model crashes three times."""
    holder = stage.peers[0]
    stranger = make_identity(9).peer_id
    yield _after_rounds(2)
    yield stage.order(OwnerAction.PAUSE)
    yield stage.order(OwnerAction.RESUME)  # before the pause has begun
    yield stage.order(OwnerAction.PAUSE)
    yield _in_phase(Phase.PAUSED)
    yield stage.order(OwnerAction.BAN, peer=stranger)
    yield stage.order(OwnerAction.INVITE, peer=stranger)
    yield stage.order(OwnerAction.MARK_PAID, payout=stage.make_payout())
    stage.send_as_owner(Revocation(stage.make_ticket(8).signed))
    yield lambda state: any(record.is_revoked for record in state.invitations)
    holder.stop()
    yield stage.order(OwnerAction.RESUME)
    yield _in_phase(Phase.WARMUP)
    yield _in_phase(Phase.WAITING_FOR_MEMBERS)  # the epoch cannot begin without the holder
    holder.start()
    yield _after_rounds(5)
    tokens = stage.state.rules.total_tokens + stage.config.round_tokens
    amendment = Amendment(None, tokens, learning_rate=1e-3, max_speed_ratio=2)
    yield stage.order(OwnerAction.AMEND, amendment=amendment)
    yield _after_rounds(9)
    yield stage.order(OwnerAction.REWIND, round=RoundIndex(8))
    yield lambda state: state.rewinds and state.phase is Phase.TRAIN
    holder.stop()
    yield is_cooldown_held
    holder.start()
    yield _in_phase(Phase.TRAIN)
    holder.stop()
    yield is_cooldown_held
    yield stage.order(OwnerAction.DROP_FULL_MODEL)
    holder.start()


def _crash_for_long(stage: Stage) -> Script:
    """Let a trainer crash until it is dropped and has lost its vote."""
    yield _after_rounds(1)
    stage.peers[1].stop()
    yield lambda state: not state.is_voter(stage.peer_id(1))
    stage.peers[1].start()


def _train_alone(stage: Stage) -> Script:
    """Leave the founder alone until rewind points are thinned, and rewind to one that it lacks."""
    yield _after_rounds(2)
    stage.peers[1].stop()
    yield _after_rounds(66)
    stage.peers[0].disk.snapshots.discard(40)
    yield stage.order(OwnerAction.REWIND, round=RoundIndex(41))
    yield lambda state: state.rewinds and state.phase is Phase.TRAIN
    tokens = stage.state.trained_tokens + 4 * stage.config.round_tokens
    yield stage.order(OwnerAction.AMEND, amendment=Amendment(None, tokens))
    stage.peers[1].start()


_CLOSE_POINTS = {"committee.audit_fraction": 0.5, "rounds.max_round_train_s": 300.0}
"""With these, there is a rewind point every 8 rounds."""

RUNS = {
    "shards": Run(
        _make_schedule(
            peers=8,
            newcomers=1,
            rounds=5,
            group_size=4,
            uplinks=(12_500,) * 5 + (2500, 12_500, 12_500),
            tiers=(0, 0, 0, 1, 1, 2, None, 1),
            byzantine=((3, (Attack.FALSE_SUM,)), (4, (Attack.EQUIVOCATING_TRAINER,))),
        ),
        changes={},
        script=_join_late,
    ),
    "conviction": Run(
        _make_schedule(
            peers=5,
            newcomers=1,
            rounds=12,
            optimizer="muloco",
            samples=40,
            speeds=(4000, 4000, 2000, 4000, 4000),
            helper_percents=(0, 0, 0, 0, 50),
            audit_fraction=0.5,
            byzantine=((4, (Attack.FALSE_PASS,)),),
        ),
        changes=_CLOSE_POINTS | {"schedule.kind": "cosine", "schedule.warmup_tokens": 10_000},
        script=_cheat_later,
    ),
    "absence": Run(
        _make_schedule(
            peers=5,
            rounds=5,
            tiers=(0, 0, 1, 1, 2),
            is_distilling=True,
            batch_ms=90_000,
            max_round_s=600.0,
            byzantine=((4, (Attack.DOUBLE_VOTER,)),),
        ),
        changes={},
        script=_sleep_and_return,
    ),
    "orders": Run(
        _make_schedule(peers=3, rounds=16, tiers=(0, 1, 2), vesting_epochs=0, audit_fraction=0.5),
        changes=_CLOSE_POINTS
        | {"schedule.kind": "warmup_stable_decay", "schedule.decay_tokens": 6000},
        script=_give_every_order,
    ),
    "recount": Run(
        _make_schedule(
            peers=5,
            rounds=6,
            tiers=(0, 1, 1, 2, 0),
            samples=40,
            speeds=(4000, 4000, 4000, 4000, 4000),
            claimed_speeds=(4000, 4000, 4000, 4000, 400_000),
            byzantine=((4, (Attack.FALSE_FULL_MODEL, Attack.LATE_FREE_RIDER)),),
        ),
        changes={"members.max_missed_rounds": 2, "schedule.kind": "linear"},
        script=_crash_for_long,
    ),
    "decider": Run(
        _make_schedule(
            peers=2,
            rounds=200,
            owner_decides=True,
            optimizer="muloco",
            speeds=(4000, 4000),
            audit_fraction=0.5,
        ),
        changes=_CLOSE_POINTS,
        script=_train_alone,
    ),
}
