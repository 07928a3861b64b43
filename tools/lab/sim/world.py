"""One simulated run: peers, links, faults and the monitor, from a schedule to a result."""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from lab.sim import duties
from lab.sim.byzantine import ByzantinePeer
from lab.sim.monitor import Monitor, Violation
from lab.sim.network import EventLoop, Network, size_bytes
from lab.sim.owner import OWNER_INDEX, SimOwner
from lab.sim.peer import Disk, SimPeer
from lab.sim.schedule import DISK_FAULTS, Fault, FaultKind, Schedule
from lab.sim.shards import ShardTruth
from lab.sim.signing import CountedKeys, Notary, make_identity
from lab.sim.trace import Mark, Trace
from lab.sim.transfers import Transfers
from psyche_p2p.common import events
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import BlobHash, Height, PeerId
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.config.load import check_run_config
from psyche_p2p.consensus import IdentitySigner
from psyche_p2p.coordinator import (
    State,
    apply,
    compute_quorum,
    genesis_state,
)
from psyche_p2p.coordinator.log_format import sign_genesis
from psyche_p2p.coordinator.state.committee import committee_at
from psyche_p2p.coordinator.state.invitations import make_ticket, sign_invitation
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.member.effects import AppendBlock, Report, Stop
from psyche_p2p.member.member import Keys
from psyche_p2p.wire import Block, Envelope, Join, Phase, Proposal
from psyche_p2p.wire.commands import Admit, Genesis
from psyche_p2p.wire.messages import Invitation, Ticket

START_MS = 1_700_000_000_000
TRAIN_MS = 400
SEQUENCE_LENGTH = 128
STORM_LOSS = 0.8
LARGE_NETWORK = 14
"""From so many peers on a block is applied once for all: peers hold equal states, or have failed
the monitor's check already."""
_SAMPLES_PER_PEER = 2


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome and statistics of a simulated run."""

    rounds_decided: int
    violations: tuple[Violation, ...]
    messages_per_round: float
    bytes_per_round: float
    blob_bytes_per_round: float
    decide_latencies_ms: tuple[int, ...]
    virtual_ms: int
    is_finished: bool
    last_progress_ms: int
    view_changes: int
    event_count: int


@dataclass(frozen=True, slots=True)
class _Applied:
    """A cached state transition. Holding `before` keeps its `id()` from being reused."""

    before: State
    after: State
    is_checked: bool
    """True once a second application gave the same state."""


class World:
    """A simulated run: its peers, network, monitor and ground truth."""

    peer_type = SimPeer

    def __init__(
        self, schedule: Schedule, trace: Trace | None = None, config: RunConfig | None = None
    ) -> None:
        self.schedule = schedule
        self.trace = trace or Trace()
        self.loop = EventLoop()
        self.config = config or make_config(schedule)
        self.run_id = run_id(self.config)
        self.notary = Notary(self.run_id, schedule.has_real_signatures)
        self.sealed: dict[bytes, Envelope] = {}
        """The envelopes in the peers' pools, by their bytes."""
        self.unavailable: set[BlobHash] = set()
        self.bad_targets: set[BlobHash] = set()
        self.false_work: set[tuple[PeerId, int]] = set()
        """The (peer, round) pairs whose update would fail an audit."""
        self.accused: set[PeerId] = set()
        """Peers that an honest peer has reported as faulty."""
        self.untaught: set[PeerId] = set()
        """Students that would have stopped for lack of targets; they go on as if restarted."""
        self.disk_faults: set[FaultKind] = set()
        """The kinds that have struck before the run ended."""
        self.view_changes = 0
        self.peer_count = schedule.peers
        self.last_progress_ms = 0
        rng = random.Random(f"world {schedule.seed}")
        self.network = Network(self.loop, schedule.links, rng, self._deliver)
        self._train_ms = [int(TRAIN_MS * rng.uniform(0.5, 1.5)) for _ in range(schedule.peers)]
        self._proposed_ms: dict[Height, int] = {}
        self._latencies_ms: list[int] = []
        self._applied: dict[tuple[object, Block], _Applied] = {}
        self.peers: list[SimPeer] = []
        self.transfers = Transfers(
            self.loop, self.network, self.peers, schedule.uplink_of, random.Random(schedule.seed)
        )
        self._make_keys: Callable[..., Keys] = (
            IdentitySigner if self.notary.is_real else CountedKeys
        )
        keys: list[Keys] = [
            self._make_keys(make_identity(i), self.run_id) for i in range(schedule.peers)
        ]
        self._index = {peer_keys.peer: index for index, peer_keys in enumerate(keys)}
        honest = frozenset(
            peer_keys.peer
            for index, peer_keys in enumerate(keys)
            if index not in schedule.byzantine_indices
        )
        self.monitor = Monitor(self.run_id, self.notary.verify, honest, schedule.is_calm)
        self.shards = ShardTruth(schedule, self.monitor, self.index_of)
        founders = keys[: schedule.founders]
        joins = [
            schedule.make_join(index, START_MS, self.make_ticket(index))
            for index in range(len(founders))
        ]
        genesis = make_genesis(self.config, founders, joins)
        self.log_head = sign_genesis(self.config, genesis, make_identity(0))
        self.genesis = genesis_state(self.config, genesis, self.notary.verify)

    def run(self, limit_ms: int) -> Result:
        """Simulate until all honest peers finish or `limit_ms` of virtual time has passed."""
        self._populate()
        for peer in self.peers:
            peer.start()
        for fault in self.schedule.faults:
            self.loop.call_at(fault.at_ms, self._strike, fault)
        keys = self._make_keys(make_identity(OWNER_INDEX), self.run_id, self.genesis.genesis)
        owner = SimOwner(self, keys)
        for at_ms, kind in self.schedule.orders:
            self.loop.call_at(at_ms, owner.act, kind)
        self.loop.run(limit_ms)
        if logs := [peer.disk.states for peer in self._honest()]:
            owner.draw_up_statement(max(logs, key=len))
        for violation in self.monitor.violations:
            self.trace.add(violation.time_ms, 0, Mark.VIOLATION, violation.rule)
        return self._summarise()

    def is_quorum_lost(self) -> bool:
        """Return True if the next block needs an honest voter that has lost its votes' record.

        Such a run has to halt, since that voter could contradict itself. Attackers are free to
        withhold their votes.
        """
        state = max((peer.state for peer in self._honest()), key=lambda state: state.height)
        committee = committee_at(state)
        voters = [peer for peer in self._honest() if peer.keys.peer in committee]
        height = Height(state.height + 1)
        barred = [voter for voter in voters if not voter.member.wal_state.may_vote_at(height)]
        return bool(barred) and len(voters) - len(barred) < compute_quorum(len(committee))

    # Services for peers

    def send(self, source: int, target: int, message: Any) -> None:
        self.network.send(source, (target,), message, size_bytes(message))

    def send_all(self, source: int, envelope: Envelope) -> None:
        """Broadcast like gossip, which drops invalid signatures and duplicates."""
        peers = self.peers
        if isinstance(envelope.message, Proposal) and peers[source].is_honest:
            self._proposed_ms.setdefault(envelope.message.height, self.loop.now_ms)
        if not self.notary.is_genuine(envelope):
            return
        targets = [
            peer.index for peer in peers if peer.index != source and peer.listens_to(envelope)
        ]
        self.network.send(source, targets, envelope, len(envelope.raw))

    def make_ticket(self, index: int) -> Ticket:
        """Return the owner's invitation for a peer."""
        owner = make_identity(OWNER_INDEX)
        invitee = make_identity(index)
        invitation = Invitation(self.run_id, owner.peer_id, invitee.peer_id, 2 * START_MS, uses=1)
        return make_ticket(sign_invitation(invitation, owner), invitee, invitee.peer_id)

    def peer_id(self, index: int) -> PeerId:
        return self.peers[index].keys.peer

    def index_of(self, peer: PeerId) -> int:
        return self._index[peer]

    def is_honest(self, peer: PeerId) -> bool:
        return self.peers[self._index[peer]].is_honest

    def is_held(self, tier: int, point: int = 0) -> bool:
        """Return True if an honest online peer holds this tier, and a rewind point's snapshot."""
        able = (
            p for p in self._honest() if p.is_online and (not point or point in p.disk.snapshots)
        )
        tiers = [self.schedule.tier_of(peer.index) for peer in able]
        return any(held is not None and held <= tier for held in tiers)

    def clock_offset_ms(self, index: int) -> int:
        return START_MS + self.schedule.skew_ms(index)

    def train_ms(self, index: int) -> int:
        return self.schedule.batch_ms or self._train_ms[index]

    def apply_to(self, state: State, block: Block) -> State:
        """Apply a block with memoization, running each transition twice to check determinism.

        Large networks run it once and share the result among equal states.
        """
        is_shared = self.peer_count >= LARGE_NETWORK or not self.schedule.checks_determinism
        key = (state.block_hash if is_shared else id(state), block)
        known = self._applied.get(key)
        if known is not None and (is_shared or known.is_checked):
            return known.after
        after = apply(state, block, self.notary.verify)
        if known is not None and after != known.after:
            self.monitor.report("equal blocks lead to equal states", f"height {block.height}")
        first = after if known is None else known.after
        self._applied[key] = _Applied(state, first, is_checked=known is not None)
        return first

    def on_appended(self, peer: SimPeer, step: AppendBlock) -> None:
        """Check and trace a block that a peer has stored."""
        before, after, decided = step.before, step.after, step.decided
        if after.closed_count > before.closed_count:
            self.trace.add(
                self.loop.now_ms, peer.index, Mark.ROUND_CLOSED, f"{before.closed_count}"
            )
        if not peer.is_honest:
            return
        height, view = decided.block.height, decided.certificate.view
        now_ms, monitor = self.loop.now_ms, self.monitor
        monitor.now_ms = now_ms
        if height not in monitor.blocks:
            self.shards.on_block(before, after)
        monitor.on_applied(peer.keys.peer, before, decided.block, after)
        monitor.on_decided(decided)
        if after.height >= len(monitor.blocks):
            self.last_progress_ms = now_ms
        self.view_changes = max(self.view_changes, view)
        if height in self._proposed_ms:
            self._latencies_ms.append(now_ms - self._proposed_ms[height])
        self.trace.add(now_ms, peer.index, Mark.DECISION, f"height {height} in view {view}")
        if self._is_done():
            self.loop.stop()

    def on_report_or_stop(self, peer: SimPeer, effect: Report | Stop) -> None:
        """Handle a peer's event or stop request. An ejected attacker keeps attacking."""
        if isinstance(effect, Stop):
            if isinstance(effect.error, Unavailable) and not self.schedule.is_calm:
                self.untaught.add(peer.keys.peer)
            elif peer.is_honest:
                self.monitor.report("no honest peer has to stop", str(effect.error))
            return
        event = effect.event
        if isinstance(event, events.Diverged) and peer.is_honest:
            self.monitor.diverged.append(peer.keys.peer)
        if not isinstance(event, events.PeerFaulted):
            return
        self.trace.add(self.loop.now_ms, peer.index, Mark.EVIDENCE, event.peer[-6:])
        if peer.is_honest:
            self.accused.add(event.peer)
        if peer.is_honest and event.reason.startswith("two votes"):
            self.monitor.on_contradiction(peer.keys.peer, event.peer, peer.state.height)

    # Faults

    def _strike(self, fault: Fault) -> None:
        ends_ms = fault.at_ms + fault.duration_ms
        touched = fault.peers or tuple(range(self.peer_count))
        self.trace.add_span(fault.at_ms, ends_ms, touched, fault.kind.value)
        if fault.kind is FaultKind.PARTITION:
            self.network.split((fault.peers,))
        elif fault.kind is FaultKind.STORM:
            self.network.loss = max(STORM_LOSS, self.network.loss)
        else:
            for index in fault.peers:
                self._strike_peer(self.peers[index], fault)
        self.loop.call_at(ends_ms, self._end, fault)

    def _strike_peer(self, peer: SimPeer, fault: Fault) -> None:
        match fault.kind:
            case kind if kind in (FaultKind.CRASH, *DISK_FAULTS):
                peer.effects_until_crash = fault.after_effects
            case FaultKind.WITHDRAW:
                peer.leave()
            case FaultKind.SLEEP:
                peer.sleep(fault.at_ms + fault.duration_ms)
            case FaultKind.CORRUPT:
                peer.corrupt()
            case FaultKind.LOSE_SNAPSHOTS:
                peer.disk.snapshots.clear()

    def _end(self, fault: Fault) -> None:
        if fault.kind in (FaultKind.PARTITION, FaultKind.STORM):
            self.network.heal()
        if fault.kind not in (FaultKind.CRASH, FaultKind.WITHDRAW, *DISK_FAULTS):
            return
        for index in fault.peers:
            peer = self.peers[index]
            peer.stop()
            if fault.kind in DISK_FAULTS:
                self._damage_disk(peer, fault)
            peer.start()

    def _damage_disk(self, peer: SimPeer, fault: Fault) -> None:
        self.disk_faults.add(fault.kind)
        height = peer.disk.state.height
        match fault.kind:
            case FaultKind.LOSE_DISK:
                peer.disk = Disk([self.genesis], is_whole=False)
            case FaultKind.TEAR_LOG:
                peer.disk.cut_log(max(0, height - 1))
            case FaultKind.DAMAGE_LOG:
                peer.disk.cut_log(random.Random(fault.at_ms).randrange(max(1, height)))
            case FaultKind.DAMAGE_WAL:
                peer.disk.statements = []
                peer.disk.is_whole = False

    # Setup and results

    def _populate(self) -> None:
        schedule = self.schedule
        attacks = dict(schedule.byzantine)
        for index in range(schedule.peers):
            peer_keys = self._make_keys(make_identity(index), self.run_id, self.genesis.genesis)
            disk = Disk([self.genesis])
            if index in attacks:
                seed = f"byzantine {schedule.seed} {index}"
                self.peers.append(ByzantinePeer(self, index, peer_keys, disk, attacks[index], seed))
            else:
                self.peers.append(self.peer_type(self, index, peer_keys, disk))

    def _honest(self) -> list[SimPeer]:
        return [peer for peer in self.peers if peer.is_honest]

    def _is_done(self) -> bool:
        return bool(self.monitor.violations) or all(
            peer.is_online and peer.state.phase is Phase.FINISHED for peer in self._honest()
        )

    def _deliver(self, source: int, target: int, message: Any) -> None:
        self.monitor.now_ms = self.loop.now_ms
        self.peers[target].on_message(source, message)
        if self.monitor.violations:
            self.loop.stop()

    def _summarise(self) -> Result:
        honest = self._honest()
        rounds = max((peer.state.closed_count for peer in honest), default=0)
        return Result(
            rounds_decided=rounds,
            violations=tuple(self.monitor.violations),
            messages_per_round=self.network.message_count / max(1, rounds),
            bytes_per_round=self.network.byte_count / max(1, rounds),
            blob_bytes_per_round=self.transfers.received_bytes.total() / max(1, rounds),
            decide_latencies_ms=tuple(self._latencies_ms),
            virtual_ms=self.loop.now_ms,
            is_finished=(self.loop.is_stopped or self._is_done()) and not self.monitor.violations,
            last_progress_ms=self.last_progress_ms,
            view_changes=self.view_changes,
            event_count=self.loop.event_count,
        )


def make_config(schedule: Schedule) -> RunConfig:
    """Configure a run for the schedule's peers."""
    batch = schedule.samples or max(4, _SAMPLES_PER_PEER * schedule.peers)
    values = {
        "run": {
            "name": "simulated",
            "total_tokens": schedule.rounds * batch * SEQUENCE_LENGTH,
            "owner": make_identity(OWNER_INDEX).peer_id,
            "founder": make_identity(0).peer_id,
            "nonce": hash_bytes(b"nonce %d" % schedule.seed)[:16].hex(),
        },
        "members": {
            "waiting_for_members_extra_s": 0.1,
            "vesting_epochs": schedule.vesting_epochs,
        },
        "rounds": {
            "epoch_s": schedule.epoch_s,
            "warmup_s": 90.0 if schedule.has_long_rounds else 2.5,
            "cooldown_s": 0.5,
            "max_round_train_s": schedule.max_round_s,
            "global_batch_size": batch,
            "equal_batches": not schedule.speeds,
            "max_batch_growth": schedule.max_batch_growth,
        },
        "model": {
            "vocab_size": 256,
            "hidden_size": 128,
            "intermediate_size": 512,
            "num_layers": 4,
            "num_attention_heads": 4,
            "num_key_value_heads": 4,
            "max_seq_len": 128,
            "max_tier": duties.MAX_TIER,
        },
        "data": {"sequence_length": SEQUENCE_LENGTH},
        "optimizer": {"name": schedule.optimizer, "bits": schedule.bits},
        "committee": {
            "owner_decides": schedule.owner_decides,
            "audit_fraction": schedule.audit_fraction,
            "group_size": schedule.group_size,
        },
        "distillation": {
            "enabled": schedule.is_distilling,
        },
    }
    return check_run_config(values, "simulation")


def make_genesis(config: RunConfig, keys: list[Keys], joins: list[Join]) -> Genesis:
    """Build the genesis with these first voters."""
    founders = [
        Admit(peer_keys.peer, join, peer_keys.seal(join).signature)
        for peer_keys, join in zip(keys, joins, strict=True)
    ]
    return Genesis(
        run_id=run_id(config),
        time_ms=START_MS,
        schema_hash=duties.SCHEMA,
        param_roots=duties.stub_param_roots(0),
        data_manifest=BlobHash(hash_bytes(b"data")),
        members=tuple(sorted(founders, key=lambda founder: founder.peer)),
    )
