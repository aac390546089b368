"""Helpful AttributeErrors for method names that users know from Redis, etcd and ZooKeeper clients.

The names still appear missing to ``hasattr``, ``dir`` and type checkers. They are implemented as descriptors because
``__getattr__`` would also intercept an AttributeError that one of the class's properties raises.
"""

from abc import ABCMeta
from collections.abc import Iterable
from typing import Final, NoReturn

__all__ = ["HINTS", "Hints"]

HINTS: Final = {
    name: call
    for names, call in {
        "set": "store.put(key, value)",
        "setex expire": "store.put(key, value, ttl_s=60)",
        "setnx create put_if_not_exists": "store.compare_and_set(key, ABSENT, value)",
        "mset": "store.update({key: value})",
        "exists": "key in store",
        "incr incrby": "store.increment(key, by=1)",
        "decr decrby": "store.increment(key, by=-1)",
        "getdel": "store.pop(key)",
        "get_prefix get_all hgetall": "store.items(prefix)",
        "scan_iter get_children": "store.keys(prefix)",
        "pipeline transaction": "store.transact(function)",
        "watch_prefix": "store.watch(prefix)",
        "add_watch_callback DataWatch": "store.subscribe(callback, key=key)",
        "add_watch_prefix_callback ChildrenWatch pubsub": "store.subscribe(callback, prefix=prefix)",
        "lock Lock": "cluster.lock(name)",
        "Election": "cluster.lead(name, function)",
    }.items()
    for name in names.split()
}
"""Maps each unsupported method name to the replikv call to use instead."""


class _Missing:
    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> NoReturn:
        # Passing name= stops Python from adding its own suggestion, such as "get" for "set".
        raise AttributeError(
            f"{owner.__name__!r} object has no attribute {self._name!r}: use '{HINTS[self._name]}'", name=self._name
        )


def _present(names: Iterable[str], owner: object) -> list[str]:
    return [name for name in names if name not in HINTS or hasattr(owner, name)]


class _Unlisted(ABCMeta):
    """A metaclass that hides the names in ``HINTS`` from ``dir``.

    It extends ABCMeta so that it is compatible with MutableMapping.
    """

    def __dir__(cls) -> list[str]:
        return _present(super().__dir__(), cls)


class Hints(metaclass=_Unlisted):
    """A base class for the store in all three APIs. Accessing a name in ``HINTS`` raises a helpful AttributeError."""

    __slots__ = ()

    def __dir__(self) -> list[str]:
        return _present(super().__dir__(), self)


for _name in HINTS:
    setattr(Hints, _name, _Missing(_name))
