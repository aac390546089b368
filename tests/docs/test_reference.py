"""docs/reference.md has the signatures and docstrings of the code. ``REPLIKV_REWRITE=1`` generates it again."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import os
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import replikv
from replikv import etcd, recipes

PAGE = Path(__file__).parents[2] / "docs" / "reference.md"

HEAD = """\
# Reference

All public names, each with its signature and the first line of its docstring. `help(replikv.Store.put)` has the rest:
arguments, errors, and the effect of a cancellation. All names are imported from `replikv`,
unless a section says otherwise.

A test writes this page from the code: `REPLIKV_REWRITE=1 pytest tests/docs/test_reference.py`.
"""

TOPICS = {
    "The cluster": [
        "Cluster",
        "stop_on_signal",
        "Settings",
        "Status",
        "Member",
        "Progress",
        "Metrics",
        "Histogram",
        "Outcome",
        "Backup",
    ],
    "The map": ["Store", "Entry", "ABSENT"],
    "Watches": ["Watch", "Change", "Subscription"],
    "Transactions": [
        *("Transaction", "Compare", "Operation", "Put", "Delete", "DeleteRange", "Get", "GetRange", "Txn", "TxnResult"),
    ],
    "Typed maps": ["TypedStore", "TypedEntry", "TypedChange"],
    "Leases and leadership": ["Lease", "LeaseStatus", "KEEP", "Leadership"],
    "Recipes": [
        *("Lock", "ReadWriteLock", "Semaphore", "Election", "Elected", "Leader", "Leaders", "Barrier", "Passage"),
        *("Counter", "Queue", "Delivery", "DeadItem", "QueueStatistics", "ServiceRegistry", "Registration", "Endpoint"),
        *("EndpointWatch", "Balancer", "Schedule", "Run"),
    ],
    "Recipes of your own": ["Contenders", "Claim"],
    "State machines": ["StateMachine"],
    "Clients of etcd": ["EtcdGateway"],
    "Transports": [
        *("TcpTransport", "MemoryTransport", "MemoryNetwork", "Transport", "Receiver", "Channel", "Hello"),
    ],
    "Errors": [name for name in [*replikv.__all__, *recipes.__all__] if name.endswith("Error")],
}

PACKAGES = {"Recipes": "replikv.recipes", "Clients of etcd": "replikv.etcd"}
"""Topic -> where its names are imported from, unless that is ``replikv``."""

NOT_CONSTRUCTED = {
    "Run",
    *("Store", "Watch", "Subscription", "Transaction", "TypedStore", "Lease", "Leadership", "Elected", "Leaders"),
    *("Delivery", "Registration", "EndpointWatch", "Balancer", "Transport", "Receiver", "Channel", "StateMachine"),
}
"""Calls return objects of these classes, or the classes are bases: their constructors are no part of the API."""

INTERNAL = {
    *("Backup.encode", "Backup.decode", "MemoryTransport.receiver"),
}
"""Members that only replikv itself calls."""


OTHERS = {
    "ABSENT": "What `compare_and_set` and `Compare.value` expect of a key that is not there. (`None` is a value.)",
    "Settings": "The tunables of one peer, all by keyword: see [settings.md](settings.md).",
    "KEEP": "For `lease=`: the key keeps the lease that it has.",
    "Operation": "The type of what a transaction does: `Put`, `Delete`, `DeleteRange`, `Get`, `GetRange` or `Txn`.",
}
"""Names that have no docstring at run time, and one that has a page of its own."""


def plain(docstring: str) -> str:
    """The text of a docstring as Markdown."""
    return re.sub(r":\w+:`~?([^`]+)`", r"`\1`", docstring.replace("``", "`"))


def first_line(thing: Any) -> str:
    """The first line of its own docstring, not of one that a dataclass or exception inherits."""
    docstring = thing.__doc__
    assert docstring, f"{thing} has no docstring"
    line: str = inspect.cleandoc(docstring).partition("\n")[0]
    assert re.search(r"[.:]$", line), f"the first line of {thing} is no sentence of its own: {line}"
    return plain(line)


def signature(name: str, function: Any) -> str:
    """The names and defaults of the arguments, and the type of the result, as in a call."""
    found = inspect.signature(function)
    arguments = [
        parameter.replace(annotation=parameter.empty)
        for parameter in found.parameters.values()
        if parameter.name not in ("self", "task_status")
    ]
    called = re.sub(r"=<(?:[^<>]|<[^>]*>)*>", "=...", str(inspect.Signature(arguments)))
    result = "" if inspect.isclass(function) else str(found.return_annotation)
    block = re.fullmatch(r"(AbstractAsyncContextManager|AsyncGenerator|Generator|Iterator)\[([\w.\[\]]+).*\]", result)
    if block and (block[1] == "AbstractAsyncContextManager" or hasattr(function, "__wrapped__")):
        return f"{'async ' if 'Async' in block[1] else ''}with {name}{called} as {block[2]}"
    awaited = "await " if inspect.iscoroutinefunction(function) else ""
    return f"{awaited}{name}{called}" + (f" -> {result}" if result not in ("", "None") else "")


def fields(kind: type) -> Iterator[str]:
    """The fields of a dataclass that have a description."""
    (body,) = ast.parse(textwrap.dedent(inspect.getsource(kind))).body
    assert isinstance(body, ast.ClassDef)
    for field, text in zip(body.body, body.body[1:], strict=False):
        if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr) and isinstance(text.value, ast.Constant):
            assert isinstance(field.target, ast.Name)
            yield f"- `{field.target.id}`: {plain(' '.join(str(text.value.value).split()))}"


def members(kind: type) -> Iterator[str]:
    """The public methods and properties, without those that are listed with a public base class."""
    bases = [base for base in kind.__mro__ if base.__module__.startswith("replikv")]
    told = {name for base in bases[1:] if hasattr(replikv, base.__name__) for name in vars(base)}
    for base in bases:
        for name, member in vars(base).items():
            if name.startswith("_") or name in told or f"{kind.__name__}.{name}" in INTERNAL:
                continue
            told.add(name)
            if isinstance(member, property):
                yield f"- `{name}`: {first_line(member)}"
            elif callable(member) or isinstance(member, classmethod):
                yield f"- `{signature(name, getattr(kind, name))}`: {first_line(getattr(kind, name))}"


def described(name: str) -> tuple[str, list[str]]:
    """A public name in one line, and one line for each member."""
    thing = next(getattr(package, name) for package in (replikv, recipes, etcd) if hasattr(package, name))
    if name in OTHERS:
        return f"`{name}`: {OTHERS[name]}", []
    if inspect.isfunction(thing):
        return f"`{signature(name, thing)}`: {first_line(thing)}", []
    if issubclass(thing, BaseException):
        return f"`{name}` ({', '.join(f'`{base.__name__}`' for base in thing.__bases__)}): {first_line(thing)}", []
    shown = name if name in NOT_CONSTRUCTED else signature(name, thing)
    listed = [*(fields(thing) if dataclasses.is_dataclass(thing) else ()), *members(thing)]
    return f"`{shown}`: {first_line(thing)}", listed


def written() -> str:
    """The text of the page: for each topic, first the names without members, then the classes."""
    parts = [HEAD]
    for topic, names in TOPICS.items():
        parts.append(f"## {topic}\n")
        if package := PACKAGES.get(topic):
            parts.append(f"From `{package}`.\n")
        found = {name: described(name) for name in names}
        if short := [f"- {line}" for line, listed in found.values() if not listed]:
            parts.append("\n".join(short) + "\n")
        for name, (line, listed) in found.items():
            if listed:
                parts.append(f"### {name}\n\n{line}\n\n" + "\n".join(listed) + "\n")
    return "\n".join(parts)


def test_the_reference_is_what_the_code_says() -> None:
    """Signatures and first lines of docstrings are equal."""
    if os.environ.get("REPLIKV_REWRITE"):
        PAGE.write_text(written(), "utf-8")
    assert written() == PAGE.read_text("utf-8"), "write it again: REPLIKV_REWRITE=1 pytest tests/docs/test_reference.py"


def test_every_public_name_has_its_place() -> None:
    """Each name is listed once, under a topic."""
    assert sorted([*replikv.__all__, *recipes.__all__, *etcd.__all__]) == sorted(
        name for names in TOPICS.values() for name in names
    )
