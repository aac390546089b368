"""The syntax that the ``REPLIKV_*`` environment variables share."""

from typing import Final

__all__ = ["parse_boolean"]

_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}


def parse_boolean(text: str) -> bool | None:
    """Return the truth value of a variable's text, or None if it is neither true nor false."""
    return _BOOLEANS.get(text.lower())
