"""Bootstrap with ``expect=``, in which processes that share only a DNS name form a single cluster.

A process without data listens for connections and probes all ``join=`` addresses in rounds. Its *view* is the set of
processes that it discovered in the last round in which every address answered. Its hello carries a hash of the view.

1.  If a member of a cluster answers, the process joins that cluster. If that member's hello lists the process as an
    initial member, it becomes one.
2.  The process bootstraps a cluster if every address answered, its view contains at least ``expect`` processes, all of
    them report the same view, and its node id sorts first. The first processes in the view are the initial members.

A DNS response may be older than the previous one. A process therefore also probes the addresses that answered recently,
for as long as a response can be stale. As a result, a running process never drops out of the view.

A partition can thus only delay the bootstrap. Two clusters never form as long as DNS meets two conditions. First, once
it lists a process, it keeps listing it until the process exits. Second, each response is the complete list as of some
recent moment, so the newer of two responses includes every running process from the older one. Of any two processes
that try to bootstrap, one (A) then has the other (B) in its view. Either B reported the same view, in which it does not
sort first, so it cannot bootstrap later; or B bootstrapped earlier, and answered A as a member of a cluster.
"""

import dataclasses
import random
from collections.abc import Sequence
from typing import Final

import trio

from replikv.errors import ConfigurationError
from replikv.peer.bootstrap.joining import REPORT_AFTER_S
from replikv.peer.membership.admission import cluster_id_of
from replikv.peer.membership.description import Description
from replikv.peer.membership.initial_members import initial_cluster_id, initial_membership
from replikv.process.logs import get_logger
from replikv.raft.membership import Membership
from replikv.settings import Settings
from replikv.transport.base import Hello, Transport
from replikv.transport.links import Backoff
from replikv.transport.refusals import Refusal, Refused

__all__ = ["ExpectBootstrap", "dns_staleness_max_s"]

INITIAL_MEMBERS_MAX: Final = 5
"""The maximum number of initial members, chosen so that their names and addresses fit into a hello."""
DNS_STALENESS_TIMEOUTS: Final = 4
"""The maximum age of a DNS response, as a multiple of ``founding_timeout_s``. Kubernetes caches responses for 30 s."""


def dns_staleness_max_s(settings: Settings) -> float:
    """Return the assumed upper bound on the age of a DNS response, in seconds."""
    return DNS_STALENESS_TIMEOUTS * settings.founding_timeout_s


class ExpectBootstrap:
    """A process that is discovering its peers. It is the Receiver for a transport that only answers probes."""

    def __init__(
        self, transport: Transport, settings: Settings, own: Hello, expect: int, answered: dict[str, float]
    ) -> None:
        """``answered`` maps each address to the time of its last response, and is shared across discovery attempts."""
        self._answered = answered
        self._transport = transport
        self._settings = settings
        self._own = own
        self._description = Description.of_hello(own)
        self._expect = expect
        self._view = ""
        self._is_resolved = False  # whether every name could be resolved in the last round
        self._since = trio.current_time()
        self._obstacle = "no process has answered yet"
        self._log = get_logger("joining", node=own.node_id)

    @property
    def is_slow(self) -> bool:
        """Whether discovery is taking longer than is normal for processes that start together."""
        return trio.current_time() >= self._since + REPORT_AFTER_S

    def diagnosis(self) -> str:
        """Return a message that explains what this process is waiting for."""
        return f"waiting for {trio.current_time() - self._since:.1f} s to bootstrap a cluster: {self._obstacle}"

    async def discover(self, listen: str, addresses: Sequence[str], randomness: random.Random) -> Membership | None:
        """Return the initial membership if this process is an initial member, or None if there is a cluster to join.

        May raise AddressError.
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
        """Start answering probes if joining is slow, because quorum recovery needs every listed address to respond."""
        self._view = ""  # a process that has seen a cluster must not help to bootstrap a second one
        await trio.sleep(REPORT_AFTER_S)
        await transport.run(self, listen=listen, settings=self._settings)

    async def _call_all(self, addresses: Sequence[str]) -> tuple[list[Hello], list[str]]:
        """Probe all addresses, and return the hellos and the failure reasons.

        Only hellos from processes with this peer's ``cluster_name`` are included.
        """
        hellos: list[Hello] = []
        silent: list[str] = []
        name = self._settings.cluster_name
        since = trio.current_time() - dns_staleness_max_s(self._settings)
        for address in [address for address, at in self._answered.items() if at < since]:
            del self._answered[address]
        known = list(self._answered)
        self._is_resolved = True

        @trio.lowlevel.enable_ki_protection
        async def resolve(address: str) -> None:
            resolved = await self._transport.resolve(address)
            if not resolved:
                self._is_resolved = False
                silent.append(
                    f"{address} cannot be resolved; if the name is correct, it probably lists only ready pods, and"
                    " none is ready yet: set publishNotReadyAddresses: true on the headless Service"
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
                raise ConfigurationError("expect= needs a transport whose call() provides the remote peer's hello")
            if hello.cluster_id:  # the Joiner checks later whether this is the correct cluster
                hellos.append(hello)
                nursery.cancel_scope.cancel()
            elif (Description.of_hello(hello).cluster_name or "") == name:
                hellos.append(hello)

        async with trio.open_nursery() as nursery:
            for address in known:
                nursery.start_soon(call, address)
            for address in addresses:
                nursery.start_soon(resolve, address)
        return hellos, silent

    def _membership_naming_us(self, members: Sequence[Hello]) -> Membership | None:
        for hello in members:
            first = initial_membership(Description.of_hello(hello).initial_members)
            record = first.members.get(self._own.node_id)
            if record and record.incarnation == self._own.incarnation and initial_cluster_id(first) == hello.cluster_id:
                return first
        return None

    def _try_bootstrap(self, hellos: Sequence[Hello], silent: Sequence[str]) -> Membership | None:
        """Process one round of responses. Return the initial membership if this process should bootstrap now."""
        own = self._own
        others = {hello.incarnation: hello for hello in hellos if hello.incarnation != own.incarnation}
        found = sorted([own, *others.values()], key=lambda hello: hello.node_id)
        if not silent:
            self._view = cluster_id_of([own.incarnation, *others], str(self._expect))
        differing = sorted(hello.node_id for hello in others.values() if Description.of_hello(hello).view != self._view)
        count = f"{len(found)} of the {self._expect} expected processes are present"
        if silent:
            self._obstacle = f"{count}; all addresses of join= must answer, but {min(silent)}{self._way_out()}"
        elif len(found) < self._expect:
            self._obstacle = (
                f"{count}: start more, and make sure that the name in join= also lists pods that are not ready"
                " (publishNotReadyAddresses: true)"
            )
        elif len({hello.node_id for hello in found}) < len(found):
            self._obstacle = "two processes have the same node id: give each its own"
        elif differing:
            self._obstacle = f"{differing[0]} sees a different set of processes: check its join= and expect="
        elif found[0] is not own:
            self._obstacle = f"{found[0].node_id} is responsible for bootstrapping it"
        else:
            initial_members = found[: min(self._expect, self._settings.voters_max, INITIAL_MEMBERS_MAX)]
            self._log.info("founding a cluster", members=[hello.node_id for hello in initial_members])
            return initial_membership((hello.node_id, hello.address, hello.incarnation) for hello in initial_members)
        return None

    def _way_out(self) -> str:
        """Return advice for a rollout that is blocked by silent pods, or an empty string if none applies yet.

        Kubernetes keeps crash-looping pods until this one is ready, and recreates them if they are deleted. From here,
        they look the same as a healthy cluster behind a firewall, so the operator has to tell the two cases apart. The
        advice is withheld while the silent pods may just be starting, or be left over in a stale DNS response.
        """
        is_stuck = trio.current_time() >= self._since + dns_staleness_max_s(self._settings)
        if not (is_stuck and self._is_resolved and self._description.is_ephemeral):
            return ""
        outcome = "from the latest backup"
        if not self._description.has_backup:
            outcome = "empty, because it has no backup; those pods hold the only copy, so copy a data directory first"
        return (
            "; if any old pod is still running, or its node is unreachable, keep it and repair the network, because it"
            " may hold the data; only if 'kubectl get pods' shows that every old pod keeps crashing, and the fix needs"
            " new pods, scale the Deployment to zero and up again: that deletes the pods' data, and the cluster"
            f" restarts {outcome}"
        )

    # -- the transport's Receiver --------------------------------------------------------------------------------------

    def hello(self) -> Hello:
        """Implement :meth:`Receiver.hello`. The hello has no cluster id."""
        description = dataclasses.replace(self._description, is_empty=True, view=self._view)
        return dataclasses.replace(self._own, attributes=description.for_hello())

    def admit(self, hello: Hello) -> str:  # noqa: ARG002
        """Implement :meth:`Receiver.admit`."""
        return Refusal(Refused.REJOINING, f"{self._own.node_id!r} has no cluster yet: try again").to_wire()

    def _ignore(self, *_: object, **__: object) -> None:
        """Ignore the event, since no peer is admitted or dialed during discovery."""

    async def _close(self, *_: object, **__: object) -> None:
        """Return immediately, since a probe needs nothing beyond the hello."""

    receive = connected = disconnected = unreachable = refused = turned_away = _ignore
    serve_channel = serve_stranger = _close
