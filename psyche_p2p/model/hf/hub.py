"""Guards that keep libraries from asking the Hugging Face hub, or from waiting for it in vain."""

import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import lru_cache

from psyche_p2p.common.log import get_logger

_PROBE_TIMEOUT_S = 15.0
_SWITCHING = threading.RLock()
_log = get_logger(__name__)


@contextmanager
def hub_offline() -> Iterator[None]:
    """Make the hub's client refuse every request inside the block.

    Not for the whole process: a trainer downloads a LoRA base model once the operator consents.
    """
    from huggingface_hub import constants

    with _SWITCHING:
        was_offline = constants.HF_HUB_OFFLINE
        constants.HF_HUB_OFFLINE = True
        try:
            yield
        finally:
            constants.HF_HUB_OFFLINE = was_offline


def hub_offline_if_unreachable() -> AbstractContextManager[None]:
    """Return a context in which libraries use their caches or fail, unless the hub answers.

    Some requests of the hub's client have no timeout, and it retries others for minutes.
    """
    from huggingface_hub import constants

    minute = int(time.monotonic() // 60)
    if constants.HF_HUB_OFFLINE or _probe(constants.ENDPOINT, minute):
        return nullcontext()
    return hub_offline()


@lru_cache(maxsize=1)  # one command may look for several files, and should not wait for each
def _probe(endpoint: str, _minute: int) -> bool:
    """Return True if the hub sends any response in time, and otherwise warn."""
    from huggingface_hub import get_session

    answered = threading.Event()

    def ask() -> None:
        with suppress(Exception):  # the errors of an HTTP client that is not ours to choose
            get_session().head(endpoint, timeout=_PROBE_TIMEOUT_S, follow_redirects=False)
            answered.set()

    # A thread, because the client's timeout leaves out DNS, and applies anew to each address.
    thread = threading.Thread(target=ask, name="hub probe", daemon=True)
    thread.start()
    thread.join(_PROBE_TIMEOUT_S)
    if not answered.is_set():
        _log.warning("the Hugging Face hub does not answer, so only its cache is used")
    return answered.is_set()
