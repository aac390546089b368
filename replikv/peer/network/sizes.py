"""The largest messages, entries and commands that every member accepts.

Settings limit what a peer proposes, never what it accepts: an entry that a majority has must reach every member, or
that member cannot apply any later entry. So each member sends its limits in its attributes, and the others observe
them:

1. A message that is larger than a frame of its receiver is sent in parts (fragments.py). A leader that cannot queue an
   entry sends a snapshot that covers it.
2. No peer proposes an entry that is larger than the largest entry of any member: each member may become the leader, and
   must then be able to send it.

A limit decides what is proposed from now on, and how a message is sent. No replica consults it when it appends,
acknowledges, commits or applies an entry. So it is safe if a leader receives a smaller limit after it has proposed an
entry, or never: the entry is the same in every log, and the member with the smaller limit still receives it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from replikv.errors import ValueTooLargeError
from replikv.peer.membership.admission import GRANTED, Admission
from replikv.settings import Settings

__all__ = [
    "ALWAYS_ACCEPTED_BYTES",
    "ENTRY",
    "FRAME",
    "SMALLEST_FRAME_BYTES",
    "VALUE",
    "SizeLimits",
    "announced",
    "entry_bytes_max",
]

VALUE: Final = "value"
"""The attribute with the largest value that a member puts. All three attributes are decimal numbers of bytes."""
ENTRY: Final = "entry"
"""The attribute with the largest entry that a member can send as the leader."""
FRAME: Final = "frame"
"""The attribute with the largest frame that a member accepts. A member that has it also accepts messages in parts."""

LEGACY_FRAME_BYTES: Final = 16 << 20
"""The largest frame of members without this attribute: the default of their versions."""
LEGACY_ENTRY_BYTES: Final = LEGACY_FRAME_BYTES - (1 << 20) - (64 << 10)
"""The largest entry of members without this attribute: it fits such a frame together with other entries."""

MESSAGE_BYTES_MAX: Final = 1 << 30
"""The largest message that is assembled from parts, whatever its sender announces."""

SMALLEST_FRAME_BYTES: Final = 64 << 10
"""The smallest ``frame_bytes_max`` that Settings allow. A smaller attribute counts as this."""
SMALLEST_ENTRY_BYTES: Final = SMALLEST_FRAME_BYTES // 2
"""Half of the smallest outbox: Settings allow none that is smaller than a frame."""
ALWAYS_ACCEPTED_BYTES: Final = SMALLEST_ENTRY_BYTES // 2
"""Every member accepts commands of this size."""


def entry_bytes_max(settings: Settings) -> int:
    """The largest entry that a peer with these settings can send: half an outbox, so that other messages fit, too."""
    return max(settings.outbox_bytes_max // 2, settings.entry_bytes_max)


def announced(settings: Settings) -> dict[str, str]:
    """The attributes with the limits of a peer with these settings."""
    return {
        VALUE: str(settings.value_bytes_max),
        ENTRY: str(entry_bytes_max(settings)),
        FRAME: str(settings.frame_bytes_max),
    }


def _number_in(attributes: Mapping[str, str], name: str, minimum: int = 0) -> int | None:
    """The number in this attribute, at least ``minimum``; None if there is no number."""
    text = attributes.get(name, "")
    return max(int(text), minimum) if text.isascii() and text.isdigit() and len(text) < 20 else None


class SizeLimits:
    """The limits of all members, from the attributes that they sent last, or else from the recorded membership."""

    def __init__(self, settings: Settings, admission: Admission, node_id: str) -> None:
        self._settings = settings
        self._admission = admission
        self._node_id = node_id
        self._smallest = node_id
        self._accepted = entry_bytes_max(settings)
        self._as_of = -1
        self.find_smallest()

    def find_smallest(self) -> None:
        """Find the member with the smallest limit. Called once per tick, and before a command is refused."""
        if self._as_of == self._admission.changes:
            return
        self._as_of = self._admission.changes
        self._smallest, self._accepted = self._node_id, entry_bytes_max(self._settings)
        for node_id in self._admission.membership.members:
            attributes = self._admission.attributes_of(node_id)
            if node_id == self._node_id or not attributes.keys() - GRANTED:
                continue  # it has never sent attributes, and may run any version
            accepted = _number_in(attributes, ENTRY, SMALLEST_ENTRY_BYTES) or LEGACY_ENTRY_BYTES
            if accepted < self._accepted:
                self._smallest, self._accepted = node_id, accepted

    @property
    def accepted_bytes_max(self) -> int:
        """The largest entry that every member accepts; at least that of the own settings, if all have the same."""
        return self._accepted

    @property
    def entry_bytes_max(self) -> int:
        """The size up to which commands are packed into one entry."""
        return min(self._settings.entry_bytes_max, self._accepted)

    @property
    def batch_bytes_max(self) -> int:
        """How many bytes of the own commands to take at once: they fit an entry, also with one more command."""
        settings = self._settings
        room = (settings.entry_bytes_max - settings.command_bytes_max) // 2
        return room if self._accepted >= settings.entry_bytes_max else min(room, self._accepted // 8)

    @property
    def command_bytes_max(self) -> int:
        """The largest command that may be proposed."""
        settings = self._settings
        if self._accepted >= settings.entry_bytes_max:
            return settings.command_bytes_max
        return min(settings.command_bytes_max, self._accepted - self._accepted // 4)

    def check(self, size: int) -> None:
        """Raise ValueTooLargeError for a command that a member does not accept, unless the own settings forbid it."""
        self.find_smallest()
        limit = self.command_bytes_max
        if limit < size and limit < self._settings.command_bytes_max:
            raise ValueTooLargeError(
                f"the command has {size:,} bytes, and {self._smallest} accepts at most {limit:,}; split it, or"
                f" {self._remedy(self._smallest)}"
            )

    def frame_bytes_of(self, node_id: str) -> int | None:
        """The largest frame that a member accepts, if it accepts messages in parts; None if it does not."""
        return _number_in(self._admission.attributes_of(node_id), FRAME, SMALLEST_FRAME_BYTES)

    def message_bytes_of(self, node_id: str) -> int:
        """The largest message that a member may send in parts: its outbox must hold it. 0 if it sends no parts."""
        return min(2 * (_number_in(self._admission.attributes_of(node_id), ENTRY) or 0), MESSAGE_BYTES_MAX)

    def differing(self) -> dict[str, str]:
        """Members with smaller limits than others: node id -> the consequence. For the doctor."""
        self.find_smallest()
        reasons = {}
        members = self._admission.membership.members
        values = {node_id: _number_in(self._admission.attributes_of(node_id), VALUE) or 0 for node_id in members}
        values[self._node_id] = self._settings.value_bytes_max
        largest = max(values, key=values.__getitem__)
        for node_id, value in values.items():
            if 0 < value < values[largest]:
                reasons[node_id] = (
                    f"puts values of up to {value:,} bytes only, and {largest} of up to {values[largest]:,}:"
                    f" restart {node_id} with the Settings of {largest}, where value_bytes_max is larger"
                )
        if self.command_bytes_max < self._settings.command_bytes_max:
            reasons[self._smallest] = (
                f"accepts commands of up to {self.command_bytes_max:,} bytes only, so {self._node_id} refuses larger"
                f" ones: {self._remedy(self._smallest)}"
            )
        return reasons

    def _remedy(self, node_id: str) -> str:
        if _number_in(self._admission.attributes_of(node_id), ENTRY) is None:
            return f"restart {node_id}, which runs an older replikv, with the version of {self._node_id}"

        return f"restart {node_id} with the Settings of {self._node_id} (outbox_bytes_max, entry_bytes_max)"
