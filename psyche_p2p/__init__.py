"""Decentralized training of transformers: BFT consensus, audited updates, bit-identical weights.

The names in `__all__` are the Python API (docs/reference/python-api.md). Each is imported on first
use, so that importing the package loads neither torch nor the network.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from psyche_p2p.api.create import create_run
    from psyche_p2p.api.models import load_model
    from psyche_p2p.api.optimizer import Optimizer
    from psyche_p2p.api.peers import Result, join, train
    from psyche_p2p.api.run import Run
    from psyche_p2p.api.trainer import attach
    from psyche_p2p.node.options import PeerOptions

__version__ = "0.1.0"
__all__ = [
    "Optimizer",
    "PeerOptions",
    "Result",
    "Run",
    "attach",
    "create_run",
    "join",
    "load_model",
    "train",
]
_MODULES = {
    "Optimizer": "api.optimizer",
    "PeerOptions": "node.options",
    "Result": "api.peers",
    "Run": "api.run",
    "attach": "api.trainer",
    "create_run": "api.create",
    "join": "api.peers",
    "load_model": "api.models",
    "train": "api.peers",
}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
