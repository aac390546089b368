"""Which releases may be members of one cluster: this one, the previous one, and later ones that accept this one.

A leader enables command version 5 without waiting for anyone (``cluster_settings.py``), which would stop some older
peers. They are refused instead, in a way that only makes them wait: the code is ``Refused.OTHER``, and a join is
denied with ``Denial.LATER``.
"""

import re
from typing import Final

from replikv.peer.membership.description import Description
from replikv.transport.refusals import Refusal, Refused

__all__ = ["OLDEST_RELEASE", "is_supported", "release_refusal"]

OLDEST_RELEASE: Final = "0.7.0"
"""The oldest release whose peers are admitted. The data of every release is read."""

_RELEASE: Final = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})")


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, match.groups())) if (match := _RELEASE.match(version)) else ()


def is_supported(version: str) -> bool:
    """Return whether this release works with a running process of the given one."""
    return _numbers(version) >= _numbers(OLDEST_RELEASE)


def release_refusal(node_id: str, description: Description) -> Refusal | None:
    """Return why the peer with this description is too old, or None if it is not."""
    version = description.release
    if is_supported(version):
        return None
    release = ".".join(map(str, _numbers(version))) or "of an unknown version"
    return Refusal(
        Refused.OTHER,
        f"unsupported release: {node_id!r} runs replikv {release}, but the oldest supported is {OLDEST_RELEASE}; either"
        f" bring every member to {OLDEST_RELEASE} before you upgrade further, or stop all members that have a disk and"
        " start them with the new release",
    )
