"""replikv: a replicated map inside your own processes.

An application opens a :class:`Cluster` in its trio program and gets a dict-like map. The map is the same on every peer,
survives the loss of a minority of the peers, and notifies watchers when keys change.
"""

import importlib
import typing

from replikv.version import __version__ as __version__

if typing.TYPE_CHECKING:
    from replikv.public import *  # noqa: F403
else:
    # The public names are imported lazily, on first use of any of them. CLI commands such as ``replikv get`` need none
    # of them, and would take four times as long if they were imported eagerly.

    def __getattr__(name: str) -> typing.Any:
        if name == "testing":
            return importlib.import_module("replikv.testing")
        public = importlib.import_module("replikv.public")
        globals().update({each: getattr(public, each) for each in public.__all__}, __all__=public.__all__)
        importlib.import_module("replikv.recipes")  # otherwise the first Cluster.lock() would block its event loop
        if name in globals():
            return globals()[name]
        raise AttributeError(f"module 'replikv' has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *importlib.import_module("replikv.public").__all__})
