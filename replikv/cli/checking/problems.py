"""Turns the findings of a process that starts with certain values into the problems that the check reports."""

import decimal
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from replikv.cli.checking.sources import Source
from replikv.cluster.registrations import Registrations
from replikv.live_settings.attribution import Attribution, attributed
from replikv.live_settings.binding import Binding
from replikv.live_settings.effective import EffectiveValues
from replikv.live_settings.findings import value_findings
from replikv.live_settings.index import BindingIndex
from replikv.live_settings.secrecy import secrecy_of
from replikv.machine.reserved_keys import RESERVED_PREFIX
from replikv.masking import redact

__all__ = ["Problem", "checked_keys", "problems_of"]

_REMEDIES: Final = {
    "rejected": "Change the value to one that both releases accept, or make the class accept it.",
    "misread": "Correct the value, because 'replikv import' refuses it.",
    "computed": "Delete the key, or let the class use its value.",
    "unknown_key": "If the field was renamed, keep it under its old name until the value has moved. If it was removed,"
    " delete the key or pass --allow-unknown.",
    "unknown_entry": "If the field was renamed, make the class accept its old name. If it was removed, store the value"
    " without it or pass --allow-unknown.",
    "application": "Correct the application, or 'replikv doctor' will report this after the deploy.",
}


class Problem(NamedTuple):
    """Something that would not be in effect after a deploy."""

    kind: str
    key: str | None
    """The key at fault, or None if the problem does not depend on the values."""
    reason: str

    @property
    def remedy(self) -> str:
        """What to do about it."""
        return _REMEDIES[self.kind]

    @property
    def is_unknown(self) -> bool:
        """Whether the problem is a stored name that matches no field, which a deliberate removal leaves behind."""
        return self.kind in ("unknown_key", "unknown_entry")


def checked_keys(binding: Binding, source: Source) -> Iterator[str]:
    """Yield the stored keys under a binding's prefix, other than replikv's own."""
    return (key for key in source.keyspace.iterate_keys(binding.range) if RESERVED_PREFIX not in key)


def problems_of(application: Registrations, source: Source) -> Iterator[Problem]:
    """Yield the problems of one cluster's bound objects. A problem may be repeated."""
    for binding in application.bindings:
        effective = EffectiveValues(binding)
        effective.read(source.keyspace)
        yield from _value_problems(effective, source, application.bindings.redact)
        for key in checked_keys(binding, source):
            if reason := application.bindings.unknown(key):
                yield Problem("unknown_key", key, reason)
        if reason := binding.limitations():
            yield Problem("application", None, reason)
    yield from (Problem("application", None, reason) for reason in application.callbacks.unmatched())


def _value_problems(effective: EffectiveValues, source: Source, mask: Callable[[str], str]) -> Iterator[Problem]:
    binding = effective.binding
    stored = {key: one.plain for key in binding.paths if (one := effective.stored(key)) is not None}
    # The new class may not know that a value is a secret, and its validators may quote it.
    secrets = {
        key: value
        for key, value in stored.items()
        if key in source.secrets or secrecy_of(BindingIndex(), source.keyspace, key).periods
    }
    for kind, key, reason in value_findings(effective):
        if kind != "rejected":
            own = [stored.get(key)] if key in source.secrets else []  # even the names in it may be secret
            yield Problem("computed" if kind == "computed" else "unknown_entry", key, _redacted(key, reason, own))
            continue
        # A validator can also quote a secret of another object.
        text = _redacted(key, mask(reason.removeprefix(f"{key}: ")), secrets.values())
        if key not in secrets and not binding.is_hidden(key) and _is_quotable(stored.get(key)):
            text += f", but {stored[key]} is {'in the file' if source.is_handwritten else 'stored'}"
        yield Problem(kind, key, text)
    if source.is_handwritten:
        with attributed(Attribution(None, "cli")):
            for key in [key for key in stored if key not in effective.refused]:
                if expected := binding.misreading(key, stored[key], effective.made, binding.first):
                    yield Problem("misread", key, f"{key}: {expected}")


def _redacted(key: str, reason: str, secrets: Iterable[object]) -> str:
    return f"{key}: {redact(reason.removeprefix(f'{key}: '), secrets)}"


def _is_quotable(value: Any) -> bool:
    """Return whether a value is a number of ordinary length. A text might be a credential under any name."""
    return type(value) in (float, decimal.Decimal) or (type(value) is int and abs(value) < 2**64)
