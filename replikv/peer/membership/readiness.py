"""Checks whether a newly started peer has reached its final role, so that a rolling restart can stop the next one."""

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from replikv.errors import ConfigurationError
from replikv.peer.membership.description import Description
from replikv.peer.membership.restoring import restorer
from replikv.peer.membership.zones import is_spare
from replikv.raft.membership import Membership
from replikv.settings import Settings
from replikv.transport.base import Hello, Transport
from replikv.transport.wire import is_rejection

if TYPE_CHECKING:
    from replikv.peer.runtime import Runtime

__all__ = ["HostPeer", "unready_reason"]

RECHECK_TIMEOUTS: Final = 5
"""The interval, in election timeouts, at which a worker process rechecks the host's peer once that peer has caught up.
A lost connection triggers an earlier check."""

STARTING_TIMEOUTS: Final = 3
"""How long a starting worker waits for the host's peer to listen, in connect timeouts. The default of 15 s is enough to
restore the largest map, and half of the time that gunicorn gives a worker to start."""


def unready_reason(node_id: str, membership: Membership, missing: Sequence[str], settings: Settings) -> str:
    """Return why this peer is not ready, or an empty string if it has its final role and enough voters are reachable.

    The role is taken from the applied membership. A learner that is due to be promoted is not ready, because stopping a
    voter at that point could lose the quorum. A learner is ready once the cluster has its maximum number of voters, or
    if its vote would give its zone half of the votes. Enough voters means a majority plus one, so that any one of them
    can be stopped. With one or two voters, it means all of them. ``missing`` lists the unreachable voters.
    """
    if membership.joint:
        return "a membership change is in progress"
    if node_id not in membership.members:
        return f"{node_id} is not a member of the cluster"
    if restorer(membership):
        return "the cluster accepts no writes until a majority of its initial members has the restored backup"
    voters = len(membership.voters)
    promotable = node_id in membership.learners and not Description.of(membership.members[node_id]).is_permanent_learner
    if promotable and voters < settings.voters_max and not is_spare(membership, node_id):
        return f"{node_id} is a learner, and will become a voter once it has caught up"
    if voters - len(missing) < min(voters, voters // 2 + 2):
        return (
            f"{len(missing)} of {voters} voters cannot be reached: {', '.join(missing)}; if one more stops, the cluster"
            " may lose its quorum. Start them, or remove those that will not return with"
            f" change_members(remove={list(missing)})"
        )
    return ""


class HostPeer:
    """A worker's view of the host's peer, which holds the host's data and vote and may run in another process."""

    def __init__(self, node_id: str, address: str, directory: Path) -> None:
        self.node_id = node_id
        self.directory = directory
        """The data directory of the host's peer."""
        self._address = address
        # The incarnation that reported being caught up. None before that report, and after the connection is lost.
        self._caught_up: str | None = None
        self.was_member = False
        """Whether this worker has ever seen the host's peer running as an up-to-date member."""

    def unready_reason(self, membership: Membership, settings: Settings) -> str:
        """Return :func:`unready_reason` for the host's peer. This is safe to call from any thread.

        After a disk replacement, the membership still lists the old incarnation as a voter. That stale record does not
        make the new incarnation ready.
        """
        if not self._is_confirmed(membership):
            return f"{self.node_id}, this host's peer, has not joined and caught up yet"
        return unready_reason(self.node_id, membership, (), settings)

    def _is_confirmed(self, membership: Membership) -> bool:
        record = membership.members.get(self.node_id)
        return record is not None and record.incarnation == self._caught_up

    async def wait_listening(self, transport: Transport, hello: Hello, settings: Settings) -> None:
        """Wait while the host's peer is starting, so that the worker does not fetch the map from another host.

        A starting peer refuses connections. One that accepts them without answering is stalled, and is not waited for.
        """
        deadline = trio.current_time() + STARTING_TIMEOUTS * settings.connect_timeout_s
        while trio.current_time() < deadline:
            try:
                with trio.move_on_after(settings.election_timeout_s):
                    await (await transport.call(self._address, hello, settings)).aclose()
            except (OSError, ConfigurationError) as exc:
                if isinstance(exc, ConfigurationError) or is_rejection(exc):
                    return  # joining reports these
                await trio.sleep(settings.reconnect_delay_s)
            else:
                return

    @trio.lowlevel.enable_ki_protection
    async def watch(self, runtime: Runtime, transport: Transport) -> None:
        """Keep track of whether the host's peer has caught up, until cancelled."""
        settings, address_book = runtime.settings, runtime.address_book
        pause_s = first_s = settings.heartbeat_interval_s / 10
        while True:
            if self._is_confirmed(runtime.admission.membership):
                pause_s, self.was_member = first_s, True
                with trio.move_on_after(RECHECK_TIMEOUTS * settings.election_timeout_s):
                    await runtime.driver.connection_lost.wait()
                await trio.lowlevel.checkpoint()
                if self.node_id in address_book.dialed and not address_book.connected(self.node_id):
                    self._caught_up = None
                continue
            with contextlib.suppress(OSError, ConfigurationError):
                channel = await transport.call(self._address, runtime.admission.hello(), settings)
                await channel.aclose()
                if channel.hello is None:  # this transport does not expose the remote peer's hello
                    self._caught_up = runtime.admission.known_incarnation(self.node_id)
                elif channel.hello.node_id == self.node_id and Description.of_hello(channel.hello).is_up_to_date:
                    self._caught_up = channel.hello.incarnation
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, 2 * settings.heartbeat_interval_s)
