"""The first start with ``expect=``: processes that know only a common host name found one cluster.

A process without data listens, and calls all addresses of ``join=`` in rounds. Its *view* is the set of processes that
it has found in the last round in which every address answered. Its hello carries a hash of that.

1.  If a peer of a cluster answers, the process joins that cluster. If the hello names it as a founder, it becomes one.
2.  It founds a cluster if every address has answered, its view has ``expect`` processes or more, all of them report the
    same view, and its node id is the first there. The first processes of the view are the founders.

An answer of the name service may be older than the one before it. So a process also calls the addresses that have
answered lately, for as long as an answer can be old. Thus its view never loses a running process.

So a partition only delays the founding. There are never two clusters, if the name service keeps two rules. It lists a
process from some time on until its end. And each answer is the whole list of a recent moment, so the newer of two has
all running processes of the older one. Then of two founders, one has the other in its view. That one has reported the
same view, in which it is not the first, so it cannot found later; or it has founded before, and has answered as the
peer of a cluster.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Sequence
from typing import Final

import trio

from replikv.errors import ConfigurationError
from replikv.peer.bootstrap.joining import REPORT_AFTER_S
from replikv.peer.membership.admission import EMPTY, INITIAL_MEMBERS, NAME, cluster_id_of
from replikv.peer.membership.initial_members import decode_initial_members, initial_cluster_id, initial_membership
from replikv.process.logs import get_logger
from replikv.raft.membership import Membership
from replikv.settings import Settings
from replikv.transport.base import Hello, Transport
from replikv.transport.links import Backoff
from replikv.transport.refusals import Refused

__all__ = ["ExpectBootstrap", "dns_staleness_max_s"]

VIEW: Final = "view"
INITIAL_MEMBERS_MAX: Final = 5
"""So many names and addresses fit into a hello."""
DNS_STALENESS_TIMEOUTS: Final = 4
"""The greatest age of an answer of the name service, in founding timeouts. Kubernetes keeps answers for 30 s."""


def dns_staleness_max_s(settings: Settings) -> float:
    """The assumed bound on how stale an answer of the name service is."""
    return DNS_STALENESS_TIMEOUTS * settings.founding_timeout_s


class ExpectBootstrap:
    """A process that looks for the others. It is the Receiver of a transport that only answers calls."""

    def __init__(
        self, transport: Transport, settings: Settings, own: Hello, expect: int, answered: dict[str, float]
    ) -> None:
        """``answered`` is kept between the gatherings of a process: address -> the time of its last answer."""
        self._answered = answered
        self._transport = transport
        self._settings = settings
        self._own = own
        self._expect = expect
        self._view = ""
        self._since = trio.current_time()
        self._obstacle = "no process has answered yet"
        self._log = get_logger("joining", node=own.node_id)

    @property
    def is_slow(self) -> bool:
        """Whether this takes longer than a common start of several processes."""
        return trio.current_time() >= self._since + REPORT_AFTER_S

    def diagnosis(self) -> str:
        """What this process waits for, as a sentence."""
        return f"waiting for {trio.current_time() - self._since:.1f} s to found a cluster: {self._obstacle}"

    async def discover(self, listen: str, addresses: Sequence[str], randomness: random.Random) -> Membership | None:
        """The first membership, if this process is a founder; None if there is a cluster to join.

        Raises AddressError.
        """

        async def answer(task_status: trio.TaskStatus[str]) -> None:
            await self._transport.run(self, listen=listen, settings=self._settings, task_status=task_status)

        backoff = Backoff(self._settings, randomness)
        async with trio.open_nursery() as nursery:
            await nursery.start(answer)
            while True:
                view, (hellos, silent) = self._view, await self._call_all(addresses)
                members = [hello for hello in hellos if hello.cluster_id]
                first = self._membership_naming_us(members) if members else self._try_bootstrap(hellos, silent)
                if members or first is not None:
                    break
                if self.is_slow:
                    self._log.warning("waiting to found a cluster", reason=self._obstacle)
                if view != self._view:
                    backoff.reset()
                await trio.sleep(backoff.next_delay_s())
            nursery.cancel_scope.cancel()
        return first

    @trio.lowlevel.enable_ki_protection
    async def answer_while_joining(self, transport: Transport, listen: str) -> None:
        """Answer calls once joining takes long: quorum recovery needs an answer from every listed address."""
        self._view = ""  # a process that has seen a cluster must not help to found another
        await trio.sleep(REPORT_AFTER_S)
        await transport.run(self, listen=listen, settings=self._settings)

    async def _call_all(self, addresses: Sequence[str]) -> tuple[list[Hello], list[str]]:
        """The hellos of the processes with our ``cluster_name``, and why other addresses have not answered."""
        hellos: list[Hello] = []
        silent: list[str] = []
        name = self._settings.cluster_name
        since = trio.current_time() - dns_staleness_max_s(self._settings)
        for address in [address for address, at in self._answered.items() if at < since]:
            del self._answered[address]
        known = list(self._answered)

        @trio.lowlevel.enable_ki_protection
        async def resolve(address: str) -> None:
            resolved = await self._transport.resolve(address)
            if not resolved:
                silent.append(
                    f"{address} cannot be resolved; if the name is right, it probably lists only pods that are ready,"
                    " and none is: set publishNotReadyAddresses: true on the headless Service"
                )
            for one in resolved:
                if one not in known:
                    nursery.start_soon(call, one)

        @trio.lowlevel.enable_ki_protection
        async def call(address: str) -> None:
            try:
                channel = await self._transport.call(address, self.hello(), self._settings)
            except (OSError, ConfigurationError) as exc:
                silent.append(f"{address} does not ({getattr(exc, 'strerror', None) or exc})")
                return
            self._answered[address] = trio.current_time()
            await channel.aclose()
            if (hello := channel.hello) is None:
                raise ConfigurationError("expect= needs a transport whose calls have the hello of the other side")
            if hello.cluster_id:  # joining decides whether it is the right one
                hellos.append(hello)
                nursery.cancel_scope.cancel()
            elif hello.attributes.get(NAME, "") == name:
                hellos.append(hello)

        async with trio.open_nursery() as nursery:
            for address in known:
                nursery.start_soon(call, address)
            for address in addresses:
                nursery.start_soon(resolve, address)
        return hellos, silent

    def _membership_naming_us(self, members: Sequence[Hello]) -> Membership | None:
        for hello in members:
            first = decode_initial_members(hello.attributes.get(INITIAL_MEMBERS, ""))
            record = first.members.get(self._own.node_id)
            if record and record.incarnation == self._own.incarnation and initial_cluster_id(first) == hello.cluster_id:
                return first
        return None

    def _try_bootstrap(self, hellos: Sequence[Hello], silent: Sequence[str]) -> Membership | None:
        """Take the answers of a round; the first membership if this process founds the cluster now."""
        own = self._own
        others = {hello.incarnation: hello for hello in hellos if hello.incarnation != own.incarnation}
        found = sorted([own, *others.values()], key=lambda hello: hello.node_id)
        if not silent:
            self._view = cluster_id_of([own.incarnation, *others], str(self._expect))
        differing = sorted(hello.node_id for hello in others.values() if hello.attributes.get(VIEW) != self._view)
        count = f"{len(found)} of the {self._expect} expected processes are there"
        if silent:
            self._obstacle = f"{count}; all addresses of join= must answer, but {min(silent)}"
        elif len(found) < self._expect:
            self._obstacle = (
                f"{count}: start more, and let the name in join= also list those that are not ready"
                " (publishNotReadyAddresses: true)"
            )
        elif len({hello.node_id for hello in found}) < len(found):
            self._obstacle = "two processes have the same node id: give each its own"
        elif differing:
            self._obstacle = f"{differing[0]} does not find the same processes: check its join= and expect="
        elif found[0] is not own:
            self._obstacle = f"{found[0].node_id} is to found it"
        else:
            initial_members = found[: min(self._expect, self._settings.voters_max, INITIAL_MEMBERS_MAX)]
            self._log.info("founding a cluster", members=[hello.node_id for hello in initial_members])
            return initial_membership((hello.node_id, hello.address, hello.incarnation) for hello in initial_members)
        return None

    # -- the transport's Receiver --------------------------------------------------------------------------------------

    def hello(self) -> Hello:
        """As :meth:`Receiver.hello`. It has no cluster id."""
        return dataclasses.replace(self._own, attributes={**self._own.attributes, EMPTY: "yes", VIEW: self._view})

    def admit(self, hello: Hello) -> str:  # noqa: ARG002
        """As :meth:`Receiver.admit`."""
        return f"{Refused.REJOINING}: {self._own.node_id!r} has no cluster yet: try again"

    def _ignore(self, *_: object, **__: object) -> None:
        """No peer is admitted or dialed."""

    async def _close(self, *_: object, **__: object) -> None:
        """The hello is the whole answer."""

    receive = connected = disconnected = unreachable = refused = turned_away = _ignore
    serve_channel = serve_stranger = _close
