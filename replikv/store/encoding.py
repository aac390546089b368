"""Encodes the values of writes: plain data for any key, and a field's own type for a bound setting."""

from collections.abc import Iterable
from typing import Any

from replikv.errors import EncodingError, SchemaError, ValueTooLargeError
from replikv.live_settings.forms import check_round_trip, converted, stored_equivalent
from replikv.machine.txn import RawTxn
from replikv.machine.values import encode_value
from replikv.store.arguments import check_key
from replikv.store.link import Link

__all__ = ["Encoder"]


class Encoder:
    """Encodes the values of one command. Pass its writes to :meth:`check` before proposing it."""

    __slots__ = ("_has_converted", "_link", "_scope")

    def __init__(self, link: Link, scope: str) -> None:
        self._link = link
        self._scope = scope
        self._has_converted = False

    def plain(self, key: str | None, value: Any) -> bytes:
        """Encode plain data for a key or, if ``key`` is None, for a comparison with a range."""
        try:
            return encode_value(value, self._link.settings.value_bytes_max)
        except EncodingError as exc:
            raise _naming(key, exc) from exc

    def value(self, key: str, value: Any, *, is_expected: bool = False) -> bytes:
        """Encode a value to write to a key or, with ``is_expected``, to compare the key with."""
        try:
            return encode_value(value, self._link.settings.value_bytes_max)
        except EncodingError as exc:
            return self.setting(key, value, exc, is_expected=is_expected)

    def setting(self, key: str, value: Any, error: EncodingError, *, is_expected: bool = False) -> bytes:
        """Convert a value that failed to encode as plain data. Raise that error if the key is not a setting."""
        bindings, is_too_large = self._link.bindings, isinstance(error, ValueTooLargeError)
        if is_too_large or not bindings or not bindings.above(name := self._scope + check_key(key)):
            raise _naming(key, error) from error
        replicator = self._link.resolve().replicator
        replicator.check_open()
        replicator.check_same_thread()
        if not (fields := bindings.with_field(name)):
            raise _naming(key, error) from error
        try:
            data = converted(fields, name, value, self._link.settings.value_bytes_max)
        except SchemaError:
            raise
        except EncodingError as exc:
            raise _naming(key, exc) from exc
        if is_expected:
            return stored_equivalent(fields[0], name, data)
        self._has_converted = True
        return data

    def check(self, writes: Iterable[tuple[str, bytes]] | RawTxn) -> None:
        """Raise SchemaError if a setting would not hold the value that was converted for it. The keys are full keys."""
        if self._has_converted and (bindings := self._link.bindings):
            for branch in bindings.branches_of(writes) if isinstance(writes, RawTxn) else [dict(writes)]:
                for effective, changes in bindings.by_binding(branch).items():
                    check_round_trip(effective, changes)


def _naming(key: str | None, error: EncodingError) -> EncodingError:
    return type(error)(f"a value for {'a range' if key is None else repr(key)[:100]} cannot be stored: {error}")
