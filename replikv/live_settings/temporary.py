"""Keeps a temporary value from replacing a setting's permanent one, which would be gone once the new value expires.

Invariant: a command from a process that has bound a setting never gives it a value with a lease while it has a value
without one. The replicas decide that, so a concurrent write cannot slip in after the check (see ``rewriting.py``).

``Store.attach`` is exempt, because it replaces nothing: it asks for the stored value itself to expire.
"""

import contextlib
import contextvars
import json
from collections.abc import Collection
from typing import Any, Final

from replikv.errors import EncodingError, SchemaError
from replikv.live_settings.secrecy import Secrecy
from replikv.machine.json_values import to_json
from replikv.machine.leases import NO_SUCH_LEASE
from replikv.machine.record import Record, mod_revision_of, value_of
from replikv.machine.reserved_keys import RESERVED_PREFIX
from replikv.machine.txn import Comparison, Put, RawTxn, Relation, Step, Target, TransactResult
from replikv.machine.values import decode_value, encode_value
from replikv.process.contexts import set_to

__all__ = [
    "abort_step",
    "guarded",
    "may_replace_permanent",
    "permanent_value_error",
    "refusal_message",
    "replacing_permanent",
    "without_guards",
]

QUOTED_BYTES_MAX: Final = 1000
"""The size of the largest value that an error quotes."""

may_replace_permanent: Final = contextvars.ContextVar("may_replace_permanent", default=False)


def replacing_permanent(is_allowed: bool) -> contextlib.AbstractContextManager[None]:
    """Lift the rule for the current task. An import needs that for values that it has only just stored itself."""
    return set_to(may_replace_permanent, is_allowed)


def abort_step(key: str) -> Put:
    """Return a step that makes the replicas reject the whole transaction. Those for different keys can be combined."""
    return Put(RESERVED_PREFIX + key, encode_value(None, 1), NO_SUCH_LEASE)


def guarded(txn: RawTxn, keys: Collection[str]) -> RawTxn:
    """Add steps that abort a transaction if the branches that it takes give a lease to one of these permanent keys."""
    branches: list[list[Step]] = []
    for steps in (txn.then, txn.otherwise):
        leased = [step.key for step in steps if isinstance(step, Put) and step.lease and step.key in keys]
        branches.append([guarded(step, keys) if isinstance(step, RawTxn) else step for step in steps])
        branches[-1] += map(_guard, leased)
    return RawTxn(txn.compares, *branches)


def _guard(key: str) -> RawTxn:
    permanent = [Comparison(Target.LEASE, key, Relation.EQUAL, 0), Comparison(Target.VERSION, key, Relation.GREATER, 0)]
    return RawTxn(permanent, [abort_step(key)], ())


def without_guards(txn: RawTxn, result: TransactResult) -> TransactResult:
    """Return a transaction's result, given that of its :func:`guarded` form."""
    pairs = zip(txn.then if result.succeeded else txn.otherwise, result.results, strict=False)
    return result._replace(
        results=[
            without_guards(step, one) if isinstance(step, RawTxn) and isinstance(one, TransactResult) else one
            for step, one in pairs
        ]
    )


def permanent_value_error(record: Record, secrecy: Secrecy, field: str) -> SchemaError:
    """Return the error for a temporary write over a permanent record."""
    shown = None
    if len(data := value_of(record)) <= QUOTED_BYTES_MAX and not secrecy.hides(mod_revision_of(record)):
        with contextlib.suppress(EncodingError):  # the value is unreadable
            shown = [to_json(secrecy.masked(decode_value(data)))]
    return SchemaError(refusal_message(secrecy.key, *shown or ()), secrecy.key, field, None)


def refusal_message(key: str, *shown: Any) -> str:
    """Explain the refusal. ``shown`` is the permanent value, masked and in JSON form, unless it cannot be quoted."""
    text = "".join(json.dumps(each, ensure_ascii=False) for each in shown)
    value = f"the permanent value {text}" if 0 < len(text) <= 2 * QUOTED_BYTES_MAX else "a permanent value"
    return (
        f"{key}: this setting has {value}, which would not come back when the TTL or lease expires; delete the key"
        " first, or write without a TTL and change it back later"
    )
