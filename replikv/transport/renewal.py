"""Follows the renewal of certificates: reloads our own files, and tracks when each member's certificate expires."""

import contextlib
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, Protocol

import trio

from replikv.process.logs import Logger, get_logger
from replikv.process.threads import run_in_thread
from replikv.transport.base import Hello
from replikv.transport.certificates import Validity, expiry_warning, format_time
from replikv.transport.connection import Connection
from replikv.transport.refusals import Refused
from replikv.transport.tls import TlsContexts, describe_defect, is_from_unknown_issuer
from replikv.transport.tls_files import Loaded, TlsFileError, WorseFilesError
from replikv.transport.wire import PeerConnectionError, RenewalNeededError

__all__ = ["Credentials", "OwnCertificate", "RenewalWatch"]

RELOAD_INTERVAL_S: Final = 5.0
"""How often our own files and certificate are checked."""

LOAD_GRACE_S: Final = 10.0
"""How long the files may be unloadable before that is reported. A renewal replaces them one after the other."""

PROBE_INTERVAL_S: Final = 15.0
"""How often to connect to a member whose certificate expires soon, to find out whether it has a new one. An open
connection only shows the certificate with which it began."""

LOG_INTERVAL_S: Final = 3600.0
"""How often the expiry of one certificate is logged."""

REJECTION_S: Final = 120.0
"""How long a failed handshake counts as evidence against our certificate. Rejected peers redial more often."""


class Credentials(Protocol):
    """The contexts of a peer or a gateway."""

    def reload(self) -> Loaded | None:
        """Load the files if they have changed, or return None if there are none. Blocks. See ``reloaded``."""
        ...

    async def inspect(self) -> tuple[Validity | None, PeerConnectionError | None]:
        """Return the validity of the certificate in use, and the error with which its owner rejects it, if any."""
        ...


class OwnCertificate:
    """Reloads the files of one peer or gateway, and knows what is wrong with them."""

    def __init__(self, owner: str, log: Logger) -> None:
        self.owner, self.log = owner, log
        self.validity: Validity | None = None
        """That of the certificate in use."""
        self.is_rejected = False
        """Whether new connections are known to fail because of the certificate in use."""
        self.problems: tuple[str, ...] = ()
        """The findings that come before all others. Can be read from any thread."""
        self._loaded: Loaded | None = None
        self._reloads = 0
        self._load_failure, self._report_from = "", math.inf
        self._defect: PeerConnectionError | None = None
        self._has_passed = False
        self._inspected_at = self._failed_at = self._logged_at = -math.inf
        self._limiter = trio.CapacityLimiter(1)  # a hung file system then costs only one thread

    async def reload(self, credentials: Credentials) -> None:
        """Load the files if they have changed. Raises TlsFileError or RenewalNeededError, keeping the old ones."""
        try:
            loaded = await run_in_thread(credentials.reload, limiter=self._limiter, abandon_on_cancel=True)
        except WorseFilesError as exc:
            self._load_failure = f"{exc}; correct the files before the next restart, which would use them"
            self._report_from = -math.inf
        except (TlsFileError, RenewalNeededError) as exc:
            self._load_failure = str(exc)
            self._report_from = min(self._report_from, trio.current_time() + LOAD_GRACE_S)
            raise
        else:
            if loaded is not self._loaded:
                self._reloads += self._loaded is not None or bool(self._load_failure)
                self._loaded, self._inspected_at = loaded, -math.inf
            self._load_failure, self._report_from = "", math.inf

    async def check(self, credentials: Credentials) -> None:
        """Look at the certificate in use, unless that has just been done, and log the findings."""
        if trio.current_time() >= self._inspected_at + RELOAD_INTERVAL_S / 2:
            self.validity, self._defect = await credentials.inspect()
            self._has_passed |= self._defect is None
            if self._inspected_at == -math.inf and self._reloads:
                expires = "unknown" if self.validity is None else format_time(self.validity.end)
                self.log.info("TLS files reloaded", owner=self.owner, expires=expires, reloads=self._reloads)
            self._inspected_at = trio.current_time()
        self._diagnose()
        if (reason := self._expiry()) and trio.current_time() >= self._logged_at + LOG_INTERVAL_S:
            self._logged_at = trio.current_time()
            self.log.bind(reason=reason).warning("certificate expires", owner=self.owner)

    def report_unloaded(self) -> None:
        """Report that there are no good files to fall back on."""
        self.is_rejected = True
        self._report(f"{self.owner} cannot connect to other peers, because {self._load_failure}")

    def explains(self, error: BaseException) -> bool:
        """Note a failed handshake, and return whether it is due to a certificate that we reject too."""
        if self._defect is None or not isinstance(error, PeerConnectionError) or error.code is not Refused.CERTIFICATE:
            return False
        self._failed_at = trio.current_time()
        self._diagnose()
        return True

    def note_inbound_failure(self, error: BaseException) -> None:
        """Like :meth:`explains`. Any program can dial us and fail, so only our own dials show that a CA is wrong."""
        if self._defect is not None and not is_from_unknown_issuer(self._defect):
            self.explains(error)

    def warnings(self) -> list[str]:
        """Return the warning about an approaching expiry, if one is due. Thread-safe."""
        reason = self._expiry()
        return [reason] if reason and reason not in self.problems else []

    @trio.lowlevel.enable_ki_protection
    async def watch(self, refresh: Callable[[], Awaitable[None]]) -> None:
        """Until cancelled, call ``refresh``, which reloads and checks."""
        while True:
            await trio.sleep(RELOAD_INTERVAL_S)
            with contextlib.suppress(TlsFileError):  # the files were readable at startup, and may be again
                await refresh()

    def _expiry(self) -> str | None:
        validity = self.validity
        return None if validity is None else expiry_warning(self.owner, validity, time.time())

    def _diagnose(self) -> None:
        rejection = self._rejection()
        self.is_rejected = bool(rejection)
        kept = f"{self.owner} keeps using its previous TLS files: {self._load_failure}"
        is_due = trio.current_time() >= self._report_from
        self._report(rejection, kept if is_due else "")

    def _rejection(self) -> str:
        if self.validity is not None and self.validity.end <= time.time():
            return self._expiry() or ""
        if isinstance(self._defect, RenewalNeededError):
            return f"the certificate of {self.owner} or of its CA has expired or is not valid yet: renew it"
        # Peers need not trust their own certificates, so one that never did waits until a handshake fails.
        if self._defect is not None and (self._has_passed or trio.current_time() < self._failed_at + REJECTION_S):
            return (
                f"{self.owner} rejects its own certificate, which {describe_defect(self._defect)}, so new connections"
                " fail: replace the certificate, or correct the CA file"
            )
        return ""

    def _report(self, *problems: str) -> None:
        self.problems = tuple(filter(None, problems))
        for reason in self.problems:
            if reason != self._expiry():  # which has its own event
                self.log.warning("certificate cannot be used", reason=reason)


class _PeerCredentials(NamedTuple):
    tls: TlsContexts
    hello: Hello

    def reload(self) -> Loaded | None:
        return self.tls.reload(self.hello)

    async def inspect(self) -> tuple[Validity | None, PeerConnectionError | None]:
        return await self.tls.inspect(self.hello)


class RenewalWatch:
    """The state of the certificates that one transport uses and sees."""

    def __init__(self) -> None:
        self.own = OwnCertificate("", get_logger("transport"))
        self._validities: dict[str, Validity] = {}
        """Maps each other member to the validity period of its latest certificate."""
        self._logged_at: dict[str, float] = {}

    async def reload(self, tls: TlsContexts, hello: Hello, *, may_wait: bool = True) -> None:
        """Load the files, if there are any and they have changed, and check the certificate.

        Raises TlsFileError only if there are no last good files. Even then, a certificate and key that do not match
        are taken for an unfinished renewal if ``may_wait`` is true, and merely make connections fail.
        """
        own, credentials = self.own, _PeerCredentials(tls, hello)
        own.owner, own.log = hello.node_id, own.log.bind(node=hello.node_id)
        try:
            if tls.files is not None:
                await own.reload(credentials)
        except (TlsFileError, RenewalNeededError) as exc:
            if not tls.is_loaded:
                tls.unloaded_reason = str(exc)
                if not (may_wait and isinstance(exc, RenewalNeededError)):
                    raise TlsFileError(str(exc)) from exc.__cause__
                own.report_unloaded()
                return
        await own.check(credentials)

    @trio.lowlevel.enable_ki_protection
    async def watch_own(self, tls: TlsContexts, hello: Callable[[], Hello]) -> None:
        """Reload and check this peer's credentials until cancelled."""
        await self.own.watch(lambda: self.reload(tls, hello()))

    @trio.lowlevel.enable_ki_protection
    async def watch_others(self, probe: Callable[[str], Awaitable[None]]) -> None:
        """Until cancelled, call ``probe`` for each member whose certificate is, or is about to be, reported."""
        while True:
            await trio.sleep(PROBE_INTERVAL_S)
            async with trio.open_nursery() as nursery:
                for owner, validity in self._validities.items():
                    self._log_expiry(owner)
                    if expiry_warning(owner, validity, time.time() + 2 * PROBE_INTERVAL_S):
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
        return [*self.own.problems, *self.own.warnings(), *filter(None, expiring)]

    def _log_expiry(self, owner: str) -> None:
        reason = expiry_warning(owner, self._validities[owner], time.time())
        if reason is not None and trio.current_time() >= self._logged_at.get(owner, -math.inf) + LOG_INTERVAL_S:
            self._logged_at[owner] = trio.current_time()
            self.own.log.bind(reason=reason).warning("certificate expires", owner=owner)
