"""Safety and fairness invariants, checked at every event of an honest peer."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial

from lab.sim import duties
from psyche_p2p.coordinator import (
    State,
    Verify,
    committee_at,
    decode_command,
    next_seed,
    seed_message,
)
from psyche_p2p.coordinator.audits import find_audit, is_suspect
from psyche_p2p.coordinator.state.payouts import Statement
from psyche_p2p.identity import SEED_CONTEXT
from psyche_p2p.ids import BlobHash, BlockHash, Height, PeerId, RunId, StateRoot
from psyche_p2p.wire import Block, DecidedBlock, Envelope, Phase, Proposal, Role, Vote, VoteStep
from psyche_p2p.wire.commands import (
    CloseEpoch,
    CloseRound,
    EjectForCommitments,
    EjectForVotes,
    JuryVerdict,
    OwnerCommand,
)
from psyche_p2p.wire.records import ClosedRound, Member, MemberStatus

_MAX_JURORS = 32
_OVERPAID = "no statement pays more than was earned"


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated invariant."""

    time_ms: int
    rule: str
    details: str


@dataclass
class Earnings:
    """An upper bound on what each peer has earned, from the blocks and without the ledger."""

    unvested: dict[tuple[int, PeerId, int, bool], int] = field(default_factory=dict)
    """Points by epoch, peer, round, and whether they are for training or for witnessing."""
    vested: list[Counter[PeerId]] = field(default_factory=lambda: [Counter()])
    """The vested points at the start of each epoch."""
    paid: Counter[PeerId] = field(default_factory=Counter)
    principals: dict[PeerId, PeerId] = field(default_factory=dict)
    """The member that each delegate earns for."""

    def credit(self, before: State, command: CloseRound, after: State) -> None:
        opened, rules = before.open_rounds[0], before.rules
        slots = {slot.trainer: slot for slot in opened.slots}
        for blob in _get_newest(after).accepted:
            tokens = (blob.batch.end - blob.batch.start) * rules.sequence_length
            points = tokens * rules.active_parameters[slots[blob.trainer].tier] // 10**6
            self.unvested[before.epoch, blob.trainer, opened.round, True] = points
        for witnessing in command.witnessings:
            key = before.epoch, opened.committee[witnessing.witness], opened.round, False
            self.unvested[key] = int.from_bytes(witnessing.held, "little").bit_count()

    def forfeit(self, peer: PeerId) -> None:
        self.unvested = {
            key: points
            for key, points in self.unvested.items()
            if self._find_payee(key[1]) != self._find_payee(peer)
        }

    def vest(self, through_epoch: int) -> None:
        self.vested.append(self.vested[-1].copy())
        for key in [key for key in self.unvested if key[0] <= through_epoch]:
            self.vested[-1][self._find_payee(key[1])] += self.unvested.pop(key)

    def _find_payee(self, peer: PeerId) -> PeerId:
        return self.principals.get(peer, peer)


@dataclass
class Monitor:
    """A passive global observer that does not rely on the code it checks."""

    run_id: RunId
    verify: Verify
    honest: frozenset[PeerId]
    is_calm: bool = False
    """True if attacks are the only faults, so that every honest peer can do its work."""
    now_ms: int = 0
    violations: list[Violation] = field(default_factory=list)
    blocks: dict[Height, tuple[BlockHash, StateRoot]] = field(default_factory=dict)
    holders: dict[BlobHash, set[PeerId]] = field(default_factory=dict)
    named: set[PeerId | None] = field(default_factory=set)
    """Teachers whose targets a block refused."""
    judged: set[PeerId] = field(default_factory=set)
    """Peers convicted of a failed audit or a false accusation."""
    diverged: list[PeerId] = field(default_factory=list)
    """Honest peers, once per detected divergence of their weights."""
    earnings: Earnings = field(default_factory=Earnings)
    _statements: dict[BlobHash, Statement] = field(default_factory=dict)
    _budget: int | None = None
    """The tokens of the last amendment in the log."""
    convictions: Counter[PeerId] = field(default_factory=Counter)
    _votes: dict[tuple[PeerId, Height, int, VoteStep | None], object] = field(default_factory=dict)
    _committee_sizes: dict[Height, int] = field(default_factory=dict)
    _caught: dict[PeerId, dict[PeerId, Height]] = field(default_factory=dict)
    """Per honest peer: the offenders it has evidence against, and its height at the time."""

    def report(self, rule: str, details: str) -> None:
        """Record a violation; only the first 20 are kept."""
        if len(self.violations) < 20:
            self.violations.append(Violation(self.now_ms, rule, details))

    def on_consensus_message(self, envelope: Envelope) -> None:
        """Check that an honest peer never equivocates, even across crashes."""
        message: Vote | Proposal = envelope.message
        if isinstance(message, Vote):
            step: VoteStep | None = message.step
            content: object = message.block_hash
        else:
            step, content = None, message
        key = (envelope.sender, message.height, int(message.view), step)
        if self._votes.setdefault(key, content) != content:
            self.report("no vote contradicts an earlier vote", f"{key} by {envelope.sender}")

    def on_holding(self, peer: PeerId, blob: BlobHash) -> None:
        """Record that a peer stores a complete blob."""
        self.holders.setdefault(blob, set()).add(peer)

    def on_applied(self, peer: PeerId, before: State, block: Block, after: State) -> None:
        """Check an applied block: one block and one state per height, and a valid seed."""
        seen = (after.block_hash, block.state_root)
        expected = self.blocks.setdefault(block.height, seen)
        if expected != seen:
            self.report("one block per height, one state", f"height {block.height} at {peer}")
        if block.height not in self._committee_sizes:
            self._committee_sizes[block.height] = len(committee_at(before))
            self._check_new_block(before, block, after)
            if (before.param_round, before.param_roots) != (after.param_round, after.param_roots):
                self._check_roots(before, after)

    def on_decided(self, decided: DecidedBlock) -> None:
        """Check that a certificate has a quorum of distinct signers."""
        signers = {signature.voter for signature in decided.certificate.signatures}
        size = self._committee_sizes.get(decided.block.height, 0)
        needed = _quorum(size)
        if len(signers) < needed:
            self.report("a quorum decides", f"{len(signers)} of {needed} signatures")

    def on_restart(self, peer: PeerId) -> None:
        """Drop a restarted peer's evidence, which is not persisted."""
        self._caught.pop(peer, None)

    def on_contradiction(self, witness: PeerId, offender: PeerId, height: Height) -> None:
        """Record that an honest peer holds two conflicting votes of `offender`."""
        self._caught.setdefault(witness, {}).setdefault(offender, height)

    def on_statement(self, statement: Statement) -> None:
        """Check a payout statement against the points that vested in its epochs."""
        self._statements[statement.to_payout().statement_hash] = statement
        vested, shares = self.earnings.vested, statement.shares
        points = Counter({share.peer: share.points for share in shares})
        total, amount = sum(points.values()), int(statement.amount)
        if excess := points - (vested[statement.until_epoch] - vested[statement.since_epoch]):
            self.report(_OVERPAID, f"{dict(excess)} too many points")
        if sum(int(share.amount) for share in shares) != amount or any(
            (int(share.amount) - 1) * total >= amount * share.points for share in shares
        ):
            self.report(_OVERPAID, f"{amount} is divided as {shares}")

    def _follow_credit(self, before: State, command: object, after: State) -> None:
        earnings = self.earnings
        if isinstance(command, CloseRound):
            earnings.credit(before, command, after)
        elif isinstance(command, CloseEpoch):
            is_over = after.phase is Phase.FINISHED
            earnings.vest(before.epoch - (0 if is_over else before.rules.vesting_epochs))
            if is_over and after.trained_tokens < (self._budget or 0):
                self.report("an amended budget is trained", f"{after.trained_tokens} tokens")
        elif isinstance(command, OwnerCommand) and (amendment := command.order.amendment):
            self._budget = amendment.total_tokens
        elif isinstance(command, OwnerCommand) and (payout := command.order.payout):
            shares = self._statements[payout.statement_hash].shares
            earnings.paid.update({share.peer: share.points for share in shares})
            if excess := earnings.paid - earnings.vested[payout.until_epoch]:
                self.report(_OVERPAID, f"{dict(excess)} points are paid twice")

    def _check_new_block(self, before: State, block: Block, after: State) -> None:
        message = seed_message(self.run_id, block.height, before.seed)
        is_signed = self.verify(block.proposer, SEED_CONTEXT, message, block.seed_signature)
        if not is_signed or block.seed != next_seed(before.seed, block.seed_signature):
            self.report("the seed is bound to its height", f"height {block.height}")
        for member in after.members:
            if member.status is MemberStatus.EJECTED:
                self.earnings.forfeit(member.peer)
        for command in map(decode_command, block.commands):
            self._follow_credit(before, command, after)
            if isinstance(command, CloseRound):
                self._check_accepted(before, command, after)
                self._check_named(before, command)
            if isinstance(command, (EjectForVotes, EjectForCommitments)):
                self._check_ejected(command.peer)
            if isinstance(command, JuryVerdict):
                self._check_judged(before, command)
        for peer in filter(partial(is_suspect, after), self.honest):
            self.report("no honest peer is a suspect", f"{peer} at height {block.height}")
        self._check_evidence(block, after)
        self._check_points(after)
        if self.is_calm:
            self._check_fairness(before, after)

    def _check_roots(self, before: State, after: State) -> None:
        """Check that each tier's root is the honest one, unless attackers are a quorum of holders.

        Holders are the committee's trainers of that tier or a larger model; failing that, all such
        voters; failing that, if the tier was not lost, members with points but no voting rights.
        """
        opened = before.open_rounds
        committee = opened[0].committee if opened else before.closing_committee
        paid = {account.peer for account in before.accounts if account.earned_points}
        nonvoters = [
            member
            for member in before.active_members
            if not member.has_voting_rights and member.peer in paid
        ]
        roots = duties.stub_param_roots(after.param_round)
        for place, honest in enumerate(roots):
            able = _holders(before.vouchers, place)
            if not able and any(before.param_roots[place]):
                able = _holders(nonvoters, place)
            voters = able.intersection(committee) or able
            expected = honest if voters else bytes(len(honest))
            byzantine = voters - self.honest
            if after.param_roots[place] != expected and len(byzantine) < _quorum(len(voters)):
                tier = duties.MAX_TIER - place
                self.report(
                    "a tier's root needs its quorum", f"tier {tier}, {len(byzantine)} Byzantine"
                )

    def _check_accepted(self, before: State, command: CloseRound, after: State) -> None:
        """Check that every rewarded update is stored by an honest peer.

        Witnessing earns at most one point per contribution; an accepted update earns more.
        """
        opened = before.open_rounds[0]
        for contribution in command.contributions:
            trainer = opened.slots[contribution.slot].trainer
            then, now = before.find_account(trainer), after.find_account(trainer)
            earned = now.epoch_points - then.epoch_points if then and now else 0
            holders = self.holders.get(contribution.blob_hash, set())
            if earned > len(command.contributions) and not holders & self.honest:
                self.report("accepted work is held", f"round {command.round}, {trainer}")

    def _check_named(self, before: State, command: CloseRound) -> None:
        """Check that no honest teacher is blamed, unless attackers are a committee quorum."""
        opened = before.open_rounds[0]
        present = {member.peer for member in before.voters}.intersection(opened.committee)
        for refused in command.refused:
            teacher = opened.slots[refused.targets.slot].teacher
            if teacher in self.honest and len(present - self.honest) < _quorum(len(present)):
                self.report("no honest teacher is named", f"round {command.round}, {teacher}")
            self.named.add(teacher)

    def _check_judged(self, before: State, command: JuryVerdict) -> None:
        """Check that no honest peer is convicted, as trainer or as accuser.

        For an accuser this holds only while the voters able to judge are within the fault bound.
        """
        audit = find_audit(before, command.peer, command.first_round)
        assert audit is not None, "it was settled"
        able = _holders(before.voters, duties.MAX_TIER - audit.tier) - {command.peer}
        size = min(len(able), _MAX_JURORS)
        is_outvoted = not command.is_failed and len(able - self.honest) > size - _quorum(size)
        fault = command.peer if command.is_failed else audit.auditor
        if fault in self.honest and not is_outvoted:
            self.report("no honest peer is found guilty", f"{fault}, judged for {command.peer}")
        self.judged.add(fault)
        if fault == command.peer:
            self.earnings.forfeit(fault)
        if command.is_failed:
            self.convictions[fault] += 1

    def _check_evidence(self, block: Block, after: State) -> None:
        """Check that a proposer ejects every peer that it already had evidence against."""
        banned = {account.peer for account in after.accounts if account.is_banned}
        for peer, height in self._caught.get(block.proposer, {}).items():
            if height < block.height - 1 and peer not in banned:
                self.report("evidence ejects", f"{peer} was caught at height {height}")

    def _check_fairness(self, before: State, after: State) -> None:
        """Check that attackers within the fault bound neither drop nor outvote honest members.

        The quorum is over all voters, because a sampled committee may exceed its bound by chance.
        """
        working = {member.peer for member in before.active_members} & self.honest
        lost = working - {member.peer for member in after.active_members}
        if lost:
            self.report("no honest member is dropped while it works", ", ".join(sorted(lost)))
        voters = {member.peer for member in after.voters}
        count, needed = len(self.honest & voters), _quorum(len(voters))
        if count < needed:
            self.report("honest voters stay a quorum", f"{count} of {needed}")

    def _check_ejected(self, peer: PeerId) -> None:
        if peer in self.honest:
            self.report("no honest peer is ejected", str(peer))

    def _check_points(self, state: State) -> None:
        kept = sum(account.earned_points for account in state.accounts)
        if state.points_issued != kept + state.points_forfeited:
            self.report("points are conserved", f"height {state.height}")


def _get_newest(state: State) -> ClosedRound:
    """Return the round whose updates the last CloseRound accepted."""
    return state.closed_rounds[-1] if state.sealed is None else state.sealed.closed


def _holders(members: Iterable[Member], place: int) -> set[PeerId]:
    """Return the members that can compute the root at index `place`."""
    return {
        member.peer
        for member in members
        if Role.TRAINER in member.join.roles and member.join.tier <= duties.MAX_TIER - place
    }


def _quorum(size: int) -> int:
    return size * 2 // 3 + 1 if size > 3 else (size + 2) // 2
