"""The replikv version and build type."""

from typing import Final

__all__ = ["COMPILED", "__version__"]

__version__ = "0.3.0"

COMPILED: Final = not __file__.endswith(".py")
"""Whether this is the compiled build (see ``tools/compiled_wheel.py``). That build compiles this module too."""
