"""Words that a running member tells the cluster about itself, such as the URL of its gateway for etcd's clients.

Each word is an attribute of the member, so it takes no revision of the map, and no lease. Attributes travel in hellos,
and the leader records them in the membership. Every channel opens with a hello. So a member whose record is outdated
opens a channel to each voter, and closes it again. This also works with leaders of earlier versions.

The words of a member that has stopped stay in its record until it starts again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import trio

from replikv.peer.cluster_settings import versions_in
from replikv.peer.membership.admission import ANNOUNCEMENT_PREFIX
from replikv.peer.runtime import Runtime

__all__ = ["BACKUP_FAILED", "Announcements", "backup_failures"]

BACKUP_FAILED: Final = "backup-failed "
"""Followed by the reason, the word of a member whose continuous backup is failing."""

FIRST_COMMANDS: Final = 3
"""Members that know this version of the commands read announcements."""


def backup_failures(runtime: Runtime) -> dict[str, str]:
    """Node id -> why its backups fail, for this peer and the members that it has not lost contact with."""
    admission, address_book, prefix = runtime.admission, runtime.address_book, ANNOUNCEMENT_PREFIX + BACKUP_FAILED
    attributes = {
        node_id: record.attributes
        for node_id, record in admission.membership.members.items()
        if node_id not in address_book.dialed or address_book.connected(node_id)
    }
    attributes[runtime.identity.node_id] = admission.hello().attributes
    return {
        node_id: name.removeprefix(prefix)
        for node_id, names in attributes.items()
        for name in names
        if name.startswith(prefix)
    }


class Announcements:
    """The words of this peer, and those of the other members."""

    def __init__(
        self,
        runtime: Callable[[], Runtime],
        start_soon: Callable[[Callable[[], Awaitable[None]], str], None],
    ) -> None:
        self._runtime = runtime
        self._start_soon = start_soon
        self._active: list[str] = []
        self._changed: trio.Event | None = None
        """None until the first word."""

    @contextlib.contextmanager
    def announcing(self, announcement: str) -> Iterator[None]:
        """Announce a word during a block. The others learn of it soon after. Raises ClusterClosedError."""
        if self._changed is None:
            self._start_soon(self._publish, "announcements")
            self._changed = trio.Event()
        self._active.append(announcement)
        self._changed.set()
        try:
            yield
        finally:
            self._active.remove(announcement)
            self._changed.set()

    def of(self, node_id: str) -> set[str]:
        """The words of a member."""
        return set(self._active) if node_id == self._runtime().identity.node_id else self._recorded(node_id)

    def supported_by_all(self) -> bool:
        """False while a member is known to run a version without announcements."""
        runtime = self._runtime()
        others = runtime.admission.membership.ids - {runtime.identity.node_id}
        known = (versions_in(runtime.admission.attributes_of(node_id)) for node_id in others)
        return all(versions is None or versions.commands >= FIRST_COMMANDS for versions in known)

    def _recorded(self, node_id: str) -> set[str]:
        record = self._runtime().admission.membership.members.get(node_id)
        return {
            name.removeprefix(ANNOUNCEMENT_PREFIX)
            for name in (record.attributes if record else ())
            if name.startswith(ANNOUNCEMENT_PREFIX)
        }

    async def _publish(self) -> None:
        """Keep the record up to date: a new leader may have an old hello, and a peer may join again."""
        while True:
            self._changed = trio.Event()
            runtime = self._runtime()
            own = runtime.identity.node_id
            runtime.admission.set_announcements(self._active)
            with trio.move_on_after(runtime.settings.connect_timeout_s):
                async with trio.open_nursery() as nursery:
                    if runtime.running and self._recorded(own) != set(self._active):
                        runtime.admission.changes += 1  # if this peer leads, it looks at its own hello again
                        for node_id in runtime.admission.membership.voters - {own}:
                            if runtime.address_book.connected(node_id):
                                nursery.start_soon(runtime.greet, node_id)
            with trio.move_on_after(runtime.settings.election_timeout_s):
                await self._changed.wait()
