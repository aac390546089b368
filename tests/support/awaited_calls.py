"""The names of all awaited public calls, for tests that must cover each of them."""

import inspect
from annotationlib import Format
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

import replikv
import replikv.recipes

OTHERWHERE = {
    # A peer's life: test_a_peer_can_be_cancelled_at_any_step_from_start_to_stop
    *("Cluster.run", "Cluster.shutdown", "Cluster.lifespan"),
    *("Watch.__aenter__", "Watch.__aexit__"),  # the cases of ``Store.watch``
    "Cluster.lead",  # a loop around ``leading``
    # Transports, which applications do not call: see transport/test_cancelled_channels.py
    *("MemoryTransport.call", "MemoryTransport.open_channel", "MemoryTransport.resolve"),
    *("TcpTransport.call", "TcpTransport.open_channel", "TcpTransport.resolve"),
    *("Channel.aclose", "Channel.receive", "Channel.send"),
    # replikv.testing.transport_suite: test_a_cancelled_run_leaves_nothing
    *("MemoryTransport.run", "TcpTransport.run"),
    # tests/recipes/test_schedule_control.py and tests/cluster/test_connect.py
    *("Schedule.stop", "Schedule.run_now", "Cluster.connect"),
    # Protocols, without code of their own.
    *(
        "Transport.call",
        "Transport.open_channel",
        "Transport.resolve",
        "Transport.run",
        "Receiver.serve_channel",
        "Receiver.serve_stranger",
    ),
}


def public_names() -> Iterator[str]:
    """``Class.method`` of all awaited public calls: coroutine functions, and functions that return an async context
    manager or iterator."""
    for module in (replikv, replikv.recipes):
        for cls in classes_of(module):
            for name, function in inspect.getmembers(cls, inspect.isfunction):
                if (not name.startswith("_") or name in SPECIAL) and awaits(function):
                    yield f"{cls.__name__}.{name}"


SPECIAL = ("__aenter__", "__aexit__", "__anext__")


def classes_of(module: ModuleType) -> Iterator[type]:
    for name in module.__all__:
        found = getattr(module, name)
        if inspect.isclass(found):
            yield found


def awaits(function: Callable[..., Any]) -> bool:
    wrapped = inspect.unwrap(function)
    if inspect.iscoroutinefunction(wrapped) or inspect.isasyncgenfunction(wrapped):
        return True
    told = str(inspect.signature(function, annotation_format=Format.STRING).return_annotation)
    return any(word in told for word in ("AsyncContextManager", "Awaitable", "Coroutine", "AsyncGenerator", "Watch["))
