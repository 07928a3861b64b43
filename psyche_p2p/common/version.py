"""The protocol version: one number for everything on which two peers must agree.

It covers the bytes of messages, blobs and run configurations, the rules of the block log, and the
arithmetic of local steps and aggregation, which audits re-execute. Peers of different versions
never share a run. Every format states the number in a place that no later version may move, and
readers check it before they parse the rest (docs/reference/protocol.md, "Versions").
"""

from psyche_p2p.common.errors import VersionError

PROTOCOL_VERSION = 16
MAX_PROTOCOL_VERSION = 999_999_999
VERSION_PATTERN = r"[1-9][0-9]{0,8}"
"""A regular expression for a version in text: decimal, 1 to MAX_PROTOCOL_VERSION."""


def require_protocol_version(stated: int, subject: str, *, if_older: str | None = None) -> None:
    """Check the version that a run file, invite code or other input states.

    Args:
        stated: The protocol version of the input.
        subject: What the error calls the input, such as "this invite code".
        if_older: The remedy for input of an older version, if it is not up to the run's owner.

    Raises:
        VersionError: The version is not this software's. The message says which side must update.
    """
    if stated == PROTOCOL_VERSION:
        return
    cause = f"{subject} is for protocol version {stated}, this software speaks {PROTOCOL_VERSION}"
    if stated > PROTOCOL_VERSION:
        raise VersionError(cause, "update psyche-p2p on this machine")
    remedy = if_older or (
        "the run's owner must update psyche-p2p and create the run again (or use a release that "
        f"speaks {stated} here)"
    )
    raise VersionError(cause, remedy)
