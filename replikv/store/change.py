"""The changes that a watch yields."""

import dataclasses
from dataclasses import dataclass
from typing import Any, Literal

from replikv.store.entry import Entry

__all__ = ["Change", "Kind"]

type Kind = Literal["put", "delete", "expire", "progress"]
"""The kind of a :class:`Change`."""


@dataclass(frozen=True, slots=True, init=False)
class Change:
    """A committed change to one key, or a progress notification from a watch with ``progress=True``.

    The values are this watch's own copies, so modifying them affects neither the replica nor other watches.
    """

    key: str
    value: Any
    """The new value, or None if the key was deleted (check ``kind`` to tell a deletion from a stored None)."""
    previous: Any
    """The previous value, or None if the key did not exist or the watch has ``previous=False``."""
    revision: int
    """The revision of the change. All changes made by one ``update`` have the same revision. If :attr:`last` is
    true, you can pass it as ``since=`` to resume watching after this change. For the initial state of a
    ``snapshot=True`` watch, this is the revision of that state. In a progress notification, the watch has delivered all
    changes up to and including this revision."""
    kind: Kind
    """The kind of change. ``"expire"`` means that the key was deleted because its lease expired or was revoked.
    ``"progress"`` is a progress notification: nothing changed, the key is "", and there are no values."""
    created: bool = False
    """Whether this put created the key. ``previous`` cannot tell you this, because None is a valid value. Always False
    for the initial state of a ``snapshot=True`` watch, where the earlier state is unknown."""
    last: bool = dataclasses.field(default=True, compare=False)
    """Whether this is the last change that the watch reports for this revision.

    If so, every revision you have seen so far is complete, and you are not in the middle of an ``update``. For the
    initial state of a ``snapshot=True`` watch, the flag is true for the last key. With ``coalesce=True``, a revision's
    changes may be split up, so the flag only means that no other change is buffered.
    """
    entry: Entry | None = dataclasses.field(default=None, repr=False, compare=False)
    """The key's entry after a put, with its revisions, version and lease, or None if the key was deleted."""
    previous_entry: Entry | None = dataclasses.field(default=None, repr=False, compare=False)
    """The key's entry before the change, or None if the key did not exist or the watch has ``previous=False``."""

    def __init__(
        self,
        key: str,
        value: Any,
        previous: Any,
        revision: int,
        kind: Kind,
        created: bool = False,
        last: bool = True,
        entry: Entry | None = None,
        previous_entry: Entry | None = None,
    ) -> None:  # hand-written: the generated __init__ is twice as slow and takes half of a change's delivery time
        _set_key(self, key)
        _set_value(self, value)
        _set_previous(self, previous)
        _set_revision(self, revision)
        _set_kind(self, kind)
        _set_created(self, created)
        _set_last(self, last)
        _set_entry(self, entry)
        _set_previous_entry(self, previous_entry)


(
    _set_key,
    _set_value,
    _set_previous,
    _set_revision,
    _set_kind,
    _set_created,
    _set_last,
    _set_entry,
    _set_previous_entry,
) = (getattr(Change, field.name).__set__ for field in dataclasses.fields(Change))
