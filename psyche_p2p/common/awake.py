"""Keeping the machine from sleeping while it trains."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

_INHIBITORS = {
    "darwin": ("caffeinate", "-i"),
    "linux": ("systemd-inhibit", "--what=sleep", "--who=psyche-peer", "--why=training"),
}


@contextmanager
def keep_awake() -> Iterator[None]:
    """Inhibit sleep, if the system lets this user do so; closing a laptop's lid still works.

    The inhibitor runs `cat` on a pipe from this process, so it also ends if this one is killed.
    """
    with ExitStack() as stack:
        with suppress(KeyError, OSError):
            inhibitor = subprocess.Popen(
                (*_INHIBITORS[sys.platform], "cat"),
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # without a terminal it cannot ask for a password
            )
            stack.enter_context(inhibitor)
            stack.callback(inhibitor.kill)
        yield
