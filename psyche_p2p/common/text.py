"""Validation of untrusted text, and formatting of numbers for display."""

import re
from collections.abc import Iterable, Sequence

MAX_NAME_CHARACTERS = 32
"""The longest display name of a machine. Peers enforce it, so it is part of the protocol."""
_UNPRINTABLE = re.compile(
    r"[\x00-\x1f\x7f-\xa0\xad\u061c\u1680\u180e\u2000-\u200f\u2028-\u202f\u205f-\u206f\u3000"
    r"\ud800-\uf8ff\ufeff\ufff9-\ufffb\U0001bca0-\U0001bca3\U0001d173-\U0001d17a"
    r"\U00040000-\U000e00ff\U000e01f0-\U0010ffff]"
)
"""Line breaks, bidirectional and invisible controls, space look-alikes, and private use."""
_TERMINAL_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""The C0 and C1 control characters and DEL, except for tab and line feed."""
_URL_USERINFO = re.compile(
    # After `user:` that is no `host:port`, the password may hold an unescaped /, ? or #.
    r"(?<=://)(?:[^/?#:@\[\s]*:(?!:|\d*[/?#])[^@]*(?=@))?[^/?#]*@"
)
_URL_QUERY = re.compile(r"(://[^?#]*)[?#].*", re.DOTALL)


def round_off(number: float) -> str:
    """Format a number with two significant digits and no exponent."""
    rounded = float(f"{number:.2g}")
    return f"{rounded:,.10g}"


def show_duration(seconds: float) -> str:
    """Format a duration in the largest unit (days, h, min, s) that fits into it at least twice."""
    for size, unit in ((86400.0, "days"), (3600.0, "h"), (60.0, "min")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{round_off(seconds)} s"


def show_count(number: float) -> str:
    """Format a count with three significant digits and a suffix, such as 61.4k."""
    number = float(f"{number:.3g}")  # first, so that 999,999 becomes 1M and not 1000k
    for size, suffix in ((1e12, "T"), (1e9, "B"), (1e6, "M"), (1e3, "k")):
        if number >= size:
            return f"{number / size:g}{suffix}"
    return f"{number:g}"


def show_bytes(size: float) -> str:
    """Format a size with three significant digits and a decimal unit, such as 61.4 kB."""
    size = float(f"{size:.3g}")
    for least, unit in ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")):
        if size >= least:
            return f"{size / least:g} {unit}"
    return f"{size:g} B"


def show_some(items: Iterable[str], most: int) -> str:
    """Join the first `most` items with commas, and count the rest."""
    listed = list(items)
    more = len(listed) - most
    shown = ", ".join(listed[:most])
    return f"{shown} and {more} more" if more > 0 else shown


def show_all(items: Sequence[str]) -> str:
    """Join items as a sentence does: "a, b and c"."""
    *first, last = items
    return f"{', '.join(first)} and {last}" if first else last


def make_printable(text: str) -> str:
    """Replace the control and hidden characters of one line of untrusted text."""
    return _UNPRINTABLE.sub("\N{REPLACEMENT CHARACTER}", text)


def redact_url(text: str) -> str:
    """Remove a URL's user, password, query and fragment, any of which may be a secret.

    A local path or a hub name is returned as it is. A message that quotes a URL is cut off at the
    query, since nothing tells where that ends.
    """
    return _URL_QUERY.sub(r"\1", _URL_USERINFO.sub("", text))


def remove_terminal_controls(text: str) -> str:
    """Remove what could command a terminal from untrusted prose; keep line breaks and tabs."""
    return _TERMINAL_CONTROL.sub("", text)


def is_printable(text: str) -> bool:
    """Return True if the text is one line without hidden characters, on any Python version.

    `str.isprintable` follows the interpreter's Unicode version, so peers could disagree about a
    message, and with it about a block.
    """
    return _UNPRINTABLE.search(text) is None
