"""Programs that fork while a cluster is open: ``python forked.py API PROGRAM``. See test_forked_apis.py."""

import asyncio
import dataclasses
import faulthandler
import importlib
import inspect
import os
import sys
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping, MappingView
from contextlib import AbstractAsyncContextManager
from typing import Any

from replikv import ClusterClosedError

warnings.simplefilter("ignore", DeprecationWarning)  # of a fork with threads

HANG_S = 30.0
"""A child that takes so long prints where it waits, and ends."""

API, PROGRAM = sys.argv[1:]
replikv: Any = importlib.import_module(f"replikv.{API}")
recipes: Any = importlib.import_module(f"replikv.{API}.recipes")


@dataclasses.dataclass
class User:
    name: str


OTHER_API_METHOD = "__enter__" if API == "aio" else "__aenter__"
"""Only says which face to import."""

SPECIAL = {"__aenter__", "__anext__", "__contains__", "__delitem__", "__enter__", "__getitem__", "__iter__"}
SPECIAL |= {"__len__", "__next__", "__reversed__", "__setitem__"}

ARGUMENTS = {
    "mapping": {"key": 1},
    "callback": print,
    "command": b"",
    "token": (1, 1),
    "function": len,
    "record_class": User,
    "revision": 1,
    "remove": ["b"],
}
"""Parameter -> its argument, unless that is a str."""


def call(thing: Any, name: str) -> Any:
    """Read an attribute, or call a method with arguments that it takes."""
    if isinstance(inspect.getattr_static(type(thing), name), property) or not callable(getattr(thing, name)):
        return getattr(thing, name)
    method = getattr(thing, name)
    needed = {
        parameter.name: ARGUMENTS.get(parameter.name, "key")
        for parameter in inspect.signature(method).parameters.values()
        if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        and (parameter.default is parameter.empty or parameter.name == "remove")
    }
    positional = [
        needed.pop(parameter.name)
        for parameter in inspect.signature(method).parameters.values()
        if parameter.name in needed and parameter.kind is not parameter.KEYWORD_ONLY and parameter.name != "remove"
    ]
    return method(*positional, **needed)


async def use(value: Any) -> Any:
    """Await, enter or iterate over what a call has returned."""
    if inspect.isawaitable(value):
        value = await value
    if hasattr(value, "__aenter__"):
        return await value.__aenter__()
    if isinstance(value, Mapping):
        return list(value)
    return await anext(value) if hasattr(value, "__anext__") else value


def use_now(value: Any) -> Any:
    """As ``use``, for threads."""
    if hasattr(value, "__enter__"):
        return value.__enter__()
    if isinstance(value, AbstractAsyncContextManager):
        return asyncio.run(use(value))
    if hasattr(value, "__next__"):
        return next(value)
    if inspect.iscoroutine(value):
        value.close()
    return list(value) if isinstance(value, Mapping | MappingView) else value


def answers(things: list[Any]) -> Iterator[str]:
    """The members that do not raise the error of a forked child."""
    for thing in things:
        for name in sorted(dir(type(thing))):
            if name.startswith("_") and (name not in SPECIAL or name == OTHER_API_METHOD):
                continue
            # These prepare a later start, or lead to the other API.
            if name in ("from_env", "bind", "on_change", "aio", "blocking"):
                continue
            if (type(thing).__name__, name) == ("Watch", "close"):  # a child may leave its parent's with block
                continue
            try:
                if API == "aio":

                    async def answer(thing: Any = thing, name: str = name) -> Any:
                        return await use(call(thing, name))

                    asyncio.run(answer())
                else:
                    use_now(call(thing, name))
            except ClusterClosedError as exc:
                if "was forked" in str(exc):
                    continue
            yield f"{type(thing).__name__}.{name}"


def in_child(function: Callable[[], object]) -> int:
    """Run a function in a forked child, and return the child's exit code."""
    sys.stdout.flush()
    child = os.fork()
    if child:
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    faulthandler.dump_traceback_later(HANG_S, exit=True)
    code = 1
    try:
        function()
        sys.stdout.flush()
        code = 0
    finally:
        os._exit(code)


def say(*things: object) -> None:
    sys.stdout.write(" ".join(map(str, things)) + "\n")


def things_of(cluster: Any) -> list[Any]:
    store = cluster.store
    return [
        *(cluster, store, store.typed("users/", User), store.watch(), store.subscribe(lambda _: None)),
        *(recipes.Lock(store, "a"), recipes.Semaphore(store, "a", 2), recipes.ReadWriteLock(store, "a")),
        *(recipes.Barrier(store, "a", 2), recipes.Counter(store, "a"), recipes.Election(store, "a")),
        *(recipes.Queue(store, "a"), recipes.ServiceRegistry(store)),
    ]


def print_answers(things: list[Any]) -> None:
    say(*answers(things))


# -- the programs ------------------------------------------------------------------------------------------------------


def calls() -> None:
    """A child uses everything that its parent has."""
    if API == "aio":

        async def main() -> None:
            async with replikv.Cluster("a") as cluster, cluster.store.lease(60) as lease:
                things = [*things_of(cluster), lease]
                assert 0 == in_child(lambda: print_answers(things))
                await cluster.store.put("key", 1)

        asyncio.run(main())
        return
    with replikv.Cluster("a") as cluster, cluster.store.lease(60) as lease:
        things = [*things_of(cluster), lease]
        assert 0 == in_child(lambda: print_answers(things))
        cluster.store["key"] = 1


def run(cluster: Any) -> None:
    """Start a cluster, use it and end it."""
    if API == "blocking":
        with cluster:
            cluster.store["key"] = 1
        return

    async def main() -> None:
        await cluster.start()
        await cluster.store.put("key", 1)
        await cluster.shutdown()

    asyncio.run(main())


def made_before() -> None:
    """Children start what their parent has made, but not what it has started."""
    cluster = replikv.Cluster("a")
    for _ in range(2):
        assert 0 == in_child(lambda: run(cluster))

    def start_again() -> None:
        try:
            run(cluster)
        except ClusterClosedError as exc:
            say("was forked" in str(exc))

    if API == "blocking":
        with cluster:
            assert 0 == in_child(start_again)
    else:

        async def main() -> None:
            async with cluster:
                assert 0 == in_child(start_again)

        asyncio.run(main())


def leave() -> None:
    """A child leaves the blocks of its parent by an exception of its own."""
    with replikv.Cluster("a") as cluster, recipes.Lock(cluster.store, "a"):
        child = os.fork()
        if not child:
            sys.exit(3)
        say(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), recipes.Lock(cluster.store, "a").locked())


def busy() -> None:
    """Threads use the cluster, start others and write lines of the log while the process forks."""
    ended = threading.Event()

    def repeat(function: Callable[[], object]) -> None:
        while not ended.is_set():
            function()

    def watch(store: Any) -> None:
        with store.watch("key") as changes:
            store["key"] = 1
            next(changes)

    with replikv.Cluster("a") as cluster:
        works: list[Callable[[], object]] = [lambda: watch(cluster.store), lambda: run(replikv.Cluster("b"))]
        threads = [threading.Thread(target=repeat, args=(work,)) for work in works]
        for thread in threads:
            thread.start()
        codes = {in_child(lambda: run(replikv.Cluster("c"))) for _ in range(10)}
        ended.set()
        for thread in threads:
            thread.join()
    say(codes)


programs: dict[str, Callable[[], None]] = {
    function.__name__: function for function in (calls, made_before, leave, busy)
}
programs[PROGRAM]()
