"""The ``MutableMapping`` interface of the replicated map."""

import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, MutableMapping
from typing import Any, cast

from replikv.blocking.base import Wrapper
from replikv.store.arguments import check_mapping
from replikv.store.leases import KEEP, HeldLease
from replikv.store.lowlevel.records import survives_clear
from replikv.store.lowlevel.watches import calling_through, underlying_store
from replikv.store.typed.typed import TypedStore

__all__ = ["Map"]


class Map[WrappedT, V](Wrapper[WrappedT], MutableMapping[str, V]):
    """The base class of ``Store`` and ``TypedStore``, which adds the dict methods that only a blocking API can offer.

    ``store[key] = value`` and ``del store[key]`` return once a majority of voters has the change on disk.
    """

    __slots__ = ()

    def __setitem__(self, key: str, value: V) -> None:
        cast("Any", self).put(key, value)

    def __delitem__(self, key: str) -> None:
        if not cast("Any", self).delete(key):
            raise KeyError(key)

    def update(  # type: ignore[override]  # returns the revision
        self,
        mapping: Mapping[str, V] | Iterable[tuple[str, V]] = (),
        *,
        lease: HeldLease | int | KEEP | None = None,
        timeout_s: float | None = None,
        **values: V,
    ) -> int:
        """Set several keys atomically and return the revision. Readers never see a partial update.

        This accepts the same arguments as ``dict.update``, except that keys named "lease" or "timeout_s" must be passed
        in ``mapping``. There is no ``ttl_s`` option as in ``put``, so ``update(mapping, ttl_s=60)`` raises TypeError.
        An empty update changes nothing and returns this replica's latest revision.

        Args:
            mapping: a mapping, or an iterable of key-value pairs.
            lease: the lease to attach all the keys to, as in ``put``. With ``KEEP``, an update can contain only a third
                as many keys as usual.
            timeout_s: how long to wait before raising TimeoutError, in which case the update may still take effect.
            values: additional keys and values.

        Raises:
            ValueTooLargeError: there are more than ``settings.operations_per_command_max`` keys, or the keys and values
                exceed ``settings.command_bytes_max`` bytes.
            UnavailableError: the update was not applied, and is safe to retry.
            OutcomeUnknownError: the update may or may not have been applied.
        """
        if values.keys() == {"ttl_s"} and mapping != ():
            raise TypeError(
                "update() has no ttl_s option: pass lease=store.grant_lease(ttl_s) to make the keys expire, or put"
                " 'ttl_s' in the mapping to store a key with that name"
            )
        return cast("int", self._write(timeout_s, "update", {**check_mapping(mapping), **values}, lease=lease))

    def setdefault(
        self,
        key: str,
        value: V = None,  # type: ignore[assignment]  # as in a dict
        *,
        lease: HeldLease | int | None = None,
        ttl_s: float | None = None,
        timeout_s: float | None = None,
    ) -> V:
        """Set a key if it does not exist, and return the key's resulting value, as a read would return it.

        Args:
            key: the key to look up or create.
            value: the value to store if the key does not exist.
            lease: the lease to attach a newly created key to. An existing key keeps its own lease.
            ttl_s: the time to live of a newly created key, instead of a lease. An existing key keeps its own.
            timeout_s: how long to wait before raising TimeoutError, in which case the key may still be set.

        Raises:
            UnavailableError: the write was not applied, and is safe to retry.
            OutcomeUnknownError: the write may or may not have been applied.
        """
        return cast("V", self._write(timeout_s, "setdefault", key, value, lease=lease, ttl_s=ttl_s))

    def clear(self) -> None:
        """Delete all keys except those of locks and replikv's own. This is equivalent to ``delete_prefix("")``.

        This is not atomic on a large or busy map. Keys that are created during the call may survive it, even if the
        other keys of the same ``update`` are deleted.
        """
        cast("Any", self).delete_prefix("")

    def popitem(self) -> tuple[str, V]:
        """Delete the last key in sort order and return it as a ``(key, value)`` pair.

        If another caller deletes that key first, the key before it is tried. Like :meth:`clear`, this spares the
        keys of locks. Raises KeyError if there are no other keys.
        """
        missing = object()
        for key in reversed(cast("Any", self)):
            if survives_clear(underlying_store(cast("Any", self._wrapped)), key):
                continue
            value = self.pop(key, missing)
            if value is not missing:  # otherwise another caller deleted it first
                return key, cast("V", value)
        raise KeyError("the map is empty")

    def _write(self, timeout_s: float | None, name: str, *args: Any, **kwargs: Any) -> Any:
        """Call a method of the trio map, which may be typed."""
        if isinstance(self._wrapped, TypedStore):
            return self._convert(timeout_s, self._wrapped, lambda typed: getattr(typed, name)(*args, **kwargs))
        return self._call(timeout_s, getattr(self._wrapped, name), *args, **kwargs)

    def _convert[T](
        self, timeout_s: float | None, typed: TypedStore[V], method: Callable[[TypedStore[V]], Coroutine[Any, Any, T]]
    ) -> T:
        """Run a typed map's method in this thread, and send only plain data to the peer.

        The method's calls to the peer share the timeout. They block instead of suspending, so it needs no event loop.
        """
        self._caller.check(timeout_s)
        self._caller.peer_loop.check_running()
        first_call_at: float | None = None

        async def call(function: Callable[..., Awaitable[Any]], /, *args: Any, **kwargs: Any) -> Any:
            nonlocal first_call_at
            left_s = timeout_s
            if first_call_at is None:
                first_call_at = time.monotonic()
            elif timeout_s and (left_s := first_call_at + timeout_s - time.monotonic()) <= 0:
                raise TimeoutError(f"timed out after {timeout_s:g} s")
            return self._call(left_s, function, *args, **kwargs)

        try:
            method(calling_through(typed, call)).send(None)
        except StopIteration as stop:
            return cast("T", stop.value)
        raise AssertionError("a typed map's method must await nothing but its calls to the store")
