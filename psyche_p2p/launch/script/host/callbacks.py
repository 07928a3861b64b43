"""Finding out what the script's own Trainer callbacks change. Only the host runs them."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from psyche_p2p.launch.script.host.pool import Pool
from psyche_p2p.launch.script.mirror import is_library
from psyche_p2p.launch.script.passes import replaced


class CallbackWatch:
    """Polls the mirror around the events that the script handles itself."""

    def __init__(self, pool: Pool, trainer: Any) -> None:
        self._pool = pool
        self._trainer = trainer
        self._is_in_callback = False

    def is_handled(self, event: str) -> bool:
        methods = (getattr(each, event, None) for each in self._trainer.callback_handler.callbacks)
        return any(each and not is_library(getattr(each, "__module__", None)) for each in methods)

    def is_watched(self, event: str) -> bool:
        if self._pool.stop_reason is not None or event in ("on_prediction_step", "on_train_end"):
            return False
        return not self._is_in_callback and self.is_handled(event)

    def call(
        self, call: Callable[..., Any], event: str, *more: Any, **named: Any
    ) -> tuple[Any, Collection[str]]:
        """Run an event's callbacks. Returns their `TrainerControl`, and the paths they changed."""
        if not self.is_watched(event):
            return call(event, *more, **named), ()
        self._pool.poll()
        with replaced(self, _is_in_callback=True):
            control = call(event, *more, **named)
        return control, self._pool.poll(is_by_script=True)
