"""Joins a running cluster (thesis 4.2.1).

The joining peer sends a request to any member. That member asks the leader to add the peer as a learner, and then sends
a snapshot over the same channel. The snapshot's membership already includes the new peer. From there the peer starts up
as it would after a restart, and receives later entries through normal log replication.

Before sending the request, the peer probes all addresses concurrently. Unresponsive addresses therefore cause no delay,
and the hellos reveal which addresses belong to a different cluster.

The peer keeps the same incarnation throughout the join, so the cluster still recognizes it after a crash.
"""

import dataclasses
import itertools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import trio

from replikv.errors import (
    AuthenticationError,
    ConfigurationError,
    RemovedError,
    UpgradeRequiredError,
    WrongClusterError,
)
from replikv.machine.replica import Replica
from replikv.peer.membership.admission import may_be_member, name_mismatch_reason, replaced_reason
from replikv.peer.membership.description import Description
from replikv.peer.membership.messages import (
    Accepted,
    Answer,
    ChangeRequest,
    Denial,
    Denied,
    JoinRequest,
    Request,
    decode_answer,
    decode_request,
    encode_answer,
    encode_request,
)
from replikv.peer.network.protocol import MalformedFrameError
from replikv.peer.releases import release_refusal
from replikv.peer.snapshots.channel import TransferError
from replikv.peer.snapshots.receiving import receive_initial_snapshot
from replikv.peer.snapshots.references import ReferenceLoader, is_reference
from replikv.peer.snapshots.taking import call_storage
from replikv.process.logs import Logger, get_logger
from replikv.settings import Settings
from replikv.storage.base import Identity, Storage, StorageFullError
from replikv.transport.base import Channel, Hello, Transport
from replikv.transport.refusals import Refusal, Refused
from replikv.transport.wire import RenewalNeededError, is_rejection

__all__ = ["Joiner", "serve_joiner"]

ID_IN_USE_TIMEOUTS: Final = 2
"""How long a joining peer keeps retrying while its node id is in use, as a multiple of the connect timeout. The members
may not have noticed yet that the peer's previous process exited, because a connection to a vanished host takes one
connect timeout to fail. A worker waits one more, so that it reports the error of its host's peer, if that has one."""

REPORT_AFTER_S: Final = 3.0
"""How long a joining peer waits before it logs a warning. Processes that start together need about this long."""

STRAGGLER_WAIT_S: Final = 0.25
"""How long to wait for the remaining addresses after the first response (as in RFC 8305). Doubles every round."""

FULL_PAUSE_MAX_S: Final = 16.0
"""The maximum backoff after a snapshot could not be stored because the disk was full."""

_HINT: Final = "; join= needs a running cluster: to bootstrap one, pass members= or expect="


class Joiner:
    """Runs the join protocol for a peer that is not a member yet."""

    def __init__(
        self,
        transport: Transport,
        settings: Settings,
        *,
        node_id: str,
        address: str,
        listen: str,
        description: Description,
        cluster_id: str = "",
        recognizes: Callable[[Hello], bool] | None = None,
        previous_incarnation: str = "",
        outdated_reason: str = "",
        loader: ReferenceLoader | None = None,
    ) -> None:
        """Create a joiner. If ``recognizes`` is given, only the peers for which it returns true are contacted.

        This ensures that a rejoining peer returns to its own cluster. ``previous_incarnation`` is given when the local
        data is too old to recognize every member. Unrecognized peers are then contacted too, but the request is valid
        only if their membership records that incarnation. Every peer that knows its cluster's origin (a unique id)
        enforces this condition. A worker passes ``loader``, to get its state from its host's data directory.
        """
        self._loader = loader
        self.loaded: Replica | None = None
        """After a successful join, the state of the storage's snapshot if that snapshot came by reference."""
        self.rejection: AuthenticationError | None = None
        """Set if no address accepted this peer's credentials in the last round, and at least one rejected them."""
        self.awaits_renewal = False
        """Whether a certificate has expired or is being replaced, and no address has accepted this peer since."""
        self._previous_incarnation = previous_incarnation
        self._recognizes = recognizes
        self._reason_suffix = f" ({outdated_reason})" if outdated_reason else ""
        self._is_outdated = bool(outdated_reason)
        self._transport = transport
        self._settings = settings
        self._node_id = node_id
        self._address = address
        self._listen = listen
        self._description = description
        self._cluster_id = cluster_id
        self._since = trio.current_time()
        self._pause_s = settings.reconnect_delay_s
        # Maps each address to its last response.
        self._answers: dict[str, Denied] = {}
        self._found_peer_with_data = False
        self._is_accepted = False
        """Whether a member has accepted the current request, so that only the state is missing."""
        self._has_warned = False
        """Whether a warning that this peer is waiting has been logged."""
        self._log = get_logger("joining", node=node_id)

    @property
    def is_slow(self) -> bool:
        """Whether joining is taking, or will take, longer than is normal for processes that start together."""
        return self.awaits_renewal or trio.current_time() >= self._since + REPORT_AFTER_S

    @property
    def is_id_in_use(self) -> bool:
        """Whether a leader has reported that another process runs under this peer's node id."""
        return any(answer.code is Refused.NODE_ID for answer in self._answers.values())

    def diagnosis(self) -> str:
        """Return a message that explains what this peer is waiting for."""
        seconds = trio.current_time() - self._since
        step = "loading the state" if self._is_accepted else self._waiting_for() or "no member has answered yet"
        return f"joining for {seconds:.1f} s{self._reason_suffix}: {step}"

    def _waiting_for(self) -> str:
        """Return the latest denial reason, preferring denials from members that know the cluster's state."""
        if self.rejection is not None:
            return str(self.rejection)
        answers = [*self._answers.values()]
        members = [answer for answer in answers if answer.denial is not Denial.ELSEWHERE]
        return (members or answers)[-1].reason if answers else ""

    async def join(
        self, storage: Storage, addresses: Callable[[], Sequence[str]], *, wait_for_cluster: bool = True
    ) -> None:
        """Try each address in turn until a member accepts this peer and sends a snapshot.

        On success, ``storage`` is initialized and any data from a former membership is deleted. Retries continue until
        the join succeeds, is rejected, or is cancelled. Cancellation leaves the storage unchanged or empty. If
        ``wait_for_cluster`` is false, this method also returns when no peer with data responds.

        Raises:
            WrongClusterError: the node id is in use, its disk was lost, or the addresses lead to a different cluster.
            RemovedError: this peer's data is outdated, and another host has taken its node id.
            AuthenticationError: every address responds, but none accepts our secret or certificate. A worker or a
                former member instead waits for an expired certificate to be renewed.
            ConfigurationError: an address or another part of the request is invalid.
            UpgradeRequiredError: the cluster uses commands that this program does not support.
            StorageError: this peer's disk failed.
        """
        incarnation = await call_storage(storage, storage.draw_incarnation)
        hello = Hello(
            cluster_id=self._cluster_id,
            node_id=self._node_id,
            incarnation=incarnation,
            address=self._address,
            attributes=self._description.for_hello(),
        )
        if self._loader is not None and not self._cluster_id:
            await self._loader.host.wait_listening(self._transport, hello, self._settings)
        timeouts = ID_IN_USE_TIMEOUTS + (self._loader is not None)
        retry_id_until = trio.current_time() + timeouts * self._settings.connect_timeout_s
        straggler_wait_s, full = STRAGGLER_WAIT_S, ""
        while True:
            chosen = await self._choose(addresses(), hello, straggler_wait_s)
            for address in chosen:
                longest_s = self._settings.reconnect_delay_max_s
                try:
                    denied = await self._request_join(address, storage, hello)
                except StorageFullError as exc:
                    # Keep the first message. Later ones name different files, so each would be logged as a new problem.
                    full = full or str(exc)
                    denied, longest_s = Denied(Denial.LATER, full), FULL_PAUSE_MAX_S
                if denied is None:
                    return
                self._handle_denial(address, denied, retry_id_until)
                await self._pause(longest_s)
            if not chosen:
                await self._pause(self._settings.reconnect_delay_max_s)
            if not (wait_for_cluster or self._found_peer_with_data):
                return
            straggler_wait_s = min(2 * straggler_wait_s, self._settings.connect_timeout_s)

    async def _pause(self, longest_s: float) -> None:
        await trio.sleep(min(self._pause_s, longest_s))
        self._pause_s = min(2 * self._pause_s, longest_s)

    async def _choose(self, addresses: Sequence[str], hello: Hello, straggler_wait_s: float) -> list[str]:
        """Return the addresses to try in this round. May raise AuthenticationError or WrongClusterError."""
        found = await self._call_all(addresses, hello, straggler_wait_s)
        self._answers = {address: denied for address, denied in self._answers.items() if address in found}
        self._check_credentials(list(found.values()))
        self._found_peer_with_data = any(
            not isinstance(one, Exception) and not (one and Description.of_hello(one).is_empty)
            for one in found.values()
        )
        own = self._description
        hint = "" if self._cluster_id or own.is_permanent_learner or own.may_replace else _HINT
        chosen, foreign = {}, []
        for address, answer in found.items():
            if isinstance(answer, Exception):
                self._record_denial(address, _unreachable(answer, "" if is_rejection(answer) else hint))
            elif (reason := self._other_cluster(answer)) is not None:
                foreign.append(f"{address} refused {self._node_id}: {reason}")
                self._record_denial(address, Denied.of(Denial.ELSEWHERE, reason))
            elif (denied := _unsupported(answer)) is not None:
                self._record_denial(address, denied)
            else:
                chosen[address] = "" if answer is None else Description.of_hello(answer).origin or ""
        if foreign and not chosen and self._recognizes is None and (len(foreign) == len(found) or self.is_slow):
            raise WrongClusterError(foreign[0])
        if self._recognizes is not None:
            return list(chosen)
        return self._of_one_cluster(chosen)

    def _check_credentials(self, answers: Sequence[Hello | Exception | None]) -> None:
        """Update :attr:`rejection`. Raises AuthenticationError if there is no point in retrying."""
        errors = [answer for answer in answers if isinstance(answer, Exception)]
        rejections = [error for error in errors if is_rejection(error)] if len(errors) == len(answers) else []
        renewals = [error for error in rejections if isinstance(error.__cause__, RenewalNeededError)]
        # The files are replaced one by one and host by host, so a renewal can pass through other rejections.
        self.awaits_renewal = bool(renewals) or (self.awaits_renewal and len(errors) == len(answers))
        reason = _unreachable((renewals or rejections)[-1]).reason if rejections else ""
        self.rejection = AuthenticationError(reason) if reason else None
        is_outage = self.awaits_renewal and (self._loader is not None or bool(self._cluster_id))
        if rejections and all(isinstance(error, AuthenticationError) for error in errors) and not is_outage:
            raise errors[-1]

    def _of_one_cluster(self, origins: Mapping[str, str]) -> list[str]:
        """Return the addresses if they all belong to one cluster, or else an empty list.

        A peer without data has no way to choose between clusters.
        """
        clusters = {origin: address for address, origin in origins.items() if origin}
        if len(clusters) <= 1:
            return sorted(origins, key=lambda address: not origins[address])
        reason = (
            f"{' and '.join(clusters.values())} belong to different clusters: correct join= and members=, or stop the"
            " peers of the other cluster"
        )
        self._record_denial(next(iter(origins)), Denied(Denial.LATER, reason))
        return []

    def _other_cluster(self, theirs: Hello | None) -> Refusal | None:
        """Return the reason not to join through the peer that sent this hello, or None."""
        if theirs is None:
            return None  # the transport does not expose the hello, so leave the check to the members
        if self._recognizes is not None:
            checks = theirs.cluster_id == self._cluster_id and Description.of_hello(theirs).origin
            known = self._recognizes(theirs) or bool(self._previous_incarnation and checks)
        elif self._cluster_id:
            known = theirs.cluster_id == self._cluster_id
        else:
            name, other = self._settings.cluster_name, Description.of_hello(theirs).cluster_name
            return name_mismatch_reason(self._node_id, name, other) if name and other and name != other else None
        if known:
            return None
        return Refusal(
            Refused.CLUSTER,
            f"{theirs.node_id!r} at {theirs.address} is not a known member of the cluster that"
            f" {self._node_id!r} belongs to: check join=, data_dir and the addresses",
        )

    async def _call_all(
        self, addresses: Sequence[str], hello: Hello, straggler_wait_s: float
    ) -> dict[str, Hello | Exception | None]:
        """Probe all addresses and map each to its hello or error. One host name may resolve to many peers."""
        resolved: dict[str, Sequence[str]] = dict.fromkeys(addresses, ())
        answers: dict[str, Hello | Exception | None] = {}

        @trio.lowlevel.enable_ki_protection
        async def resolve(address: str) -> None:
            resolved[address] = await self._transport.resolve(address) or [address]
            for one in resolved[address]:
                if one not in answers and one != self._address:
                    answers[one] = TimeoutError(f"{one} has not answered yet")
                    nursery.start_soon(call, one)

        @trio.lowlevel.enable_ki_protection
        async def call(address: str) -> None:
            try:
                channel = await self._transport.call(address, hello, self._settings)
            except (OSError, ConfigurationError) as exc:
                answers[address] = exc
                return
            theirs = answers[address] = channel.hello
            if theirs is not None and theirs.node_id == self._node_id and Description.of_hello(theirs).is_rejoining:
                answers[address] = OSError(f"{address} leads to this peer itself")
            elif theirs is not None and not theirs.cluster_id:
                answers[address] = OSError(f"{address} is waiting for more processes to bootstrap a cluster")
            elif self._other_cluster(theirs) is None and _unsupported(theirs) is None:
                nursery.cancel_scope.deadline = min(
                    nursery.cancel_scope.deadline, trio.current_time() + straggler_wait_s
                )
            await channel.aclose()

        async with trio.open_nursery() as nursery:
            for address in resolved:
                nursery.start_soon(resolve, address)
        return {one: answers[one] for several in resolved.values() for one in several if one in answers}

    def _handle_denial(self, address: str, denied: Denied, retry_id_until: float) -> None:
        """Raise an error if the denial is permanent, and record it otherwise."""
        if denied.denial is Denial.INVALID:
            raise ConfigurationError(denied.reason)
        if denied.denial is Denial.VERSION:
            raise UpgradeRequiredError(f"{address} refused {self._node_id}: {denied.reason}")
        retry_id = denied.code is Refused.NODE_ID and trio.current_time() < retry_id_until
        if denied.denial is Denial.IDENTITY and not retry_id:
            if denied.code is Refused.REMOVED:
                raise RemovedError(f"{address} refused {self._node_id}: {denied.reason}")
            # A leader cannot tell by the address if the successor has taken that too. One of 0.7.0 does not try.
            if denied.code is Refused.NODE_ID and self._is_outdated:
                raise RemovedError(f"{address} refused {self._node_id}: {replaced_reason(self._node_id)}")
            raise WrongClusterError(f"{address} refused {self._node_id}: {denied.reason}")
        self._record_denial(address, denied)

    def _record_denial(self, address: str, denied: Denied) -> None:
        self._answers.pop(address, None)
        self._answers[address] = denied
        if self.is_slow and denied.reason == self._waiting_for():
            self._has_warned = True
            self._log.warning("waiting to join", asked=address, reason=denied.reason)

    async def _request_join(self, address: str, storage: Storage, hello: Hello) -> Denied | None:
        """Send one join request. Return the denial, or None if this peer became a member."""
        incarnation, loader = hello.incarnation, self._loader
        position = 0 if loader is None else loader.replica.position
        offer = self._description
        if loader is not None and loader.is_usable:
            offer = dataclasses.replace(offer, worker_of=loader.host.node_id, replays=loader.can_replay)
            hello = dataclasses.replace(hello, attributes=offer.for_hello())
        try:
            channel = await self._transport.call(address, hello, self._settings)
        except (OSError, ConfigurationError) as exc:
            return _unreachable(exc)
        try:
            if (refusal := self._other_cluster(channel.hello)) is not None:
                return Denied.of(Denial.ELSEWHERE, refusal)
            if (denied := _unsupported(channel.hello)) is not None:
                return denied
            asked = self._description
            if self._previous_incarnation and not (
                self._recognizes and channel.hello and self._recognizes(channel.hello)
            ):
                asked = dataclasses.replace(asked, previous_incarnation=self._previous_incarnation)
            request = JoinRequest(self._node_id, incarnation, self._address, self._cluster_id, asked.encode())
            await channel.send(encode_request(request))
            with trio.fail_after(self._settings.request_timeout_s + self._settings.connect_timeout_s):
                answer = decode_answer(await channel.receive())
            if isinstance(answer, Denied):
                return answer
            self._is_accepted = True
            self._log.info("joining", asked=address, cluster=answer.cluster_id)
            if storage.identity is not None:
                # The old data is no longer needed, because the cluster has committed this peer as a new member.
                await call_storage(storage, storage.clear)
            snapshot = await receive_initial_snapshot(channel, storage)
            if not may_be_member(snapshot.membership, self._node_id, incarnation):
                # A joining peer is silent, so the leader removes it if the snapshot is delayed for long enough. It may
                # also have been replaced, even by a delayed request from an earlier process that is long gone.
                await call_storage(storage, storage.clear)
                raise TransferError("this peer was removed or replaced before its snapshot was taken")
            if loader is not None:
                self.loaded = await _resolve(loader, storage, snapshot.index, position, offer.replays)
            identity = Identity(answer.cluster_id, self._node_id, incarnation, self._address, self._listen)
            await call_storage(storage, storage.initialize, identity, snapshot)
        except (
            trio.BrokenResourceError,
            trio.EndOfChannel,
            trio.TooSlowError,
            MalformedFrameError,
            TransferError,
        ) as exc:
            return Denied(Denial.UNKNOWN, f"joining via {address} was interrupted: {str(exc) or type(exc).__name__}")
        finally:
            self._is_accepted = False
            await channel.aclose()
        names = {Description.of(record).cluster_name for record in snapshot.membership.members.values()}
        names.add(None if channel.hello is None else Description.of_hello(channel.hello).cluster_name)
        if not self._settings.cluster_name and (name := max(filter(None, names), default="")):
            reason = f"set Settings.cluster_name to {name!r}, so that this peer cannot join another cluster by mistake"
            self._log.warning("joined without a cluster name", reason=reason)
        log = self._log.bind(cluster=answer.cluster_id, index=snapshot.index)
        (log.warning if self._has_warned else log.info)("joined")  # match the level of the "waiting to join" line
        return None


async def _resolve(
    loader: ReferenceLoader, storage: Storage, index: int, position: int, replays: bool
) -> Replica | None:
    """Return the state of the snapshot that a worker has just received, or None if that is not a reference.

    ``position`` is that of the worker's replica when it sent its request. Raises TransferError, and clears the storage,
    if the worker has to ask again.
    """
    try:
        with storage.open_snapshot(index) as (_, chunks):
            first = next(chunks, b"")
            loaded = (
                await loader.load(itertools.chain([first], chunks), replays=replays) if is_reference(first) else None
            )
        if loader.replica.position != position:
            # The snapshot covers everything that was committed before the request, but the copy may be newer.
            raise TransferError("this worker has begun to serve a copy of its host's state in the meantime")
    except TransferError:
        storage.clear()  # otherwise this snapshot would outrank a later one with a lower index
        raise
    return loaded


def _unsupported(theirs: Hello | None) -> Denied | None:
    """Return a denial if the member is too old to ask. It would add this peer, which would then refuse to talk to it.

    This peer waits instead of failing, so that a reloaded worker can take over from the old one.
    """
    reason = None if theirs is None else release_refusal(theirs.node_id, Description.of_hello(theirs))
    return None if reason is None else Denied.of(Denial.LATER, reason)


def _unreachable(error: Exception, hint: str = "") -> Denied:
    return Denied(Denial.ELSEWHERE, (getattr(error, "strerror", None) or str(error)) + hint)


async def serve_joiner(
    channel: Channel,
    submit: Callable[[Request, float], Awaitable[Answer]],
    deadline: float,
    send_snapshot: Callable[[Channel, str, int], Awaitable[None]],
    log: Logger,
) -> None:
    """Ask the leader to add a joining peer, then send that peer a snapshot in which it is a member.

    The request must arrive before the deadline, because only a few callers are served concurrently.
    ``send_snapshot(channel, node_id, index)`` sends a snapshot that covers at least ``index``. May raise trio's
    resource errors.
    """
    try:
        with trio.fail_at(deadline):
            request = decode_request(await channel.receive())
    except MalformedFrameError, trio.TooSlowError:
        return
    if isinstance(request, ChangeRequest):
        return  # only members may request changes
    if isinstance(request, JoinRequest):
        log.info("join request received", newcomer=request.node_id, address=request.address)
    answer = await submit(request, deadline)
    await channel.send(encode_answer(answer))
    if isinstance(answer, Accepted) and isinstance(request, JoinRequest):
        await send_snapshot(channel, request.node_id, answer.index)
