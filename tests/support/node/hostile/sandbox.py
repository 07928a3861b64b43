"""The sandbox that describes a joiner's models, with less patience, so that many runs can be tried.

The real one spends minutes on a huge model, and then takes seconds to start again.
"""

import signal
from functools import cache
from unittest.mock import patch

from psyche_p2p.model.hf import sandbox
from psyche_p2p.model.hf.sandbox import _respond

_CPU_S = 5.0


@cache  # the founder and the joiner both ask
def _respond_or_give_up(text: str) -> object:
    try:
        return _respond(text)
    except KeyboardInterrupt:
        return "building it takes too long"
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


if __name__ == "__main__":
    signal.signal(signal.SIGPROF, signal.default_int_handler)
    with patch.multiple(sandbox, CPU_S=_CPU_S, _respond=_respond_or_give_up):
        sandbox._serve()
