"""A guard that keeps libraries from downloading code or models from the Hugging Face hub."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

_SWITCHING = threading.Lock()


@contextmanager
def hub_offline() -> Iterator[None]:
    """Make the hub's client refuse every request inside the block. Not reentrant.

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
