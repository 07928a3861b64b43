"""The mempool's part for one sharded round: at most one statement per sender and kind."""

from collections import Counter
from collections.abc import Sequence

from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator.state.signed import Signed, as_signed
from psyche_p2p.coordinator.tally import is_bitmap, list_held
from psyche_p2p.wire import Envelope
from psyche_p2p.wire.messages import Dispute, Receipt, Reduction, ShardSum, SumAttestation
from psyche_p2p.wire.records import OpenRound

ShardStatement = Receipt | Reduction | Dispute | SumAttestation


class ShardStatements:
    """The statements of a round's reducers and witnesses about its pieces and sums."""

    def __init__(self, opened: OpenRound) -> None:
        self._opened = opened
        self.shards = {peer: i for i, group in enumerate(opened.groups) for peer in group.seats}
        """The shard of each reducer."""
        self.receipts: dict[PeerId, Receipt] = {}
        self.sums: dict[PeerId, ShardSum | None] = {}
        """The first sum that each reducer signed; None while it abstains."""
        self.disputes: dict[PeerId, Dispute] = {}
        self.attestations: dict[PeerId, Signed] = {}

    def extend(self, opened: OpenRound) -> None:
        """Follow the round, which may have gained slots."""
        self._opened = opened

    def take(self, envelope: Envelope) -> bool:
        """Validate and store a statement. Return True if it was accepted and is new."""
        sender = envelope.sender
        message = envelope.message
        if isinstance(message, Receipt):
            return sender in self.shards and self._take_receipt(sender, message)
        if isinstance(message, Reduction):
            return sender in self.shards and self._take_sum(sender, message.sum)
        if sender not in self._opened.committee:
            return False
        if isinstance(message, Dispute):
            # One dispute for each witness: every other witness recomputes a stripe for it.
            if message.shard >= self._opened.shard_count or sender in self.disputes:
                return False
            self.disputes[sender] = message
            return True
        known = self.attestations.get(sender)
        if known is not None and known.message.time_ms >= message.time_ms:
            return False
        if not is_well_formed(self._opened, message):
            return False
        self.attestations[sender] = as_signed(envelope)
        return True

    def is_decided(self, quorum: int) -> bool:
        """Return True if a quorum of witnesses has decided every shard."""
        attestations = [signed.message for signed in self.attestations.values()]
        if len(attestations) < quorum:
            return False
        _, undecided = tally_sums(self._opened, attestations, quorum)
        return not undecided

    def _take_receipt(self, sender: PeerId, receipt: Receipt) -> bool:
        known = self.receipts.get(sender)
        is_new = known is None or known.time_ms < receipt.time_ms
        # A receipt from before the round gained a slot may be a byte shorter.
        slot_count = min(len(self._opened.slots), 8 * len(receipt.held))
        if not is_new or not receipt.held or not is_bitmap(receipt.held, slot_count):
            return False
        self.receipts[sender] = receipt
        return True

    def _take_sum(self, sender: PeerId, shard_sum: ShardSum | None) -> bool:
        """Let a sum replace an abstention, but no other sum: each costs the witnesses a fetch."""
        if sender in self.sums and (shard_sum is None or self.sums[sender] is not None):
            return False
        if shard_sum is not None and shard_sum.shard != self.shards[sender]:
            return False
        self.sums[sender] = shard_sum
        return True


def tally_sums(
    opened: OpenRound, attestations: Sequence[SumAttestation], quorum: int
) -> tuple[tuple[ShardSum, ...], set[int]]:
    """Return the sums that a quorum holds, and the shards that are still undecided.

    A shard is decided once a quorum holds one sum of it, or has given it up. A witness has given a
    shard up if it holds no sum of it and marks one of its reducers as faulty.
    """
    holders = Counter(held for attestation in attestations for held in attestation.sums)
    sums = tuple(sorted(held for held, count in holders.items() if count >= quorum))
    undecided = set(range(opened.shard_count)).difference(held.shard for held in sums)
    size = len(opened.groups[0].seats)
    given_up: Counter[int] = Counter()
    for attestation in attestations:
        # The bitmap lists the seats group after group, and all groups have one size.
        faulted_shards = {seat // size for seat in list_held(attestation.faulty)}
        lacking = undecided.difference(held.shard for held in attestation.sums)
        given_up.update(lacking & faulted_shards)
    return sums, {shard for shard in undecided if given_up[shard] < quorum}


def is_well_formed(opened: OpenRound, attestation: SumAttestation) -> bool:
    """Return True if it has at most one sum of each shard, in order, and one bit for each seat."""
    shards = [shard_sum.shard for shard_sum in attestation.sums]
    seat_count = sum(len(group.seats) for group in opened.groups)
    is_in_order = shards == sorted(set(shards))
    is_in_range = all(0 <= shard < opened.shard_count for shard in shards)
    return is_in_order and is_in_range and is_bitmap(attestation.faulty, seat_count)
