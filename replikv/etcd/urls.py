"""Publication of gateway URLs for member lists.

A client may switch to any gateway in the member list, so the list only contains gateways of the same *kind*: those that
expose the same keys in the same way. Each member publishes its gateways' URLs as *announcements*, which are shared with
the other members outside the map and therefore consume neither a revision nor a lease.
"""

import trio

from replikv.etcd.backend import Backend, etcd_id
from replikv.peer.peer import Peer

__all__ = ["announced_urls", "publish_url", "urls_of"]


def urls_of(backend: Backend, node_id: str) -> list[str]:
    """Return the URLs of a member's gateways, including only those that clients can use in place of this gateway.

    Such a gateway exposes the same keys in the same way.
    """
    kind = _kind(backend)
    return sorted(word.removeprefix(kind) for word in backend.peer.announcements.of(node_id) if word.startswith(kind))


def announced_urls(peer: Peer, node_id: str) -> list[str]:
    """Return the URLs of a member's gateways of every kind."""
    return [word.rpartition(" ")[2] for word in peer.announcements.of(node_id) if word.startswith("etcd ")]


async def publish_url(backend: Backend, url: str, *, task_status: trio.TaskStatus[None]) -> None:
    """Advertise this gateway's URL in ``MemberList`` responses until cancelled."""
    with backend.peer.announcements.announcing(_kind(backend) + url):
        task_status.started()
        await trio.sleep_forever()


def _mode(backend: Backend) -> str:
    return "read-only/" if backend.read_only else "read-write/"


def _kind(backend: Backend) -> str:
    return f"etcd {etcd_id(_mode(backend) + backend.prefix):016x} "
