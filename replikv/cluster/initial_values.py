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
from itertools import chain, groupby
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

__all__ = ["InitialValues"]

BUDGET_S: Final = 0.9
"""The time that all of a process's objects may take together. The rest of a second is for using the last answer."""

BUDGET_PERIOD_S: Final = 60.0
"""How often the budget is renewed, for a process that binds further objects long after its imports."""

SINGLE_READS: Final = 16
"""How many objects are read one by one. That takes a millisecond or more each, which is too slow for many tenants."""

BATCH_KEYS_MAX: Final = 10_000
"""How many keys are then read at once, from the prefix that the objects share. This takes about a tenth of a second."""

BATCH_LIFETIME_S: Final = 10.0
"""How long those keys are used for further objects, which is enough to bind as many as the budget allows."""


class _Put(NamedTuple):
    """One version of a key."""

    revision: int
    key: str
    data: bytes
    is_creation: bool


class _Batch(NamedTuple):
    """The keys under a prefix that several objects share."""

    prefix: str
    puts: dict[str, _Put]
    expires_at: float

    def puts_for(self, binding: Binding) -> list[_Put] | None:
        """Return the binding's keys, or None if the batch may lack some."""
        is_cut_off = len(self.puts) == BATCH_KEYS_MAX and max(binding.paths, default="") > next(reversed(self.puts))
        if is_cut_off or not binding.prefix.startswith(self.prefix):
            return None
        return [self.puts[key] for key in binding.paths if key in self.puts]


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


class InitialValues:
    """Reads the values for one cluster's new bindings from the peers that use its data directory."""

    def __init__(self) -> None:
        # The socket that answered last. It is asked first, so that a paused process delays only one object.
        self._responsive: Path | None = None
        self._prefixes: list[str] = []
        self._batch: _Batch | None = None

    def load(self, data_dir: Path, socket: Path, binding: Binding) -> bool:
        """Copy a running peer's values into the binding's object, and return whether that succeeded in time. Blocks."""
        with _budget.spending() as deadline:
            if time.monotonic() >= deadline:
                return False
            if (effective := self._from_batch(binding) or self._ask(data_dir, socket, binding, deadline)) is not None:
                _show(effective)
            return effective is not None

    def _from_batch(self, binding: Binding) -> EffectiveValues | None:
        if (batch := self._batch) is None or time.monotonic() >= batch.expires_at:
            self._batch = None
        elif (puts := batch.puts_for(binding)) is not None and not (effective := _replay(binding, puts)).refused:
            return effective
        return None

    def _ask(self, data_dir: Path, socket: Path, binding: Binding, deadline: float) -> EffectiveValues | None:
        for path, is_last in self._candidates(data_dir, socket):
            if (left_s := deadline - time.monotonic()) <= 0:
                break
            effective = None
            # A process that does not greet its clients must leave time for the others. One that stops in the middle of
            # a line causes a ValueError.
            with (
                contextlib.suppress(ReplikvError, OSError, ValueError),
                ControlClient(path, answer_s=left_s if is_last else left_s / 3, deadline=deadline) as peer,
            ):
                effective, self._responsive = _effective_values(peer, binding), path
                self._read_ahead(peer, binding)
            if effective is not None:
                return effective
        return None

    def _candidates(self, data_dir: Path, socket: Path) -> Iterator[tuple[Path, bool]]:
        """Yield each socket, and whether it is the last. Workers answer while the host's peer changes processes."""
        previous, self._responsive = self._responsive, None
        if previous is not None:
            yield previous, False
        paths = [socket, *worker_sockets(data_dir)]
        yield from ((path, path == paths[-1]) for path in paths)

    def _read_ahead(self, peer: ControlClient, binding: Binding) -> None:
        """Read a batch if the most recent objects share a prefix that ends in a separator."""
        self._prefixes = prefixes = [*self._prefixes, binding.prefix]
        if len(prefixes) < SINGLE_READS:
            return
        shared, self._prefixes = binding.prefix, []
        while shared and (shared[-1].isalnum() or not all(each.startswith(shared) for each in prefixes)):
            shared = shared[:-1]
        if shared and (self._batch is None or not shared.startswith(self._batch.prefix)):
            puts = {put.key: put for put in _list(peer, prefix=shared, limit=BATCH_KEYS_MAX)}
            self._batch = _Batch(shared, puts, time.monotonic() + BATCH_LIFETIME_S)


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
    """Return those of the keys that exist."""
    if not (wanted := set(keys)):
        return []
    return [put for put in _list(peer, start=min(wanted), stop=max(wanted) + "\0", **arguments) if put.key in wanted]


def _list(peer: ControlClient, **arguments: Any) -> Iterator[_Put]:
    """Yield a range of the peer's replica in order, unmasked. This needs no quorum."""
    for one in chain.from_iterable(peer.items("list", local=True, reveal=True, **arguments)):
        data = encode_value(from_json(one["value"]), sys.maxsize)
        yield _Put(one["mod_revision"], one["key"], data, is_creation=one["version"] == 1)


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
