"""Wrapping of the shipped trainer's functions in place, so that the lab's options stack."""

from collections.abc import Callable
from functools import wraps
from typing import Any

Wrapper = Callable[..., Any]


def wrap(owner: object, name: str, wrapper: Wrapper) -> None:
    """Replace a function of a class or module by `wrapper(original, *args, **kwargs)`.

    Raises:
        AttributeError: If `owner` has no such function, so that a rename cannot go unnoticed.
    """
    original = getattr(owner, name)

    @wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    setattr(owner, name, wrapped)
