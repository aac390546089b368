"""Every use of a mutable mapping, as steps whose results can be compared with those of a dict."""

from collections.abc import Callable, ItemsView, Iterator, KeysView, ValuesView
from typing import Any


def outcome(function: Callable[[Any], Any], mapping: Any) -> Any:
    """What the function returns for a mapping, or the class of its exception. Views and iterators become lists."""
    try:
        value = function(mapping)
    except Exception as exc:
        return (
            (TypeError, ValueError) if isinstance(exc, TypeError | ValueError) else type(exc)
        )  # EncodingError is both
    return [*value] if isinstance(value, KeysView | ItemsView | ValuesView | Iterator) else value


def steps(one: Any, two: Any, three: Any) -> list[Callable[[Any], Any]]:
    """Uses of a mapping that begins empty, with three different values."""
    return [
        lambda m: m.popitem(),
        lambda m: bool(m),
        lambda m: m.__setitem__("a", one),
        lambda m: m.update({"b": two, "c": three}) and None,
        lambda m: m.update([("d", one)]) and None,
        lambda m: m.update({"e": one}, f=two) and None,
        lambda m: m.update(zip("gh", (one, two), strict=True)) and None,
        lambda m: m.update(5),
        lambda m: bool(m),
        lambda m: len(m),
        lambda m: [*m],
        lambda m: m["a"],
        lambda m: m["z"],
        lambda m: ("a" in m, "z" in m, 5 in m),
        lambda m: (m.get("a"), m.get("z"), m.get("z", 7)),
        lambda m: m.keys(),
        lambda m: m.values(),
        lambda m: m.items(),
        lambda m: (len(m.keys()), len(m.values()), len(m.items())),
        lambda m: ("a" in m.keys(), one in m.values(), ("a", one) in m.items(), ("a", two) in m.items()),  # noqa: SIM118
        lambda m: reversed(m),
        lambda m: reversed(m.keys()),
        lambda m: reversed(m.values()),
        lambda m: reversed(m.items()),
        lambda m: m.keys() & {"a", "z"},
        lambda m: m.keys() - {"a"},
        lambda m: m.keys() | {"z"},
        lambda m: m.keys() == {"a"},
        lambda m: m.keys() <= {*"abcdefghi"},
        lambda m: m.pop("a"),
        lambda m: m.pop("a"),
        lambda m: m.pop("a", 7),
        lambda m: m.setdefault("b", three),
        lambda m: m.setdefault("z", three),
        lambda m: m.popitem(),
        lambda m: m.__delitem__("b"),
        lambda m: m.__delitem__("b"),
        lambda m: dict(m),
        lambda m: {**m},
        lambda m: dict(m.items()),
        lambda m: m == dict(m),
        lambda m: m == {"a": one},
        lambda m: hash(m),
        lambda m: m.clear(),
        lambda m: dict(m),
    ]
