"""Lets other members, above all the host's workers, name a full disk as the reason why their writes time out.

An announcement would have to be written to the log, so the peer says it in its hello instead.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from replikv.peer.driver import Driver

__all__ = ["full_voters", "report_full_disk"]

GREETINGS: Final = 3
"""How many times each change is sent, since a greeting is not acknowledged. A new connection also carries a hello."""


def full_voters(driver: Driver) -> list[str]:
    """Return the other voters that are connected and report a full disk."""
    admission, links = driver.admission, driver.transport.statistics()
    return [
        node_id
        for node_id in sorted(admission.membership.voters)
        if admission.description_of(node_id).is_disk_full and links.get(node_id, {}).get("connected")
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
