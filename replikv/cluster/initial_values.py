"""Gives a newly bound object the values that a running peer on this host has.

Most commands and shells never start or connect their cluster, and would otherwise run on the defaults. The values come
from the control socket, which only the peer's own user can open, through calls that 0.7.0 also has. This needs no
thread and leaves no socket open, so a server's master can fork afterwards.

The binding's first version is left alone. A cluster that starts later builds on that one, so a key that has been
deleted in the meantime still gives the real default.
"""

import contextlib
import math
import sys
import time
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path
from typing import Any, Final, NamedTuple

from replikv.control.client import ControlClient
from replikv.control.protocol import worker_sockets
from replikv.errors import CompactedError, ReplikvError
from replikv.live_settings.binding import Binding
from replikv.live_settings.effective import VERSIONS_MAX, EffectiveValues
from replikv.machine.json_values import from_json
from replikv.machine.keyspace import Keyspace
from replikv.machine.reserved_keys import LAST_VALID_PREFIX
from replikv.machine.values import encode_value
from replikv.process.logs import get_logger

__all__ = ["load_initial_values"]

BUDGET_S: Final = 0.9
"""The time that all of a process's objects may take together. The rest of a second is for using the last answer."""

BUDGET_PERIOD_S: Final = 60.0
"""How often the budget is renewed, for a process that binds further objects long after its imports."""


class _Put(NamedTuple):
    """One version of a key."""

    revision: int
    key: str
    data: bytes
    is_creation: bool


class _Budget:
    """The time that this process has left for asking peers."""

    def __init__(self) -> None:
        self._left_s, self._renews_at = 0.0, -math.inf

    @contextlib.contextmanager
    def spending(self) -> Iterator[float]:
        """Yield the deadline for a block, and deduct the time that the block takes."""
        if (began := time.monotonic()) >= self._renews_at:
            self._left_s, self._renews_at = BUDGET_S, began + BUDGET_PERIOD_S
        try:
            yield began + self._left_s
        finally:
            self._left_s -= time.monotonic() - began


_budget: Final = _Budget()

_responsive: Final[dict[Path, Path]] = {}
"""For each host's socket, the one that answered last. It is asked first, so a paused process delays only one object."""


def load_initial_values(data_dir: Path, socket: Path, binding: Binding) -> bool:
    """Copy a running peer's values into the binding's object, and return whether any peer answered in time. Blocks."""
    with _budget.spending() as deadline:
        for path, is_last in _candidates(data_dir, socket, deadline):
            if (left_s := deadline - time.monotonic()) <= 0:
                break
            # A process that does not greet its clients must leave time for the others.
            with (
                contextlib.suppress(
                    ReplikvError, OSError, ValueError
                ),  # ValueError if it stops in the middle of a line
                ControlClient(path, answer_s=left_s if is_last else left_s / 3, deadline=deadline) as peer,
            ):
                _show(_effective_values(peer, binding))
                _responsive[socket] = path
                return True
    return False


def _candidates(data_dir: Path, socket: Path, deadline: float) -> Iterator[tuple[Path, bool]]:
    """Yield each socket, and whether it is the last. Workers answer while the host's peer moves to another process."""
    if (previous := _responsive.pop(socket, None)) is not None:
        yield previous, False
    if time.monotonic() < deadline:
        paths = [socket, *worker_sockets(data_dir)]
        yield from ((path, path == paths[-1]) for path in paths)


def _effective_values(peer: ControlClient, binding: Binding) -> EffectiveValues:
    """Read the binding's keys. If the class rejects any, also read what it takes to find their last valid values."""
    puts = _read(peer, binding.paths)
    effective = _replay(binding, puts)
    if not effective.refused:
        return effective
    earlier = _read(peer, [LAST_VALID_PREFIX + key for key in binding.paths])
    for put in puts:
        if put.key in effective.refused:
            earlier += _versions_before(peer, put)
    return _replay(binding, earlier + puts)


def _versions_before(peer: ControlClient, put: _Put) -> list[_Put]:
    found = [put]
    with contextlib.suppress(CompactedError):
        while len(found) < VERSIONS_MAX and not found[-1].is_creation:
            if not (before := _read(peer, [put.key], revision=found[-1].revision - 1)):
                break
            found += before
    return found[1:]


def _read(peer: ControlClient, keys: Iterable[str], **arguments: Any) -> list[_Put]:
    """Return those of the keys that exist in the peer's replica, unmasked. This needs no quorum."""
    if not (wanted := set(keys)):
        return []
    pages = peer.items("list", start=min(wanted), stop=max(wanted) + "\0", local=True, reveal=True, **arguments)
    return [
        _Put(one["mod_revision"], one["key"], encode_value(from_json(one["value"]), sys.maxsize), one["version"] == 1)
        for page in pages
        for one in page
        if one["key"] in wanted
    ]


def _replay(binding: Binding, puts: list[_Put]) -> EffectiveValues:
    keyspace, effective = Keyspace(), EffectiveValues(binding)
    for _, together in groupby(sorted(puts), lambda put: put.revision):
        keyspace.commit([(put.key, put.data, 0) for put in together])
    effective.read(keyspace)
    return effective


def _show(effective: EffectiveValues) -> None:
    effective.binding.show(effective.made)
    for key in effective.refused:
        # The class's own reason may quote a value that only another release declares as a secret.
        kept = "the last valid value" if effective.used(key) else "its initial value"
        get_logger("settings").error(
            "a setting is not in effect",
            reason=f"{key}: {effective.binding.name} rejects what is stored, so this process starts with {kept}; run"
            " 'replikv check' to see why",
        )
