"""`start --open`: the owner's peer gives one shared invitation to every machine that asks.

This is a policy of that peer. To the log it is an ordinary invitation, whose uses the log counts,
so a request leaves no state here.
"""

from itertools import count

from psyche_p2p.common.ids import PeerId
from psyche_p2p.common.log import get_logger
from psyche_p2p.coordinator import Roster
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.node.joining.invite_code import SECRET_BYTES, open_voucher, sign_voucher
from psyche_p2p.node.storage.issued import Issued, IssuedInvitation
from psyche_p2p.wire.messages import Denial, SignedInvitation, Voucher
from psyche_p2p.wire.requests import AdmissionReply

MAX_ADMITTED = 32
"""The limit for a whole run. It is small, because each key raises the fault bound for good."""
_EXPIRES_MS = 4_102_444_800_000
"""The year 2100. The log forgets the uses of an invitation that has expired."""
_log = get_logger(__name__)


def derive_voucher(owner: Identity, roster: Roster) -> Voucher:
    """Return the run's first shared invitation that is not revoked. It may have no use left.

    Each has the uses that its revoked predecessors have left. It follows from the owner's key and
    the log alone, so neither a restart, a lost file nor a second machine with that key adds uses.
    """
    rules = roster.rules
    uses = MAX_ADMITTED
    if rules.earlier_invitees:  # a successor lists every key that the earlier runs have admitted
        uses = max(0, uses - len(rules.allowlist | rules.denylist))
    for number in count():
        secret = owner.derive_secret(f"open-{rules.run_id.hex()}-{number}", SECRET_BYTES)
        voucher = sign_voucher(rules.run_id, owner, _EXPIRES_MS, uses, secret)
        signed, _ = open_voucher(rules.run_id, voucher)
        record = roster.find_record(signed.invitation)
        if not record.is_revoked:
            break
        uses -= len(record.admitted)
    return voucher


class SharedInvitation:
    """Offers the shared invitation until the first ban, and has it revoked once it is not offered.

    The revocation is needed because the machines that have asked keep their copies.
    """

    def __init__(self, owner: Identity, issued: Issued, *, is_wanted: bool) -> None:
        self._owner = owner
        self._issued = issued
        self.is_wanted = is_wanted
        """True with `--open`."""
        self.is_offered = is_wanted
        self._voucher: Voucher | None = None
        """None until this peer has caught up with the log."""
        self._signed: SignedInvitation | None = None
        """The voucher's invitation, if this home has ever offered it."""
        self._banned: set[PeerId] = set()

    def answer(self, denial: Denial) -> AdmissionReply:
        """Answer a key that lacks a valid invitation."""
        if not self.is_offered:
            return AdmissionReply(Denial.CLOSED if denial is Denial.NOT_INVITED else denial)
        return AdmissionReply(denial, is_pending=self._voucher is None, voucher=self._voucher)

    def follow(self, roster: Roster) -> SignedInvitation | None:
        """Take the newest roster of a synced log, and return an invitation to revoke, if any."""
        banned = {account.peer for account in roster.accounts if account.is_banned}
        is_first = self._voucher is None
        # Any ban counts: the log revokes only the invitation that has admitted the banned key.
        has_new_ban = not is_first and not banned <= self._banned
        self._banned = banned
        if is_first:
            self._load(roster)
        if self._signed is None:
            return None
        record = roster.find_record(self._signed.invitation)
        left = self._signed.invitation.uses - len(record.admitted)
        if not left:
            self._close(f"the run has reached the limit of {MAX_ADMITTED} machines")
        elif has_new_ban or record.is_revoked:
            cause = "a peer was banned" if has_new_ban else "its invitation was revoked"
            self._close(f"{cause}, so it stays closed until you restart this peer")
        elif is_first and self.is_offered:
            _log.warning(
                "--open: anyone who can reach this peer's port gets the run's data and a vote",
                places=left,
            )
        is_stray = left > 0 and not record.is_revoked and not self.is_offered
        return self._signed if is_stray else None

    def _load(self, roster: Roster) -> None:
        self._voucher = derive_voucher(self._owner, roster)
        signed, _ = open_voucher(roster.rules.run_id, self._voucher)
        if self.is_wanted:
            self._issued.add(IssuedInvitation(signed, "to anyone, by --open"))
        if any(entry.signed == signed for entry in self._issued):
            self._signed = signed

    def _close(self, cause: str) -> None:
        if self.is_offered:
            remedy = "admit further machines with: psyche-peer run invite"
            _log.warning("open admission is closed", cause=cause, remedy=remedy)
        self.is_offered = False
