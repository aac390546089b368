"""The template for pydantic models and pydantic dataclasses.

It splits the class's core schema in two. One validator converts fields, and is told which of them to leave alone. The
other runs the hooks: ``model_post_init`` and the model validators that receive the finished object.
"""

import contextlib
import importlib
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import Any, Final

from replikv.introspection.conversion import convert, first_accepted
from replikv.introspection.fields import MISSING, Field, InvalidValueError, internal, library_of
from replikv.live_settings.objects import copied, copied_objects, lacks, same, set_attribute, update_in_place
from replikv.live_settings.private_attributes import PrivateAttributes
from replikv.live_settings.templates import Template, Version
from replikv.live_settings.tracing import Trace

__all__ = ["Model"]

_OBJECTS: Final = ("model", "dataclass", "typed-dict")


class Model(Template):
    """The template for a class that pydantic validates."""

    def _prepare(self) -> None:
        self._core = importlib.import_module("pydantic_core")
        self._is_model = library_of(self._class) == "pydantic"
        for base in self._class.__mro__:
            if self._is_model and not base.__module__.startswith("pydantic") and "__init__" in vars(base):
                self._note_init(vars(base)["__init__"])
        # The key of each field in the validator's input. It is the field's alias, unless another field has taken that.
        self._keys: dict[str, str] = {}
        for name, field in self._fields.items():
            self._keys[name] = f"<{name}>" if field.argument in self._keys.values() else field.argument
        # The fields whose validators can see other fields, and those whose default factory can.
        self._contextual: set[str] = set()
        self._computed: set[str] = set()
        self._has_input_validators = False
        # The class of each nested object that its field accepts without passing it to a validator.
        self._trusted: dict[str, Any] = {}
        # For the value at ``bind`` of a contextual field: whether each of its validators accepts its own result.
        self._repeatable: dict[tuple[str, int], bool] = {}
        self._uses_copy: bool | None = None
        self._private: PrivateAttributes | None = None
        self._definitions: list[Any] = []
        self._config: Any = {}
        schema = internal(self._class, "__pydantic_core_schema__")
        self._converter, self._hooks = (self._validator(self._adapt(schema, hooks=hooks)) for hooks in (False, True))

    def _validator(self, schema: Any) -> Any:
        schema = self._core.core_schema.definitions_schema(schema, self._definitions)
        return self._core.SchemaValidator(schema, self._config)

    def _adapt(self, original: Any, *, hooks: bool, is_inside: bool = False) -> Any:
        schemas = self._core.core_schema
        schema = {name: part for name, part in original.items() if name != "ref"}
        match schema["type"]:
            case "definitions":
                self._definitions = schema["definitions"]
                return self._adapt(schema["schema"], hooks=hooks)
            case "definition-ref":
                target = next(each for each in self._definitions if each["ref"] == schema["schema_ref"])
                return self._adapt(target, hooks=hooks)
            case "model" | "dataclass" if hooks:
                return schemas.no_info_plain_validator_function(self._post_init)
            case "model" | "dataclass":
                self._config = schema.get("config", {}) | {"loc_by_alias": False, "validate_by_alias": True}
                self._config |= {"validate_by_name": False, "populate_by_name": False}
                return schemas.no_info_after_validator_function(
                    self._collect, self._adapt(schema["schema"], hooks=False, is_inside=True)
                )
            case "model-fields" | "dataclass-args":
                return self._adapt_fields(schema)
            case "function-after" if not hooks and not is_inside:  # inside, it is a pydantic 1 root validator
                return self._adapt(schema["schema"], hooks=False)
        self._has_input_validators |= not hooks
        return schema | {"schema": self._adapt(schema["schema"], hooks=hooks, is_inside=is_inside)}

    def _adapt_fields(self, schema: Any) -> Any:
        schemas = self._core.core_schema
        originals = schema["fields"] if self._is_model else {each["name"]: each for each in schema["fields"]}
        fields = {}
        for name, field in originals.items():
            if field.get("init_only") and hasattr(self._class, "__post_init__"):
                default = field["schema"].get("default", MISSING)
                self._arguments[name] = field["schema"].get("default_factory", partial(copied, default))()
            if name not in self._fields:
                continue
            outer = field["schema"]
            inner = outer["schema"] if outer["type"] == "default" else outer
            if _sees_other_fields(inner):
                self._contextual.add(name)
            if outer.get("default_factory_takes_data"):
                self._computed.add(name)
            convert_one = partial(self._value, name, list(_checks(inner)))
            kind = self._fields[name].nested_class(self._values[name])
            if kind and not _has_field_validators(inner):
                self._trusted[name] = kind
            wrapped = schemas.with_info_wrap_validator_function(
                convert_one, self._trusting(inner, kind) if kind else inner
            )
            wrapped = (
                wrapped if outer is inner else {k: v for k, v in outer.items() if k != "ref"} | {"schema": wrapped}
            )
            fields[name] = schemas.model_field(wrapped, validation_alias=self._keys[name])
        adapted = schemas.model_fields_schema(fields, extra_behavior="ignore")
        return schemas.no_info_before_validator_function(lambda data: getattr(data, "kwargs", data) or {}, adapted)

    def _trusting(self, schema: Any, kind: Any) -> Any:
        """Make a field's schema accept a nested object as it is, because its own template has validated it."""
        if "ref" not in schema and schema["type"] in ("nullable", "function-before", "function-wrap", "function-after"):
            return schema | {"schema": self._trusting(schema["schema"], kind)}
        return self._core.core_schema.no_info_wrap_validator_function(
            lambda value, validate: value if type(value) is kind else validate(value), schema
        )

    def _find_derived(self, declared: Mapping[str, Field]) -> None:
        """Leave the defaults out of the input, so that an input validator does not mistake them for given values."""
        self._complete(self._values, {})  # settles ``_uses_copy``
        if self._is_model:
            self._private = PrivateAttributes(
                self._original, self._live, lambda private: self._complete(self._values | private, {})[0]
            )
            if replaced := ", ".join(self._private.replaced):
                self._limitations.append(
                    f"does not hold what the default factory of {replaced} returns, so bind does not recompute it:"
                    " use model_post_init or a cached_property if it should follow the fields"
                )
        given = getattr(self._original, "model_fields_set", ())
        for name, field in self._fields.items():
            if self._has_input_validators and same(field.default, self._values[name]):
                if name in given:  # perhaps by that validator
                    self._try_deriving(name, field.default, field.default)
                else:
                    self._derived[name] = field.default
        super()._find_derived(declared)

    def _may_derive(self, name: str) -> bool:
        if name in self._computed:
            return self._is_model and name not in self._original.model_fields_set
        has_default = name in self._fields and self._fields[name].default is not MISSING
        return has_default and (self._has_input_validators or name in self._contextual)

    def _convert(self, name: str, value: Any) -> Any:  # noqa: ARG002
        return value

    # -- converting fields ---------------------------------------------------------------------------------------------

    def _validate(
        self, values: dict[str, Any], inputs: Mapping[str, Any], changed: Collection[str], previous: Version | None
    ) -> dict[str, Any]:
        values = self._validate_fields(values, inputs, changed, previous)
        if (private := self._private) is None or not private.initial:
            return values
        return values | (private.recomputed(self._assemble(values), previous.values) if previous else private.initial)

    def _validate_fields(
        self, values: dict[str, Any], inputs: Mapping[str, Any], changed: Collection[str], previous: Version | None
    ) -> dict[str, Any]:
        frozen: dict[str, Any] = {}
        while True:
            try:
                return self._convert_fields(values, inputs, changed, frozen)
            except InvalidValueError as exc:
                name = exc.path[0] if exc.path else ""
                if previous is None or name in frozen or (name in changed and name in inputs):
                    raise
                # An unchanged field was validated again because it may depend on the changed ones. If it also fails
                # without the change, it has become invalid on its own, and must not hold up the others.
                if self._failing_field(previous, frozen) != name or not name:
                    raise
                frozen[name] = values[name] if name in changed else previous.values[name]

    def _failing_field(self, version: Version, frozen: dict[str, Any]) -> str | None:
        given = {n: version.nested[n].settings if n in version.nested else v for n, v in version.inputs.items()}
        values = {name: version.values[name] if name in given else value for name, value in self._values.items()}
        try:
            self._convert_fields(values, given, (), frozen)
        except InvalidValueError as exc:
            return exc.path[0] if exc.path else None
        return None

    def _convert_fields(
        self, values: dict[str, Any], inputs: Mapping[str, Any], changed: Collection[str], frozen: dict[str, Any]
    ) -> dict[str, Any]:
        given = {n: v for n, v in values.items() if n in inputs or n not in self._derived or not self._may_derive(n)}
        is_exposed = {*self._contextual, *changed, *(given if self._has_input_validators else ())}
        given |= {name: self._as_arguments(name, inputs[name]) for name in inputs.keys() & given & is_exposed}
        self._given, self._inputs, self._frozen = given, inputs, frozen
        # An input validator may have replaced a stored value in the previous version, so that value cannot be kept.
        stale = inputs.keys() if self._has_input_validators else inputs.keys() & changed
        self._kept = {name: values[name] for name in given if name not in stale}
        try:
            data = dict(given)
            for name in is_exposed & given.keys():
                is_trusted = (
                    name in inputs and given[name] is values[name] and type(given[name]) is self._trusted.get(name)
                )
                data[name] = (copied_objects if is_trusted and not self._has_input_validators else copied)(given[name])
            self._converter.validate_python(self._input(data))
        except Exception as exc:
            raise InvalidValueError.of(exc) from None
        return self._converted

    def _input(self, values: Mapping[str, Any]) -> Any:
        data = {self._keys[name]: value for name, value in values.items()}
        return data if self._is_model else self._core.ArgsKwargs((), data)

    def _value(
        self, name: str, checks: list[Callable[[Any, Any], Any]], value: Any, validate: Callable[[Any], Any], info: Any
    ) -> Any:
        """Return the converted value of one field."""
        if name in self._frozen:
            return self._frozen[name]
        try:
            if name in self._kept and same(value, self._given[name]):
                if name not in self._contextual:
                    return self._kept[name]
                if name not in self._inputs:
                    return self._recheck(name, [lambda value, _: validate(value), *checks], info)
            return first_accepted(validate, value)
        except Exception as exc:
            with contextlib.suppress(Exception):  # a strict field accepts an enum or path only as an instance
                if name in self._inputs and self._is_strict(name):
                    return validate(convert(self._fields[name].annotation, value))
            raise InvalidValueError.of(exc, name) from None

    def _recheck(self, name: str, checks: list[Callable[[Any, Any], Any]], info: Any) -> Any:
        """Compare a field's value from ``bind`` with the other fields.

        That value has been converted already, so only validators that accept their own result can be used. The first
        of ``checks`` is the field's whole validation, and the others are parts of it.
        """
        value = self._kept[name]
        for position, check in enumerate(checks):
            if (name, position) not in self._repeatable:
                self._repeatable[name, position] = False
                with contextlib.suppress(Exception):
                    again = check(copied(value), info)
                    is_incomparable = type(again) is type(value) and lacks(again, "__eq__")
                    self._repeatable[name, position] = same(again, value) or is_incomparable
            if self._repeatable[name, position]:
                value = check(copied(value), info)
                if not position:
                    break
        return value

    def _is_strict(self, name: str) -> bool:
        notes = self._fields[name].declaration.metadata
        return bool(self._config.get("strict")) or any(getattr(note, "strict", False) for note in notes)

    def _collect(self, validated: tuple[dict[str, Any], Any, Any]) -> Any:
        self._converted: dict[str, Any] = validated[0]
        return copied(self._assemble(self._converted)) if self._has_input_validators else None  # for a wrap validator

    # -- hooks ---------------------------------------------------------------------------------------------------------

    def _complete(self, values: Mapping[str, Any], inputs: Mapping[str, Any]) -> tuple[Any, Trace]:
        """Undo the copying of the private attributes that the hooks only read, which the application may fill."""
        settings, accessed = super()._complete(values, inputs)
        for name in values.keys() - self._fields.keys():
            if same(getattr(settings, name, MISSING), values[name]):
                set_attribute(settings, name, values[name])
        return settings, accessed

    def _run_hooks(self, settings: Any, inputs: Mapping[str, Any]) -> None:
        self._target: Any = settings
        values = self._values | {name: inputs[name] for name in inputs.keys() & self._fields}
        try:
            result = self._hooks.validate_python(self._input(copied(values) if self._has_input_validators else {}))
        finally:
            self._target = None
        if result is not settings and type(result) is self._class:
            # A validator returned a copy. ``__init__`` ignores that, and every other way of building a model uses it.
            if self._uses_copy is None:
                self._uses_copy = same(result, self._original)
            if self._uses_copy:
                update_in_place(settings, result)

    def _post_init(self, _: object) -> Any:
        if self._is_model:
            self._class.model_post_init(self._target, None)
        elif hasattr(self._class, "__post_init__"):
            self._class.__post_init__(self._target, *self._arguments.values())
        return self._target


def _has_field_validators(schema: Any) -> bool:
    """Return whether a field's core schema wraps that of its class in a validator."""
    if "ref" in schema:
        return False
    return _has_field_validators(schema["schema"]) if schema["type"] == "nullable" else "function" in schema


def _sees_other_fields(schema: Any) -> bool:
    """Return whether a field's core schema has one of the application's validators that takes an ``info`` argument."""
    if isinstance(schema, list | tuple):
        return any(map(_sees_other_fields, schema))
    if not isinstance(schema, dict) or schema.get("type") in _OBJECTS:
        return False
    if schema.get("type") == "with-info":
        return getattr(schema["function"], "__module__", None) not in ("pydantic.types", "pydantic.networks")
    return any(_sees_other_fields(part) for name, part in schema.items() if name not in ("serialization", "metadata"))


def _checks(schema: Any) -> Iterator[Callable[[Any, Any], Any]]:
    """Yield a field's "after" validators that take an ``info`` argument, in order, from its core schema."""
    if schema["type"] in ("nullable", "function-before", "function-wrap", "function-after"):
        yield from _checks(schema["schema"])
    if schema["type"] == "function-after" and schema["function"]["type"] == "with-info":
        yield schema["function"]["function"]
