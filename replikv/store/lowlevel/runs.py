"""Ties a store, or a recipe's local state, to one run of the peer. ``store/link.py`` has the rules."""

import contextlib
from collections.abc import Callable, Iterator

from replikv.peer.replicator import Replicator
from replikv.settings import Settings
from replikv.store.link import Link
from replikv.store.store import Store


def linked_store(link: Link) -> Store:
    """Return the whole map, as a store that follows a link from run to run."""
    return Store._linked(link)


def pinned(store: Store, *, unscoped: bool = False) -> Store:
    """Return the same view, or the whole map, tied to the latest run. Raise ClusterClosedError if there is none."""
    return Store._linked(store._pinned()._link) if unscoped else store._pinned()


def run_local[T](store: Store, create: Callable[[Store], T]) -> Callable[[], T]:
    """Return a function that returns one object per run, which ``create`` makes from a pinned store.

    The run keeps the object for as long as the function is alive, so the object must not refer to the function.
    """
    return store._run_local(create)


def replicator_of(store: Store) -> Replicator:
    """Return the peer of the store's run. This starts a cluster that starts on first use."""
    return store._replicator


def settings_of(store: Store) -> Settings:
    """Return this peer's settings, even if it is not running."""
    return store._settings


def masked_error(store: Store, error: BaseException | str, *, is_stored: bool = False) -> str:
    """Return an error as text without the cluster's secrets. Thread-safe.

    An error that ``is_stored`` is only checked for passwords in URLs, which is fast enough for a long listing.
    """
    return store._error_text(error, is_stored=is_stored)


@contextlib.contextmanager
def showing_notice(store: Store, text: str) -> Iterator[None]:
    """Show a notice in this process's ``doctor()`` for the duration of a ``with`` block."""
    notices = store._link.latest().notices
    notices.append(text)
    try:
        yield
    finally:
        notices.remove(text)
