"""The rare events that the dashboard lists, and the advice that goes with them (pure)."""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass

from psyche_p2p.common.events import (
    Audited,
    BandwidthNeeded,
    Diverged,
    Event,
    Finished,
    FullModelDropped,
    Idle,
    JoinRefused,
    MemberChanged,
    PeerFaulted,
    Restarted,
    Resynced,
    RoundResized,
    Stopped,
)
from psyche_p2p.common.ids import PeerId
from psyche_p2p.common.text import round_off, show_some
from psyche_p2p.wire.records import UnconfirmedRoot

BATCH_COST = "fewer steps can give a worse model"
"""The caveat of any advice to enlarge the batch."""
CATCH_UP_REMEDY = (
    "more bandwidth, or a new run with fewer trained parameters (--lora-rank) or with a larger "
    f"--batch-size ({BATCH_COST})"
)
"""What a trainer needs that cannot catch up with its run."""
UNEXPLAINED_CAUSES = (
    "A forgery such as a backdoor looks like this, but so does a fault in either machine, or two "
    "GPUs of one model that round differently"
)
"""What can make work differ from a replay that has its arithmetic."""
_MAX_SIGNERS = 10


@dataclass(slots=True)
class Notice:
    """A rare event that is shown to the operator."""

    time_ms: int
    what: str
    peer: PeerId | None
    """The peer that it is about; None if it is about the whole run."""
    reason: str
    _: KW_ONLY
    is_own: bool
    """True if only this peer reports it; False if all peers read it in the block log."""
    is_failed_audit: bool = False


def describe_failed_audit(audit: Audited) -> str:
    """Say what the replay of a failed audit found."""
    return f"a replay of round {audit.round} gave a relative error of {audit.distance:.2f}"


def describe_unconfirmed(root: UnconfirmedRoot, name_of: Callable[[PeerId], str]) -> str:
    """Say who has signed weights that are not confirmed. That alone is no sign of an attack."""
    names = show_some(sorted(map(name_of, root.signers)), _MAX_SIGNERS)
    return (
        f"only {names} signed the weights of round {root.param_round:,}, which is normal when few "
        "machines that hold the model are online"
    )


def advise_ban(peer: PeerId, failed_round: int) -> str:
    """Return the owner's command that ejects a cheater and undoes its work."""
    return f"psyche-peer run ban {peer} --failed-round {failed_round}"


def advise_rollback(index: int, *, is_finished: bool) -> str:
    """Return the owner's command that undoes the rounds from `index` on."""
    if is_finished:
        return f"psyche-peer run continue --round {index}"
    return f"psyche-peer run rewind {index}"


def make_notice(time_ms: int, event: Event, peer: PeerId) -> Notice | None:
    """Return the notice for an event of `peer`; None if the event is an ordinary one."""
    match event:
        case MemberChanged():
            return Notice(time_ms, event.what, event.peer, event.reason, is_own=False)
        case PeerFaulted():
            return Notice(time_ms, "misbehaved", event.peer, event.reason, is_own=False)
        case Audited(verdict="fail"):
            reason = describe_failed_audit(event)
            return Notice(
                time_ms, "failed an audit", event.peer, reason, is_own=True, is_failed_audit=True
            )
        case JoinRefused():
            return Notice(time_ms, "was refused admission", event.peer, event.reason, is_own=False)
        case FullModelDropped():
            return Notice(time_ms, "dropped the full model", None, event.cause, is_own=False)
        case RoundResized():
            steps = f" in {event.local_steps} local steps" if event.local_steps > 1 else ""
            size = f"{event.samples} samples{steps}, {event.bits:g}-bit updates: {event.reason}"
            return Notice(time_ms, "changed its round settings", None, size, is_own=False)
    return _make_own_notice(time_ms, event, peer)


def _make_own_notice(time_ms: int, event: Event, peer: PeerId) -> Notice | None:
    """Return the notice of an event that is about this peer itself."""
    match event:
        case Idle():
            detail = (
                f"{event.detail}; to train, it needs {event.remedy}"
                if event.remedy
                else event.detail
            )
            return Notice(time_ms, f"is not training: {event.reason}", peer, detail, is_own=True)
        case BandwidthNeeded():
            needed = f"it needs about {round_off(event.needed_mbit)} Mbit/s to attest in time"
            return Notice(time_ms, "skips downloads", peer, needed, is_own=True)
        case Restarted():
            what = "restarted" if event.what == "node" else f"restarted its {event.what}"
            return Notice(time_ms, what, peer, event.reason, is_own=True)
        case Resynced():
            size = f"{event.bytes / 1e6:.1f} MB"
            return Notice(time_ms, "resynced weights", peer, size, is_own=True)
        case Diverged():
            return Notice(
                time_ms, "diverged", peer, f"after {event.param_round} rounds", is_own=True
            )
        case Stopped():
            return Notice(time_ms, "stopped", peer, event.reason, is_own=True)
        case Finished():
            return Notice(time_ms, "finished", peer, f"{event.param_round} rounds", is_own=True)
    return None
