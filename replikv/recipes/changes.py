"""Waiting for a change to the local replica."""

from collections.abc import Callable

from replikv import Change, CompactedError, Store

__all__ = ["wait_changed"]


def _any_change(_: Change) -> bool:
    return True


async def wait_changed(
    store: Store, prefix: str, *, since: int, wanted: Callable[[Change], bool] = _any_change
) -> None:
    """Wait for a change to a key under ``prefix`` that is newer than revision ``since`` and satisfies ``wanted``.

    To avoid missing a change, read the replica, note ``store.revision`` and call this function with no ``await`` in
    between. It may return early if there were too many changes or ``since`` has been compacted, so always read the
    replica again afterwards. A cancelled call has no side effects.
    """
    try:
        # The caller rereads the replica, so only the latest change to each key matters and changes can be coalesced.
        async with store.watch(prefix, since=since, coalesce=True, previous=False) as changes:
            async for change in changes:
                if wanted(change):
                    return
    except CompactedError:
        return
