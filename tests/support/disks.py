"""Substitutes the disk of the peers that a test starts."""

import contextlib
import dataclasses

from replikv.peer.system import SYSTEM


@contextlib.contextmanager
def using_disk(factory):
    """Peers that start in this context open their data directory with ``factory`` instead of ``DiskStorage``."""
    before = SYSTEM.get()
    use_disk(factory)
    try:
        yield
    finally:
        SYSTEM.set(before)


def use_disk(factory):
    """Like :func:`using_disk`, for the rest of an async test. Its context is discarded when the test ends."""
    SYSTEM.set(dataclasses.replace(SYSTEM.get(), disk=factory))
