"""The prefixes of replikv's own keys that several layers need to recognize. They are stored, so they never change."""

from typing import Final

from replikv.machine.ranges import KeyRange

__all__ = [
    "DECLARATIONS_PREFIX",
    "DRAINS_PREFIX",
    "HISTORY_PREFIX",
    "LAST_VALID_PREFIX",
    "LIMITS_PREFIX",
    "MARKS_PREFIX",
    "PRUNES_PREFIX",
    "RESERVED_END",
    "RESERVED_PREFIX",
    "hides_reserved",
    "visible_parts",
    "with_prefix",
]

RESERVED_PREFIX: Final = "_replikv/"
"""The prefix of replikv's internal keys, such as those used by ``cluster.leading``.

An etcd gateway stores such keys under its own prefix, so this can also appear in the middle of a key.
"""

RESERVED_END: Final = "_replikv0"
"""The first string that sorts after all internal keys."""

HISTORY_PREFIX: Final = RESERVED_PREFIX + "history/"
"""The prefix of the history of settings (see ``live_settings/history.py``)."""

DECLARATIONS_PREFIX: Final = RESERVED_PREFIX + "secrets/"
"""The prefix of the lists of secret settings (see ``live_settings/declarations.py``)."""

LAST_VALID_PREFIX: Final = RESERVED_PREFIX + "last-right/"
"""The prefix of the copies of settings' last valid values (see ``live_settings/copies.py``)."""

DRAINS_PREFIX: Final = RESERVED_PREFIX + "drained/"
"""The prefix of the records of drained endpoints (see ``services/drains.py``)."""

MARKS_PREFIX: Final = RESERVED_PREFIX + "listed/1/"
"""The prefix of the keys that mark a lease as a registration's. They do not count as that lease's data."""

LIMITS_PREFIX: Final = RESERVED_PREFIX + "limits/"
"""The prefix of rate limit windows (see ``limits.py``)."""

PRUNES_PREFIX: Final = RESERVED_PREFIX + "pruned/1/"
"""The prefix of the keys that order the imports which prune a prefix (see ``cli/importing/pruning.py``)."""


def with_prefix(prefix: str, key: str) -> str:
    """Return a key's name once the map has moved under a prefix. What is known about a setting moves along with it."""
    for own in HISTORY_PREFIX, DECLARATIONS_PREFIX, LAST_VALID_PREFIX:
        if key.startswith(own):
            return own + prefix + key.removeprefix(own)
    return prefix + key


def hides_reserved(keys: KeyRange) -> bool:
    """Return whether a range covers internal keys without naming them, which it would do by starting among them."""
    return keys.start < RESERVED_PREFIX and (keys.stop is None or keys.stop > RESERVED_PREFIX)


def visible_parts(keys: KeyRange) -> list[KeyRange]:
    """Return the parts of a range that an application sees, in order."""
    if not hides_reserved(keys):
        return [keys]
    before = KeyRange(keys.start, RESERVED_PREFIX)
    return [before, KeyRange(RESERVED_END, keys.stop)] if RESERVED_END in keys else [before]
