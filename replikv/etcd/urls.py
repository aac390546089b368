"""The URLs of gateways, for member lists.

A client may exchange a gateway for another one of the list, so that only has those of one *kind*: they show the same
keys in the same way. A member announces the URLs of its gateways, which takes no revision and no lease.

Gateways of versions without announcements keep their URLs in the map, and look for the others there. While the cluster
has such a member, all gateways do that as well.
"""

from __future__ import annotations

import contextlib
from typing import Final

import trio

from replikv import ClusterClosedError, ReplikvError
from replikv.etcd.backend import Backend, etcd_id
from replikv.etcd.keys import GATEWAYS_PREFIX

__all__ = ["publish_url", "urls_of"]

URL_TTL_S: Final = 30.0
"""How long the map has the URL of a process that has died."""

POLL_INTERVAL_S: Final = 1.0
"""Between two looks at the versions of the members."""


def urls_of(backend: Backend, node_id: str) -> list[str]:
    """The URLs of a member's gateways of this kind."""
    kind = _kind(backend)
    announced = {word.removeprefix(kind) for word in backend.peer.announcements.of(node_id) if word.startswith(kind)}
    return sorted(announced.union(backend.store.values(_prefix(backend, etcd_id(node_id)))))


async def publish_url(backend: Backend, url: str, *, task_status: trio.TaskStatus[None]) -> None:
    """Have the URL in the member lists, until cancelled."""
    announcements = backend.peer.announcements
    with announcements.announcing(_kind(backend) + url), contextlib.suppress(ClusterClosedError):
        task_status.started()
        while True:
            backend.peer.check_open()
            if not announcements.supported_by_all():
                with contextlib.suppress(ReplikvError):
                    await _keep_in_map(backend, url)
            await trio.sleep(POLL_INTERVAL_S)


async def _keep_in_map(backend: Backend, url: str) -> None:
    async with backend.store.lease(URL_TTL_S) as lease:
        await backend.store.put(_prefix(backend, backend.member_id) + url, url, lease=lease)
        while not backend.peer.announcements.supported_by_all():  # noqa: ASYNC110  # there is no event
            await trio.sleep(POLL_INTERVAL_S)


def _mode(backend: Backend) -> str:
    return "read-only/" if backend.read_only else "read-write/"


def _kind(backend: Backend) -> str:
    return f"etcd {etcd_id(_mode(backend) + backend.prefix):016x} "


def _prefix(backend: Backend, member_id: int) -> str:
    return f"{GATEWAYS_PREFIX}{_mode(backend)}{member_id:016x}/"
