"""Follows the renewal of certificates: reloads this peer's files, and tracks when each member's certificate expires."""

import contextlib
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from replikv.errors import ConfigurationError
from replikv.process.logs import get_logger
from replikv.process.threads import run_in_thread
from replikv.transport.addresses import parse_address
from replikv.transport.base import Hello
from replikv.transport.certificates import Validity, expiry_warning
from replikv.transport.connection import Connection
from replikv.transport.tls import TlsContexts, complete_handshake
from replikv.transport.tls_files import TlsFileError
from replikv.transport.wire import PeerConnectionError, RenewalNeededError

__all__ = ["RenewalWatch"]

RELOAD_INTERVAL_S: Final = 5.0
"""How often this peer's files and certificate are checked."""

LOAD_GRACE_S: Final = 10.0
"""How long the files may be unusable before that is reported. A renewal replaces them one after the other."""

PROBE_INTERVAL_S: Final = 15.0
"""How often to connect to a member whose certificate expires soon, to find out whether it has a new one. An open
connection only shows the certificate with which it began."""

LOG_INTERVAL_S: Final = 3600.0
"""How often the expiry of one certificate is logged."""


class RenewalWatch:
    """The state of the certificates that one transport uses and sees."""

    def __init__(self) -> None:
        self._node_id = ""
        self._validities: dict[str, Validity] = {}
        """Maps each node id, including our own, to the validity period of its latest certificate."""
        self._logged_at: dict[str, float] = {}
        self._load_failure, self._failing_since = "", math.inf
        self._own_problem = ""
        self._limiter = trio.CapacityLimiter(1)  # a hung file system then costs only one thread
        self._log = get_logger("transport")

    async def reload(self, tls: TlsContexts, *, may_wait: bool = True) -> None:
        """Load the files, if there are any and they have changed.

        Raises TlsFileError only if there are no last good files. Even then, a certificate and key that do not match
        are taken for an unfinished renewal if ``may_wait`` is true, and merely make connections fail.
        """
        if (files := tls.files) is None:
            return
        try:
            await run_in_thread(files._reload, limiter=self._limiter, abandon_on_cancel=True)
        except (TlsFileError, RenewalNeededError) as exc:
            if not tls.is_loaded and not (may_wait and isinstance(exc, RenewalNeededError)):
                raise TlsFileError(str(exc)) from exc.__cause__
            self._load_failure = tls.unloaded_reason = str(exc)
            self._failing_since = min(self._failing_since, trio.current_time())
        else:
            self._load_failure, self._failing_since = "", math.inf

    @trio.lowlevel.enable_ki_protection
    async def watch_own(self, tls: TlsContexts, hello: Callable[[], Hello]) -> None:
        """Check this peer's credentials until cancelled."""
        self._node_id = hello().node_id
        self._log = self._log.bind(node=self._node_id)
        while True:
            self._own_problem = await self._check_own(tls, hello().address)
            if self._own_problem:
                self._log.warning("certificate cannot be used", reason=self._own_problem)
            for owner in self._validities:
                self._log_expiry(owner)
            await trio.sleep(RELOAD_INTERVAL_S)
            with contextlib.suppress(TlsFileError):  # the files were readable at startup, and may be again
                await self.reload(tls)

    async def _check_own(self, tls: TlsContexts, address: str) -> str:
        """Record the validity of our certificate, and return any problem other than an approaching expiry."""
        if not tls.is_loaded:
            return f"{self._node_id} cannot connect to other peers, because {self._load_failure}"
        previous, problem = self._validities.get(self._node_id), ""
        try:
            # The sessions are created here, because an application on trio changes its contexts in this thread.
            own = await run_in_thread(complete_handshake, tls.accept(), tls.dial(parse_address(address).host))
        except ConfigurationError:
            pass  # we have no address, so no peer can dial us
        except PeerConnectionError as exc:
            # Peers need not trust their own certificates, so an initial failure counts only if it is about the date.
            if isinstance(exc, RenewalNeededError) and (previous is None or previous.end > time.time()):
                problem = f"the certificate of {self._node_id} or of its CA has expired or is not valid yet: renew it"
            elif previous is not None and not isinstance(exc, RenewalNeededError):
                problem = f"{self._node_id} rejects its own certificate, so new connections may fail: {exc}"
        else:
            self._validities[self._node_id] = own
        if trio.current_time() >= self._failing_since + LOAD_GRACE_S:
            return f"{self._node_id} keeps using its previous TLS files: {self._load_failure}"
        return problem

    @trio.lowlevel.enable_ki_protection
    async def watch_others(self, probe: Callable[[str], Awaitable[None]]) -> None:
        """Until cancelled, call ``probe`` for each member whose certificate is, or is about to be, reported."""
        while True:
            await trio.sleep(PROBE_INTERVAL_S)
            async with trio.open_nursery() as nursery:
                for owner, validity in self._validities.items():
                    if owner != self._node_id and expiry_warning(owner, validity, time.time() + 2 * PROBE_INTERVAL_S):
                        nursery.start_soon(probe, owner)

    def record(self, node_id: str, connection: Connection) -> None:
        """Record the certificate that a member has just presented."""
        if (validity := connection.validity()) is not None:
            self._validities[node_id] = validity
            self._log_expiry(node_id)

    def forget(self, node_id: str) -> None:
        """Stop reporting a member's certificate."""
        self._validities.pop(node_id, None)
        self._logged_at.pop(node_id, None)

    def findings(self) -> list[str]:
        """Return the problems for ``doctor()``."""
        now = time.time()
        expiring = (expiry_warning(owner, validity, now) for owner, validity in sorted(self._validities.items()))
        return list(filter(None, [self._own_problem, *expiring]))

    def _log_expiry(self, owner: str) -> None:
        reason = expiry_warning(owner, self._validities[owner], time.time())
        if reason is not None and trio.current_time() >= self._logged_at.get(owner, -math.inf) + LOG_INTERVAL_S:
            self._logged_at[owner] = trio.current_time()
            self._log.bind(reason=reason).warning("certificate expires", owner=owner)
