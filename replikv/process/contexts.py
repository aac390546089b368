"""Sets a context variable for the duration of a block that may be inside a coroutine."""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar

__all__ = ["set_to"]


@contextlib.contextmanager
def set_to[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    """Like ``with variable.set(value)``, but do not fail if the block exits in another context."""
    token = variable.set(value)
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):  # the garbage collector is closing a coroutine
            variable.reset(token)
