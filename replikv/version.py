"""The replikv version."""

from typing import Final

__all__ = ["COMPILED", "__version__"]

__version__ = "0.7.0"

COMPILED: Final = False
"""Always false, because replikv is pure Python. Code written for earlier releases imports this name."""
