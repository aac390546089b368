"""Publication of gateway URLs for member lists.

A client may switch to any gateway in the member list, so the list only contains gateways of the same *kind*: those that
expose the same keys in the same way. Each member publishes its gateways' URLs as *announcements*, which are shared with
the other members outside the map and therefore consume neither a revision nor a lease.

Earlier releases do not support announcements, so their gateways store their URLs in the map and look up other gateways
there. While any member runs such a release, all gateways do the same.
"""

import contextlib
from typing import Final

import trio

from replikv import ClusterClosedError, ReplikvError
from replikv.etcd.backend import Backend, etcd_id
from replikv.etcd.keys import GATEWAYS_PREFIX

__all__ = ["publish_url", "urls_of"]

URL_TTL_S: Final = 30.0
"""How long a gateway's URL stays in the map after the gateway's process has died."""

POLL_INTERVAL_S: Final = 1.0
"""How often to check whether any member runs an earlier release that needs gateway URLs to be stored in the map."""


def urls_of(backend: Backend, node_id: str) -> list[str]:
    """Return the URLs of a member's gateways, including only those that clients can use in place of this gateway.

    Such a gateway exposes the same keys in the same way.
    """
    kind = _kind(backend)
    announced = {word.removeprefix(kind) for word in backend.peer.announcements.of(node_id) if word.startswith(kind)}
    return sorted(announced.union(backend.store.values(_prefix(backend, etcd_id(node_id)))))


async def publish_url(backend: Backend, url: str, *, task_status: trio.TaskStatus[None]) -> None:
    """Advertise this gateway's URL in ``MemberList`` responses until cancelled."""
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
        while not backend.peer.announcements.supported_by_all():  # noqa: ASYNC110  # no event to wait on
            await trio.sleep(POLL_INTERVAL_S)


def _mode(backend: Backend) -> str:
    return "read-only/" if backend.read_only else "read-write/"


def _kind(backend: Backend) -> str:
    return f"etcd {etcd_id(_mode(backend) + backend.prefix):016x} "


def _prefix(backend: Backend, member_id: int) -> str:
    return f"{GATEWAYS_PREFIX}{_mode(backend)}{member_id:016x}/"
