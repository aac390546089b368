"""The SSL context of a gateway that has ``TlsFiles``, which follows their renewal."""

import contextlib
import os
import ssl
import time

import trio

from replikv.cluster.cluster import Cluster
from replikv.cluster.lowlevel import lifecycle_of
from replikv.etcd.grpc import ALPN_PROTOCOLS
from replikv.process.logs import get_logger
from replikv.process.threads import run_in_thread
from replikv.transport.certificates import Validity, format_time
from replikv.transport.renewal import OwnCertificate
from replikv.transport.tls import (
    TlsSession,
    describe_defect,
    presented_validity,
    unverifying_context,
    verify_presented,
)
from replikv.transport.tls_files import Loaded, TlsFileError, TlsFiles, load_ca, load_certificate, reloaded
from replikv.transport.wire import PeerConnectionError, RenewalNeededError

__all__ = ["GatewayCredentials", "follow_files"]


class GatewayCredentials:
    """A gateway's last good files. It shares no context with a peer that has the same ``TlsFiles``."""

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        self._loaded: Loaded | None = None

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection."""
        assert self._loaded is not None
        return self._loaded.accepting

    def reload(self) -> Loaded:
        """Implement :meth:`Credentials.reload`."""
        try:
            self._loaded = reloaded(self._files, self._loaded, _load, _objection)
        except RenewalNeededError as exc:  # unlike a peer, a gateway has nothing to serve while it waits for the key
            raise TlsFileError(str(exc)) from exc.__cause__
        return self._loaded

    async def inspect(self) -> tuple[Validity | None, PeerConnectionError | None]:
        """Implement :meth:`Credentials.inspect`. Only the dates can be judged, since the clients' trust is unknown."""
        validity = await run_in_thread(presented_validity, _session(self.context()))
        return validity, RenewalNeededError(reason) if (reason := _date_problem(validity)) else None


async def follow_files(
    cluster: Cluster, credentials: GatewayCredentials, *, task_status: trio.TaskStatus[None]
) -> None:
    """Until cancelled, reload the files, and report their problems in the log and in ``cluster.doctor()``."""
    node_id = cluster.status().node_id
    own = OwnCertificate(f"{node_id}'s etcd gateway", get_logger("etcd", node=node_id))

    async def refresh() -> None:
        with contextlib.suppress(TlsFileError):  # check() reports it
            await own.reload(credentials)
        await own.check(credentials)

    await refresh()
    gateways = lifecycle_of(cluster).registrations.gateways
    pid = os.getpid()  # a child inherits the list, but not this task
    gateways.append(findings := lambda: [*own.problems, *own.warnings()] if os.getpid() == pid else [])
    try:
        task_status.started()
        await own.watch(refresh)
    finally:
        gateways.remove(findings)


def _load(files: TlsFiles, digests: list[bytes]) -> Loaded:
    accepting, verifying = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), unverifying_context()
    load_certificate(accepting, files)
    for context in (accepting, verifying):
        load_ca(context, files)
    accepting.set_alpn_protocols(ALPN_PROTOCOLS)
    # A resumed session would skip the check of the client certificate's expiry. The option is for TLS 1.2.
    accepting.num_tickets = 0
    accepting.options |= ssl.OP_NO_TICKET
    return Loaded(digests, accepting, verifying, verifying)


def _objection(current: Loaded, new: Loaded) -> str:
    """Return why clients would accept the current certificate, but not the new one.

    The CA file is for the clients' certificates, so it speaks for ours only if it vouches for the current one. Both are
    judged by the new file, so that replacing the clients' CA always takes effect.
    """
    if _date_problem(presented_validity(_session(current.accepting))):
        return ""
    if reason := _date_problem(presented_validity(_session(new.accepting))):
        return reason
    defect = _defect(new.accepting, new.verifying)
    return describe_defect(defect) if defect and not _defect(current.accepting, new.verifying) else ""


def _defect(accepting: ssl.SSLContext, verifying: ssl.SSLContext) -> PeerConnectionError | None:
    try:
        verify_presented(_session(accepting), verifying)
    except PeerConnectionError as exc:
        return exc
    return None


def _date_problem(validity: Validity | None) -> str:
    if validity is None or validity.begin <= time.time() < validity.end:
        return ""
    return f"is valid only from {format_time(validity.begin)} to {format_time(validity.end)}"


def _session(accepting: ssl.SSLContext) -> TlsSession:
    return TlsSession(accepting, None, names=False)
