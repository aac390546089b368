"""Builds the successive versions of a settings object.

A version differs from the previous one only where it has to:

1. A value is converted and validated once, when it changes. The other fields are carried over as they are, so it does
   not matter if they have become invalid since, or if their conversion cannot be repeated.
2. The class's hooks (see ``tracing.py``) run again only if they access a field that has changed.
3. ``__init__`` is not called, so the environment is not read again, and a default factory runs again only if it reads
   the fields.

The hooks always start from the values at ``bind`` plus the stored values, never from their own earlier results. The
outcome therefore does not depend on the order of the changes, and is the same in a process that starts later.

An attribute that the hooks cannot recompute safely is *pinned*: it keeps its value from ``bind``, which is reported.
This happens with:

- An ``InitVar``, unless the object shows that the default was used. The hook's checks run with the default.
- A custom pydantic or attrs ``__init__`` that uses a live field. Changes bypass its checks.
- An attrs converter with ``takes_self``.
- A hook that reads a live field and then generates a random value.
- A hook that converts a field in place (``self.timeout *= 1000``) and derives another value from the result.
"""

import contextlib
import datetime
import functools
import numbers
import typing
import uuid
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from replikv.errors import ConfigurationError
from replikv.introspection import dates
from replikv.introspection.annotations import alternatives
from replikv.introspection.conversion import convert, forbids_extras, structured, unknown_fields
from replikv.introspection.fields import MISSING, Field, InvalidValueError, fields_of, library_of
from replikv.live_settings.assignments import Expected, expected_of
from replikv.live_settings.objects import (
    FIELDS_SET,
    attributes_of,
    clone,
    copied,
    lacks,
    same,
    set_attribute,
    update_in_place,
)
from replikv.live_settings.tracing import Trace, assigned_by, checked_by, trace

__all__ = ["Live", "Template", "Version"]

type Live = Mapping[str, Live] | None
"""Maps each live field of an object to its own live fields. None means that all are live."""

_SCALARS: Final = (str, bytes, numbers.Number, dates.date, datetime.time, datetime.timedelta, uuid.UUID)


class Version(NamedTuple):
    """A settings object that is never modified, and what it was built from."""

    settings: Any
    inputs: Mapping[str, Any]
    """The plain data for the fields that are set. For a nested object, this is usually a dict. Versions share
    this data, so the application's code must only ever receive a copy."""
    values: Mapping[str, Any]
    """The value of every field after conversion, and of each private attribute computed from them, before the hooks."""
    nested: Mapping[str, Version]
    trace: Trace
    expected: Mapping[str, Expected] = {}
    """What each field holds unless the application assigns to it, except for the fields that the hooks overwrite."""

    def forgetting(self, path: tuple[str, ...]) -> Version:
        """Return a copy in which the input at an attribute path equals no other, so that it counts as changed."""
        name, nested = path[0], dict(self.nested)
        if (inner := nested.pop(name, None)) is not None and path[1:]:
            nested[name] = inner.forgetting(path[1:])
        return self._replace(inputs={**self.inputs, name: object()}, nested=nested)


class Template:
    """The values of a settings object at ``bind``, from which its versions are built.

    There is a subclass for each library. The constructor raises ConfigurationError if the hooks cannot run again.
    """

    def __init__(self, settings: Any, kind: Any, live: Live, template_of: Callable[[Any, Any, Live], Template]) -> None:
        self._class = typing.get_origin(kind) or kind
        self._original = clone(settings)
        self._fields = fields_of(kind)
        self._values = {name: getattr(settings, name) for name in self._fields}
        self._live = frozenset(self._fields if live is None else live)
        self._template_of = template_of
        self._nested: dict[str, Template] = {}
        for name in self._live:
            self._nested_template(name, None if live is None else live[name])
        # The attributes that the class fills in, mapped to the value that they have until then, or to MISSING.
        self._derived: dict[str, Any] = {}
        # The attributes that the hooks convert in place, mapped to the result of converting them a second time.
        self._reconverted: dict[str, Any] = {}
        # The arguments of the hooks that the object does not keep, such as InitVars, mapped to their defaults.
        self._arguments: dict[str, Any] = {}
        # The pinned attributes. Setting one of them releases it, and so does setting all of the fields that it maps to.
        self._pinned: dict[str, Collection[str]] = {}
        self._limitations: list[str] = []
        self._prepare()
        self.first: Version = self._probe(kind)
        """The version in which no field is set."""

    # -- what each library implements ----------------------------------------------------------------------------------

    def _prepare(self) -> None:
        """Finish initializing the subclass."""

    def _convert(self, name: str, value: Any) -> Any:
        """Convert plain data to a field's type."""
        return convert(self._fields[name].type_with(self._values[name]), value)

    def _validate(
        self, values: dict[str, Any], inputs: Mapping[str, Any], changed: Collection[str], previous: Version | None
    ) -> dict[str, Any]:
        """Run the validators of the changed fields, and those that compare other fields with them."""
        del inputs, changed, previous
        return values

    def _run_hooks(self, settings: Any, inputs: Mapping[str, Any]) -> None:
        """Run the code that checks and completes a whole object."""
        raise NotImplementedError

    def _may_derive(self, name: str) -> bool:  # noqa: ARG002
        """Return whether anything other than the hooks may compute a field from the others."""
        return False

    # -- building versions ---------------------------------------------------------------------------------------------

    def make(self, inputs: Mapping[str, Any], previous: Version) -> Version:
        """Build the version in which exactly these fields are set, or raise InvalidValueError."""
        changed = {
            name for name in self._fields if not same(inputs.get(name, MISSING), previous.inputs.get(name, MISSING))
        }
        if not changed:
            return previous
        values, nested = self._values_for(inputs, changed, previous)
        touched = changed | {name for name in values.keys() - changed if not same(values[name], previous.values[name])}
        if touched.isdisjoint(previous.trace.reads) and touched.isdisjoint(previous.trace.writes):
            settings, accessed = clone(previous.settings), previous.trace
            for name in touched:
                set_attribute(settings, name, values[name])
        else:
            settings, accessed = self._complete(values, inputs)
            self._restore_unaffected(Version(settings, inputs, values, nested, accessed), previous, touched)
        self._restore_reconverted(settings, inputs)
        self._restore_pinned(settings, inputs)
        self._mark_as_set(settings, inputs)
        made = Version(settings, inputs, values, nested, accessed)
        # A clone inherits what the application assigned to the previous version, so it is no guide to those fields.
        kept = self._fields.keys() - touched if accessed is previous.trace else ()
        return made._replace(expected=self._expected(made, previous, kept))

    def remake(self, version: Version, paths: Iterable[tuple[str, ...]]) -> Version:
        """Like :meth:`make` with a version's own inputs, but build the fields at these paths again."""
        return self.make(version.inputs, functools.reduce(Version.forgetting, paths, version))

    def restore(self, path: tuple[str, ...], skipped: Container[int]) -> None:
        """Undo the assignments at or below a path in the nested objects from ``bind``, except those with skipped IDs.

        The application shares these objects, and gets them back whenever none of their keys is set.
        """
        for name in path[:1] or self._nested:
            if (
                (nested := self._nested.get(name))
                and name not in self._derived
                and id(self._values[name]) not in skipped
            ):
                for settings in (self._values[name], nested._original):
                    nested._restore_fields(settings, path[1:2] or nested._fields)
                nested.restore(path[1:], skipped)

    def _restore_fields(self, settings: Any, names: Iterable[str]) -> None:
        values = {name: self._values[name] for name in names if name in self._values}
        if assigned := [name for name, value in values.items() if getattr(settings, name, MISSING) is not value]:
            original = clone(self._original)
            for name in assigned:
                set_attribute(original, name, values[name])
            update_in_place(settings, original, self.first.trace.affected_by(assigned))

    def _expected(self, made: Version, previous: Version | None, kept: Collection[str]) -> dict[str, Expected]:
        """Record the fields of a new version. Those in ``kept`` were carried over from the previous one."""
        found = {name: one for name, one in previous.expected.items() if name in kept} if previous else {}
        computed = made.trace.writes.keys() - made.trace.reads
        for name, value in attributes_of(made.settings).items():
            if name not in self._fields or name in kept or (name in computed and not same(value, made.values[name])):
                continue
            found[name] = expected_of(value)
            if found[name].fields is not None:
                # The application may have assigned to a nested object that is older than this version.
                known = self._earlier_records(name, made, previous)
                found[name] = next((one for one in known if same(one.value, value)), found[name])
        return found

    def _earlier_records(self, name: str, made: Version, previous: Version | None) -> Iterator[Expected]:
        if name in made.nested:
            yield Expected(made.nested[name].settings, made.nested[name].expected)
        elif previous is None:
            if name in self._nested and name not in self._derived:
                yield Expected(self._values[name], self._nested[name].first.expected)
        else:
            for version in (self.first, previous):
                if name in version.expected and made.values[name] is version.values[name]:
                    yield version.expected[name]

    def _values_for(
        self, inputs: Mapping[str, Any], changed: Collection[str], previous: Version | None
    ) -> tuple[dict[str, Any], dict[str, Version]]:
        values = {name: self._derived.get(name, value) for name, value in self._values.items()}
        nested = {name: one for name, one in previous.nested.items() if name not in changed} if previous else {}
        for name in self._fields:
            try:
                if name in inputs and name in changed:
                    values[name] = self._field(name, inputs[name], nested, previous)
                elif name in inputs and previous is not None:
                    values[name] = previous.values[name]
            except Exception as exc:
                raise InvalidValueError.of(exc, name) from None
        given = {name: nested[name].settings if name in nested else inputs[name] for name in values.keys() & inputs}
        return self._validate(values, given, changed, previous), nested

    def _field(self, name: str, value: Any, nested: dict[str, Version], previous: Version | None) -> Any:
        field, parsed, current = self._fields[name], structured(value), self._values[name]
        if not isinstance(parsed, dict):
            return self._convert(name, copied(value))
        is_union = sum(bool(library_of(each)) for each in alternatives(field.annotation)) > 1
        if (template := self._nested_template(name, None)) is None:
            if previous is not None and not is_union and (version := self._amend(name, parsed, previous)) is not None:
                nested[name] = version
                return version.settings
            return self._convert(name, self._as_arguments(name, copied(value)))
        if is_union and unknown_fields(Any, parsed, current) and not unknown_fields(field.annotation, parsed, current):
            return self._convert(name, copied(parsed))  # the fields belong to another member of the union
        try:
            before = previous.nested.get(name, template.first) if previous else template.first
            nested[name] = template.make(template._by_name(parsed), before)
        except InvalidValueError:
            if not is_union:
                raise
            return self._convert(name, copied(parsed))
        return nested[name].settings

    def _amend(self, name: str, data: dict[Any, Any], previous: Version) -> Version | None:
        """Change a nested object that did not exist at ``bind``. Return None if it has to be built from scratch."""
        settings, before = previous.values[name], structured(previous.inputs.get(name))
        if not library_of(type(settings)) or not isinstance(before, dict) or not before.keys() <= data.keys():
            return None
        try:
            template = self._template_of(settings, self._fields[name].nested_class(settings), None)
        except InvalidValueError, ConfigurationError:
            return None
        if any(template.limitations()):
            return None
        changes = template._by_name(
            {key: item for key, item in data.items() if not same(item, before.get(key, MISSING))}
        )
        if template._reconverted or not template._derived.keys().isdisjoint(template._by_name(before)):
            return None  # the object does not show what it was built from
        first = template.first
        if (known := previous.expected.get(name)) and same(known.value, settings) and known.fields:
            first = first._replace(expected=known.fields)  # the application may have assigned to the object since
        return None if any(isinstance(item, dict) for item in changes.values()) else template.make(changes, first)

    def _by_name(self, data: Mapping[Any, Any]) -> dict[str, Any]:
        """Replace the aliases in a dict with field names, and drop the entries that match no field."""
        names = {field.argument: name for name, field in self._fields.items()} | {name: name for name in self._fields}
        return {names[key]: item for key, item in data.items() if key in names}

    def _as_arguments(self, name: str, value: Any) -> Any:
        """If the value is a dict for a nested object, replace its field names with those that the class expects."""
        parsed = structured(value)
        if not isinstance(parsed, dict) or (kind := self._fields[name].nested_class(self._values[name])) is None:
            return value
        arguments = {key: one.argument for other, one in fields_of(kind).items() for key in (one.argument, other)}
        kept = [key for key in parsed if key in arguments or not forbids_extras(kind)]
        return {arguments.get(key, key): parsed[key] for key in kept}

    def _nested_template(self, name: str, live: Live) -> Template | None:
        value = self._values[name]
        if name not in self._nested and library_of(type(value)):
            self._nested[name] = self._template_of(value, self._fields[name].nested_class(value), live)
        return self._nested.get(name)

    def _assemble(self, values: Mapping[str, Any]) -> Any:
        """Return an object with these values, on which the hooks have not run."""
        settings = clone(self._original)
        for name, value in {**self._derived, **values}.items():
            set_attribute(settings, name, value)
        return settings

    def _mark_as_set(self, settings: Any, inputs: Mapping[str, Any]) -> None:
        """Tell a pydantic model which of its fields were given, as opposed to defaulted or derived."""
        if hasattr(self._class, FIELDS_SET):
            given = getattr(self._original, FIELDS_SET).difference(self._derived)
            set_attribute(settings, FIELDS_SET, given | (inputs.keys() & self._fields))

    def _complete(self, values: Mapping[str, Any], inputs: Mapping[str, Any]) -> tuple[Any, Trace]:
        """Return an object with these values on which the hooks have run, and what they accessed."""
        settings = self._assemble(values)
        self._mark_as_set(settings, inputs)
        accessed = trace(lambda stand_in: self._run_hooks(stand_in, inputs), settings)
        for name, value in attributes_of(settings).items():
            if name in accessed.reads:
                set_attribute(settings, name, copied(value))
        try:
            self._run_hooks(settings, inputs)
        except Exception as exc:
            raise InvalidValueError.of(exc) from None
        return settings, accessed

    @staticmethod
    def _restore_unaffected(new: Version, previous: Version, touched: set[str]) -> None:
        """Keep the previous value of each attribute that is still the same, or that cannot depend on the change."""
        before = attributes_of(previous.settings)
        for name, value in attributes_of(new.settings).items():
            if name in touched or name not in before:
                continue
            sources = [version.trace.writes.get(name) for version in (new, previous)]
            # The order of reads and writes says nothing about an object, which may be modified after it is assigned.
            is_independent = isinstance(value, _SCALARS) and all(
                each is not None and touched.isdisjoint(each) for each in sources
            )
            if is_independent or same(value, before[name]):
                set_attribute(new.settings, name, before[name])

    def _restore_reconverted(self, settings: Any, inputs: Mapping[str, Any]) -> None:
        for name, twice in self._reconverted.items():
            if name not in inputs:
                value, original = getattr(settings, name), getattr(self._original, name)
                if not same(value, twice) and not same(value, original):
                    raise InvalidValueError(
                        f"{self._class.__name__} combines this with the original input for {name}, which is not known;"
                        f" set {name} too"
                    )
                set_attribute(settings, name, original)

    def _restore_pinned(self, settings: Any, inputs: Mapping[str, Any]) -> None:
        for name, releasing in self._pinned.items():
            if name not in inputs and not (releasing and all(each in inputs for each in releasing)):
                set_attribute(settings, name, getattr(self._original, name, MISSING))

    # -- finding out what the class does -------------------------------------------------------------------------------

    def is_derived(self, path: tuple[str, ...]) -> bool:
        """Return whether the class computes the value at an attribute path from other fields."""
        if len(path) > 1:
            return path[0] in self._nested and self._nested[path[0]].is_derived(path[1:])
        return path[0] in self._derived or path[0] in self.first.trace.writes

    def limitations(self) -> Iterator[str]:
        """Yield a message for each part of the class, or of a nested one, that does not follow changes."""
        yield from (f"{self._class.__name__} {limitation}" for limitation in self._limitations)
        for name in sorted(self._nested):
            yield from self._nested[name].limitations()

    def _rebuild(self) -> Version:
        values, _ = self._values_for({}, (), None)
        settings, accessed = self._complete(values, {})
        return Version(settings, {}, values, {}, accessed)

    def _differences(self, one: Any, other: Any) -> list[str]:
        theirs = attributes_of(other)
        return [n for n, v in attributes_of(one).items() if n != FIELDS_SET and not same(v, theirs.get(n, MISSING))]

    def _probe(self, kind: Any) -> Version:
        """Rebuild the original object, and find out from the differences how to keep each attribute correct."""
        for name, default in self._arguments.items():
            if default is MISSING:
                raise ConfigurationError(
                    f"{self._class.__name__} cannot be bound, because its hooks need the argument {name}, which the"
                    " object does not keep; give it a default, or make it a field and leave it out with fields=[...]"
                )
        lost = [name for name in self._arguments if not self._was_default(name)]
        self._find_derived(declared := fields_of(kind, settable_only=False))
        again = self._rebuild()
        differences = self._differences(again.settings, self._original)
        if lost:  # with its real value, the hooks might have taken any branch
            assigned = {*differences, *self._derived, *again.trace.writes, *assigned_by(self._class)}
            self._pin(
                assigned & attributes_of(self._original).keys() - {FIELDS_SET},
                f"is built from the argument {lost[0]}, which the object does not keep",
                f"make {lost[0]} a field, and leave it out with fields=[...] if it must not change",
            )
        elif differences:
            self._explain(differences, again, declared)
        first = again._replace(settings=self._original)
        return first._replace(expected=self._expected(first, None, ()))

    def _was_default(self, name: str) -> bool:
        """Return whether the object proves that an argument had its default: that reproduces it, another does not."""
        default = self._arguments[name]
        other = (
            not default if type(default) is bool else default + 1 if type(default) in (int, float) else f"{default}?"
        )
        with contextlib.suppress(InvalidValueError):
            if self._differences(self._rebuild().settings, self._original):
                return False
            try:
                self._arguments[name] = other
                return bool(self._differences(self._rebuild().settings, self._original))
            finally:
                self._arguments[name] = default
        return False

    def _explain(self, differences: list[str], again: Version, declared: Mapping[str, Field]) -> None:
        """Classify the attributes that differ from the original's after the hooks have run again."""
        unstable, random = self._differences(again.settings, self._rebuild().settings), []
        for name in differences:
            value, sources = getattr(again.settings, name), again.trace.writes.get(name)
            if name not in unstable:
                if (sources is None or name in sources) and hasattr(self._original, name):
                    self._reconverted[name] = value
            elif isinstance(value, dates.date | float) and (name not in declared or name.startswith("_")):
                continue  # the time of validation, or one computed from it, which is meant to be renewed
            elif isinstance(value, _SCALARS) and not self._live.isdisjoint(self._live if sources is None else sources):
                random.append(name)
        if random:
            self._pin(
                random + [name for name in unstable if type(getattr(again.settings, name)) in (list, tuple, set, dict)],
                f"gives {random[0]} a different value each time it is validated",
                "use a default_factory if that is intended, and a cached_property if not",
            )
        if converted := ", ".join(self._reconverted):
            self._pin(
                [name for name in differences if name not in self._reconverted and name not in self._pinned],
                f"converts {converted} in place, which can only be repeated for a value from the map",
                "store the converted value under another name",
                releasing=self._reconverted,
            )

    def _pin(self, names: Collection[str], reason: str, advice: str, releasing: Collection[str] = ()) -> None:
        if names:
            self._pinned |= dict.fromkeys(names, releasing)
            self._limitations.append(f"{reason}, so bind does not recompute {', '.join(sorted(names))}: {advice}")

    def _find_derived(self, declared: Mapping[str, Field]) -> None:
        """Find the attributes that the class fills in, so that it can do so again from their earlier state."""
        accessed = trace(lambda stand_in: self._run_hooks(stand_in, {}), self._original)
        assigned = accessed.writes.keys() | (accessed.reads & assigned_by(self._class))
        for name, value in attributes_of(self._original).items():
            field = declared.get(name)
            start = MISSING if field is None else field.default
            is_mutable = type(value) in (list, dict, set) or library_of(type(value))
            # Hooks may have side effects, so they are tried on other values only where that is plausible.
            is_plausible = name in assigned or (name in accessed.reads and (is_mutable or start is None))
            if name.startswith("__") or not (is_plausible or self._may_derive(name)):
                continue
            if field and field.factory and is_mutable:
                with contextlib.suppress(Exception):  # the hooks may have modified what the factory produced
                    start = field.factory()
            if (start is not MISSING or field is None or self._may_derive(name)) and not same(start, value):
                self._try_deriving(name, start, value)

    def _try_deriving(self, name: str, start: Any, original: Any) -> None:
        """Treat an attribute as derived if the class arrives at its original value from ``start``."""
        self._derived[name] = start
        with contextlib.suppress(InvalidValueError):
            value = attributes_of(self._rebuild().settings).get(name, MISSING)
            cannot_be_given = name not in self._fields and type(value) is type(original) and lacks(value, "__eq__")
            if same(value, original) or cannot_be_given or self._is_lookalike(value, original):
                if name in self._nested and library_of(type(start)):
                    self._nested[name] = self._template_of(start, self._fields[name].nested_class(start), {})
                return
        del self._derived[name]

    @staticmethod
    def _is_lookalike(value: object, original: object) -> bool:
        """Return whether two objects without ``__eq__`` have the same class, and the same plain attributes."""
        if type(value) is not type(original) or not lacks(value, "__eq__"):
            return False
        plain = {name: item for name, item in getattr(value, "__dict__", {}).items() if isinstance(item, _SCALARS)}
        return bool(plain) and all(same(item, getattr(original, name, MISSING)) for name, item in plain.items())

    def _note_init(self, init: Any) -> None:
        """Report a handwritten ``__init__`` that checks a live field or derives something from it."""
        if used := self._live & (accessed := checked_by(init)).keys():
            assigned = ", ".join(sorted(name for name, is_stored in accessed.items() if is_stored))
            self._limitations.append(
                f"uses {', '.join(sorted(used))} in its __init__, which does not run again, so changes"
                f" {f'do not update {assigned} and ' if assigned else ''}bypass any checks there: move that code to a"
                " validator or a post-init method"
            )
