"""``replikv.lazy_dataclass`` behaves like the standard decorator."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import itertools
import typing
from collections.abc import Callable
from typing import Any

import pytest

from replikv.lazy_dataclass import dataclass

OPTIONS = ("eq", "frozen", "kw_only", "slots")


def define(decorator: Callable[[type], type]) -> Any:
    """Return a class with every kind of field."""

    class Sample:
        """A sample."""

        name: str
        size: int = 1
        tags: list[str] = dataclasses.field(default_factory=list, hash=False)
        note: str = dataclasses.field(default="", repr=False, compare=False)
        cached: int = dataclasses.field(default=7, init=False)
        limit: typing.ClassVar[int] = 9

        def __post_init__(self) -> None:
            if self.size > self.limit:
                raise ValueError("too large")

    return decorator(Sample)


def outcome(experiment: Callable[[], object]) -> object:
    """Return the result of a call, or the exception that it raises."""
    try:
        return experiment()
    except (AttributeError, TypeError, ValueError) as error:
        return type(error), str(error)


def behavior(cls: Any) -> list[object]:
    """Return everything that a user of the class can observe."""
    one = cls(name="a")
    experiments: list[Callable[[], object]] = [
        lambda: (str(inspect.signature(cls)), typing.get_type_hints(cls.__init__), cls.__match_args__),
        lambda: (repr(one), repr(cls.__dataclass_params__), dataclasses.asdict(one), hasattr(one, "__dict__")),
        lambda: repr(cls("a", 2, ["b"])),
        cls,
        lambda: dataclasses.replace(one, size=10),
        lambda: (one == cls(name="a", note="b"), one == cls(name="b"), one == "a", one.tags is cls(name="a").tags),
        lambda: one.__hash__ and hash(one) == hash(cls(name="a", tags=["b"])),
        lambda: repr(copy.deepcopy(one)),
        lambda: setattr(one, "size", 2),
        lambda: delattr(one, "name"),
    ]
    return list(map(outcome, experiments))


@pytest.mark.parametrize("values", list(itertools.product([False, True], repeat=len(OPTIONS))), ids=str)
def test_a_lazy_dataclass_behaves_like_a_standard_one(values: tuple[bool, ...]) -> None:
    """This holds for every combination of options."""
    options = dict(zip(OPTIONS, values, strict=True))
    assert behavior(define(dataclass(**options))) == behavior(define(dataclasses.dataclass(**options)))


def test_a_frozen_lazy_dataclass_can_be_extended() -> None:
    """The subclass has the fields of both classes."""
    namespace = {"__annotations__": {"extra": "int"}, "extra": 0}
    decorator = dataclass(frozen=True, slots=True)
    extended: Any = decorator(type("Extended", (define(decorator),), namespace))
    assert repr(copy.copy(extended("a", extra=1))) == "Extended(name='a', size=1, tags=[], cached=7, extra=1)"
    with pytest.raises(dataclasses.FrozenInstanceError):
        extended("a").extra = 1


def test_an_application_can_subclass_a_frozen_class_before_its_first_use() -> None:
    """The subclass may be a plain class or a standard dataclass."""
    base = define(dataclass(frozen=True, slots=True))
    plain = type("Plain", (base,), {})("a")
    plain.extra = 1
    with pytest.raises(dataclasses.FrozenInstanceError):
        plain.name = "b"
    extended = dataclasses.make_dataclass("Extended", [("extra", int, 0)], bases=(base,), frozen=True, slots=True)
    assert extended("a", extra=1) != extended("a")
