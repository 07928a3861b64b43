"""Only the host pushes to the hub and reports to trackers, as only rank 0 does under torchrun.

The launcher imports this before the script, so it must load only the standard library.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from types import ModuleType
from typing import Any


def mute_trainer(trainer: Any) -> None:
    """Mute a worker's trainer that exists already, as in a notebook."""
    from transformers.integrations import get_reporting_integration_callbacks

    for tracker in get_reporting_integration_callbacks(trainer.args.report_to):
        trainer.remove_callback(tracker)
    _mute_arguments(trainer.args)
    trainer.push_to_hub = _skip_push


def _skip_push(*_: object, **__: object) -> None:
    print("psyche: only the host pushes to the hub", file=sys.stderr)  # noqa: T201


def _mute_arguments(args: Any) -> None:
    args.push_to_hub = False
    args.report_to = []


def _mute_trainers(module: ModuleType) -> None:
    """Mute every Trainer before its constructor creates the repository and the trackers."""
    initialize = module.Trainer.__init__

    @wraps(initialize)
    def initialize_muted(*arguments: Any, **named: Any) -> None:
        for argument in (*arguments, *named.values()):
            if isinstance(argument, module.TrainingArguments):
                _mute_arguments(argument)
        initialize(*arguments, **named)

    module.Trainer.__init__ = initialize_muted
    module.Trainer.push_to_hub = _skip_push


def _mute_pretrained(module: ModuleType) -> None:
    """Mute the base class of models, adapters, tokenizers and processors, before they exist."""
    mixin = module.PushToHubMixin

    def on_subclass(kind: Any, /, **named: Any) -> None:
        super(mixin, kind).__init_subclass__(**named)
        if "push_to_hub" in vars(kind):
            kind.push_to_hub = _skip_push
        if "save_pretrained" in vars(kind):
            kind.save_pretrained = _without_push(kind.save_pretrained)

    mixin.push_to_hub = _skip_push
    mixin.__init_subclass__ = classmethod(on_subclass)


def _without_push(save: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(save)
    def save_locally(*arguments: Any, **named: Any) -> Any:
        if named.pop("push_to_hub", False):
            _skip_push()
        return save(*arguments, **named)

    return save_locally


def _mute_plain_models(module: ModuleType) -> None:
    module.ModelHubMixin.push_to_hub = _skip_push


WORKER_PATCHES = {
    "transformers.trainer": _mute_trainers,
    "transformers.utils.hub": _mute_pretrained,
    "huggingface_hub.hub_mixin": _mute_plain_models,
}
"""What a worker's launcher does to each of these modules, as soon as the script imports it."""
