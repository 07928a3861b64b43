"""The real trainer, but that it leaves the data which it does not need where it is."""

from __future__ import annotations

import sys

from psyche_p2p.data.remote_tokens import RemoteTokens
from psyche_p2p.train import __main__ as trainer


def fetch_nothing(_: RemoteTokens) -> None:
    """What a trainer does in the background would hide what it reads."""


if __name__ == "__main__":
    RemoteTokens.fetch_rest = fetch_nothing  # type: ignore[assignment, method-assign]
    sys.exit(trainer.main())
