"""The templates for dataclasses, attrs classes and msgspec Structs. The one for pydantic is in ``models.py``."""

import contextlib
import importlib
import inspect
import sys
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any

from replikv.introspection.annotations import signature_of
from replikv.introspection.conversion import convert, first_accepted
from replikv.introspection.fields import MISSING, InvalidValueError, internal, library_of
from replikv.live_settings.models import Model
from replikv.live_settings.objects import attributes_of, same
from replikv.live_settings.templates import Live, Template, Version

__all__ = ["template_of"]


def template_of(settings: object, kind: Any, live: Live) -> Template:
    """Return a template of an object's current values. ``kind`` is its class, with type arguments if it has any.

    Raises InvalidValueError if the class rejects those values, and ConfigurationError if its hooks cannot run.
    """
    library = library_of(kind)
    assert library is not None
    if getattr(sys.modules.get("pydantic.dataclasses"), "is_pydantic_dataclass", lambda _: False)(type(settings)):
        library = "pydantic"
    make = {"pydantic": Model, "msgspec": _Struct, "attrs": _Attrs, "dataclasses": _Dataclass}[library]
    return make(settings, kind, live, template_of)


class _Dataclass(Template):
    def _prepare(self) -> None:
        init = self._class.__init__
        has_own_init = getattr(getattr(init, "__code__", None), "co_filename", "<string>") != "<string>"
        # Assignments that the class intercepts are made by ``__init__``, too.
        has_setattr = self._class.__setattr__ is not object.__setattr__
        intercepts = has_setattr and not internal(self._class, "__dataclass_params__").frozen
        descriptors = [inspect.getattr_static(self._class, name, None) for name in self._fields]
        self._runs_init = (
            has_own_init
            or intercepts
            or any(inspect.isdatadescriptor(each) and not inspect.ismemberdescriptor(each) for each in descriptors)
        )
        self._arguments = {
            one.name: MISSING if one.default is one.empty else one.default
            for one in list(signature_of(init).parameters.values())[1:]
            if one.name not in self._fields and one.kind not in (one.VAR_KEYWORD, one.VAR_POSITIONAL)
        }
        if not has_own_init:
            names = internal(self._class, "__dataclass_fields__") if hasattr(self._class, "__post_init__") else ()
            self._arguments = {name: self._arguments[name] for name in names if name in self._arguments}

    def _run_hooks(self, settings: Any, inputs: Mapping[str, Any]) -> None:  # noqa: ARG002
        if self._runs_init:
            values = attributes_of(settings)
            self._class.__init__(settings, **{name: values[name] for name in self._fields}, **self._arguments)
        elif hasattr(self._class, "__post_init__"):
            self._class.__post_init__(settings, *self._arguments.values())


class _Struct(Template):
    def _convert(self, name: str, value: Any) -> Any:
        annotation = self._fields[name].type_with(self._values[name])
        if annotation is bool:  # msgspec does not accept "yes" or "on"
            return convert(bool, value)
        msgspec = importlib.import_module("msgspec")
        return first_accepted(partial(msgspec.convert, type=annotation, strict=False, dec_hook=convert), value)

    def _run_hooks(self, settings: Any, inputs: Mapping[str, Any]) -> None:  # noqa: ARG002
        if hasattr(self._class, "__post_init__"):
            self._class.__post_init__(settings)


class _Attrs(Template):
    def _prepare(self) -> None:
        if hasattr(self._class, "__attrs_init__"):
            self._note_init(self._class.__init__)
        # The attributes whose value comes from a default that is computed from the other attributes.
        self._computed = []
        for one in self._class.__attrs_attrs__:
            if getattr(one.converter, "takes_self", False) and one.name in self._live:
                self._limitations.append(
                    f"has a converter for {one.name} that reads other fields, so changes to those do not update"
                    f" {one.name}: use __attrs_post_init__"
                )
            if getattr(one.default, "takes_self", False):
                with contextlib.suppress(Exception):
                    if not one.init or same(self._default(self._original, one), self._values[one.name]):
                        self._computed.append(one)

    def _convert(self, name: str, value: Any) -> Any:
        attribute = self._fields[name].declaration
        if attribute.converter is None:
            return super()._convert(name, value)
        if attribute.converter in (bool, list, tuple, set, frozenset):  # these misread strings, as in bool("false")
            value = convert(attribute.converter, value)
        return first_accepted(
            partial(importlib.import_module("attr").setters.convert, self._original, attribute), value
        )

    def _validate(
        self, values: dict[str, Any], inputs: Mapping[str, Any], changed: Collection[str], previous: Version | None
    ) -> dict[str, Any]:
        if previous is None:
            return values
        settings = self._assemble(values)
        for attribute in self._class.__attrs_attrs__:
            # A validator may compare its field with the changed ones. If it failed before, too, it is about its own.
            if (error := _failure(settings, attribute)) is None:
                continue
            is_new = attribute.name in changed and attribute.name in inputs
            if is_new or _failure(self._assemble(previous.values), attribute) is None:
                raise error
        return values

    def _run_hooks(self, settings: Any, inputs: Mapping[str, Any]) -> None:
        for attribute in self._computed:
            if attribute.name not in inputs:
                object.__setattr__(settings, attribute.name, self._default(settings, attribute))
                if (error := _failure(settings, attribute)) is not None:
                    raise error
        if hasattr(self._class, "__attrs_post_init__"):
            self._class.__attrs_post_init__(settings)

    @staticmethod
    def _default(settings: Any, attribute: Any) -> Any:
        return importlib.import_module("attr").setters.convert(settings, attribute, attribute.default.factory(settings))


def _failure(settings: Any, attribute: Any) -> InvalidValueError | None:
    """Run the validator of an attrs attribute, and return its error."""
    try:
        if attribute.validator is not None and (value := getattr(settings, attribute.name, MISSING)) is not MISSING:
            attribute.validator(settings, attribute, value)
    except Exception as exc:
        return InvalidValueError.of(exc, attribute.name)
    return None
