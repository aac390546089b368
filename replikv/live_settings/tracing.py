"""Finds out which attributes a class's hooks read and write, mainly by running them on a stand-in for the object.

The *hooks* are the code that a class runs on a finished object, such as ``__post_init__`` and model validators.
"""

import dis
import inspect
import itertools
import types
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from replikv.live_settings.objects import FIELDS_SET, attributes_of, clone, copied, set_attribute

__all__ = ["Trace", "assigned_by", "checked_by", "trace"]


class Trace(NamedTuple):
    """The attributes that one run of the hooks accessed."""

    reads: frozenset[str]
    writes: Mapping[str, frozenset[str]]
    """Maps each attribute that was assigned to those that had been read by then, and that it may thus depend on."""

    def affected_by(self, names: Collection[str]) -> set[str]:
        """Return these attributes, and those that the hooks may compute from them."""
        return {*names, *(name for name, sources in self.writes.items() if not sources.isdisjoint(names))}


class _LazyCopy:
    """A copy of an object, whose attributes are copied only once they are within the reach of a hook."""

    def __init__(self, original: object) -> None:
        self._copy = clone(original)
        self._shared = attributes_of(self._copy)
        self.names = frozenset(self._shared)

    def get(self, name: str) -> Any:
        for each in self._reachable_through(name):
            if each in self._shared:
                set_attribute(self._copy, each, copied(self._shared.pop(each)))
        return getattr(self._copy, name)

    def _reachable_through(self, name: str) -> Iterable[str]:
        attribute = inspect.getattr_static(type(self._copy), name, None)
        if name == "__pydantic_private__":
            return [each for each in self.names if each.startswith("_")]
        if name == "__class__" or isinstance(attribute, types.MemberDescriptorType):
            return [name]
        runs_code = hasattr(type(attribute), "__get__") or (attribute is None and name not in self.names)
        return self.names if runs_code else [name]


def trace(hooks: Callable[[Any], object], settings: object) -> Trace:
    """Run the hooks on a stand-in for an object. If they fail, assume that they accessed everything."""
    disposable = _LazyCopy(settings)
    everything = disposable.names
    assigned: dict[str, Any] = {}  # the stand-in's ``__dict__``, which also receives ``object.__setattr__``
    written: dict[str, Any] = {}
    reads: set[str] = set()
    writes: dict[str, frozenset[str]] = {}

    def note_writes() -> None:
        if assigned:
            writes.update(dict.fromkeys(assigned, frozenset(reads)))
            written.update(assigned)
            assigned.clear()

    def read(stand_in: object, name: str) -> Any:
        note_writes()
        if name in written:
            return written[name]
        if name in ("__dict__", "__repr__", "__reduce_ex__", "model_fields_set", FIELDS_SET):
            reads.update(everything)
        elif name in everything:
            reads.add(name)
        else:
            attribute = inspect.getattr_static(type(settings), name, None)
            if isinstance(attribute, types.FunctionType | property):
                return attribute.__get__(stand_in, type(settings))
            if hasattr(type(attribute), "__get__") and not name.startswith("__"):  # a cached property, perhaps
                reads.update(everything)
        return disposable.get(name)

    def write(stand_in: object, name: str, value: object) -> None:
        if isinstance(attribute := getattr(type(settings), name, None), property):
            attribute.__set__(stand_in, value)
        else:
            assigned[name] = value

    methods = {"__getattribute__": read, "__setattr__": write, "__repr__": lambda self: read(self, "__repr__")()}
    stand_in = type("StandIn", (), methods)()
    object.__setattr__(stand_in, "__dict__", assigned)
    try:
        hooks(stand_in)
    except Exception, SystemExit:
        return Trace(everything, dict.fromkeys(everything, everything))
    note_writes()
    reference = weakref.ref(stand_in)
    del stand_in
    is_retained = reference() is not None  # as in ``Client(self)``, which may read anything later
    return Trace(everything if is_retained else frozenset(reads), writes)


def assigned_by(kind: type) -> set[str]:
    """Return the attributes that a class's own methods may assign, including in branches that a trace did not take."""
    methods = [
        each for base in kind.__mro__ if not base.__module__.startswith("pydantic") for each in vars(base).values()
    ]
    found = set()
    for code in (each.__code__ for each in methods if isinstance(each, types.FunctionType)):
        # A class also has an ``__annotate__`` function, whose constants name all of its fields.
        is_generated = code.co_filename.startswith(("<string>", "<attrs")) or code.co_name == "__annotate__"
        if not is_generated:
            found |= {name for name, is_stored in _attributes_of_self(code) if is_stored}
            found |= {each for each in code.co_consts if isinstance(each, str)}  # for ``object.__setattr__``
    return found


def checked_by(init: object) -> dict[str, bool]:
    """Map the attributes that a method uses to whether it assigns them, unless it neither assigns nor raises."""
    if not isinstance(init, types.FunctionType):
        return {}
    code = init.__code__
    used = list(_attributes_of_self(code))
    raises = any(step.opname == "RAISE_VARARGS" for step in dis.get_instructions(code))
    has_effect = raises or "__setattr__" in code.co_names or any(is_stored for _, is_stored in used)
    return {name: (name, True) in used for name, _ in used if has_effect}


def _attributes_of_self(code: types.CodeType) -> Iterator[tuple[str, bool]]:
    """Yield each attribute that a method accesses on ``self``, and whether the access is an assignment."""
    for load, step in itertools.pairwise(dis.get_instructions(code)):
        variable = load.argval[-1] if isinstance(load.argval, tuple) and load.argval else load.argval
        if step.opname.endswith("_ATTR") and load.opname != "LOAD_CONST" and (variable,) == code.co_varnames[:1]:
            yield step.argval, step.opname == "STORE_ATTR"
        elif step.opname == "STORE_ATTR":  # as in ``self.timeout *= 2``
            yield step.argval, True
