"""Temporary monkeypatching of attributes."""

from __future__ import annotations

import contextlib
import sys
from typing import Any

from replikv.errors import ConfigurationError

__all__ = ["Patch", "compiled_module"]


def compiled_module(owner: Any) -> str | None:
    """Return the name of ``owner``'s module if that is a compiled replikv module, or else None.

    ``owner`` may itself be a module.
    """
    module: str = getattr(owner, "__module__", None) or owner.__name__
    return module if module.startswith("replikv.") and not str(sys.modules[module].__file__).endswith(".py") else None


class Patch(contextlib.ExitStack[None]):
    """A context manager that sets class and module attributes, and restores them on exit."""

    def set(self, owner: Any, name: str, value: Any) -> Any:
        """Set ``owner.name`` and return its previous value. Raises AttributeError if the attribute does not exist.

        Raises ConfigurationError for a compiled replikv module, because compiled code would ignore the change.
        """
        if module := compiled_module(owner):
            raise ConfigurationError(
                f"{module} is compiled and cannot be patched; use the pure Python build of replikv"
            )
        before = vars(owner)[name] if name in vars(owner) else getattr(owner, name)
        self.callback(setattr, owner, name, before)
        setattr(owner, name, value)
        return before
