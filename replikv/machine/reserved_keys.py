"""The prefixes of replikv's own keys that several layers need to recognize. They are stored, so they never change."""

from typing import Final

__all__ = ["HISTORY_PREFIX", "RESERVED_PREFIX"]

RESERVED_PREFIX: Final = "_replikv/"
"""The prefix of replikv's internal keys, such as those used by ``cluster.leading``.

An etcd gateway stores such keys under its own prefix, so this can also appear in the middle of a key.
"""

HISTORY_PREFIX: Final = RESERVED_PREFIX + "history/"
"""The prefix of the history of settings (see ``store/bound/history.py``)."""
