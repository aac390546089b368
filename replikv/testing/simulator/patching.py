"""Temporary monkeypatching of attributes."""

import contextlib
from typing import Any

__all__ = ["Patch"]


class Patch(contextlib.ExitStack[None]):
    """A context manager that sets class and module attributes, and restores them on exit."""

    def set(self, owner: Any, name: str, value: Any) -> Any:
        """Set ``owner.name`` and return its previous value. Raises AttributeError if the attribute does not exist."""
        before = vars(owner)[name] if name in vars(owner) else getattr(owner, name)
        self.callback(setattr, owner, name, before)
        setattr(owner, name, value)
        return before
