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
RELEASES = {9: "0.1", 10: "0.2", 11: "0.3", 12: "0.4", 13: "0.5", 14: "0.6", 15: "0.7", 16: "0.8"}
"""The release that speaks each protocol version. Users know releases, so errors name both."""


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
    theirs = _describe(stated)
    ours = _describe(PROTOCOL_VERSION)
    cause = f"{subject} is for protocol version {theirs}, this software speaks {ours}"
    if stated > PROTOCOL_VERSION:
        raise VersionError(cause, "update psyche-p2p on this machine")
    remedy = "use that release here, or have the run's owner update and create the run again"
    raise VersionError(cause, if_older or remedy)


def _describe(version: int) -> str:
    """Return a protocol version with its release, if this software knows that."""
    return f"{version} (psyche-p2p {RELEASES[version]})" if version in RELEASES else str(version)
