"""Lets other members, above all the host's workers, name a full disk as the reason why their writes time out.

An announcement would have to be written to the log, so the peer says it in its hello instead. It uses a value of the
``CATCHING_UP`` attribute, because a leader would record an attribute that it does not know in the membership.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from replikv.peer.driver import Driver
from replikv.peer.membership.attributes import CATCHING_UP

__all__ = ["DISK_FULL", "full_voters", "report_full_disk"]

DISK_FULL: Final = "disk-full"

GREETINGS: Final = 3
"""How many times each change is sent, since a greeting is not acknowledged. A new connection also carries a hello."""


def full_voters(driver: Driver) -> list[str]:
    """Return the other voters that are connected and report a full disk."""
    admission, links = driver.admission, driver.transport.statistics()
    return [
        node_id
        for node_id in sorted(admission.membership.voters)
        if admission.attributes_of(node_id).get(CATCHING_UP) == DISK_FULL and links.get(node_id, {}).get("connected")
    ]


async def report_full_disk(driver: Driver, greet: Callable[[str], Awaitable[object]]) -> None:
    """Greet the connected members now that the disk is full, and again once it has space. Then return."""
    is_full, remaining = True, GREETINGS
    while is_full or remaining:
        if remaining:
            remaining -= 1
            with trio.move_on_after(driver.settings.connect_timeout_s):
                async with trio.open_nursery() as nursery:
                    for node_id, link in driver.transport.statistics().items():
                        if link["connected"]:
                            nursery.start_soon(greet, node_id)
        await trio.sleep(driver.settings.election_timeout_s / 2)
        if is_full != driver.persister.lacks_space:
            is_full, remaining = not is_full, GREETINGS
