"""TLS credentials in files that are replaced at run time, and the environment variables that name those files."""

import hashlib
import os
import ssl
import stat
from collections.abc import Mapping
from typing import Final, NamedTuple

from replikv.errors import AuthenticationError, ConfigurationError
from replikv.process.variables import parse_boolean
from replikv.transport.refusals import CERTIFICATE
from replikv.transport.wire import RenewalNeededError

__all__ = ["TlsFileError", "TlsFiles", "TlsVariables", "without_tls_variables"]

FILE_VARIABLES: Final = ("REPLIKV_TLS_CERT", "REPLIKV_TLS_KEY", "REPLIKV_TLS_CA")
NAMES_VARIABLE: Final = "REPLIKV_TLS_NAMES"
CHECK_HOSTNAME_VARIABLE: Final = "REPLIKV_TLS_CHECK_HOSTNAME"
VARIABLES: Final = (*FILE_VARIABLES, NAMES_VARIABLE, CHECK_HOSTNAME_VARIABLE)

_MISMATCHES: Final = frozenset({"KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"})
"""OpenSSL's reasons for rejecting a private key that belongs to a different certificate."""


class TlsFileError(ConfigurationError, AuthenticationError):
    """The TLS files cannot be loaded. This is also an AuthenticationError, so that a joining peer does not retry."""


class _Loaded(NamedTuple):
    digests: list[bytes]
    accepting: ssl.SSLContext
    dialing: ssl.SSLContext


class TlsFiles:
    """A peer's TLS credentials as three PEM files, for ``TcpTransport(tls=...)``.

    Peers that use them require TLS 1.3 and a certificate from each other. The files are read when the transport starts
    and every five seconds after that, so replacing them is all that a renewal takes. A warning that the certificate
    expires ends within half a minute of its renewal. See docs/security.md.

    If the new files cannot be loaded, for example because you have replaced the certificate but not yet its key,
    running processes keep the last good ones, and ``doctor()`` reports the problem within 20 seconds. A member that
    restarts while the key does not match serves its host's data but cannot write, until you correct the files.

    The ``REPLIKV_TLS_*`` variables name these files for every ``Cluster`` and for ``replikv run``. Single-host
    clusters, isolated or temporary clusters in tests, and the demo ignore the variables.

    Args:
        cert: this peer's certificate, followed by any intermediate certificates.
        key: the certificate's private key, without a password.
        ca: the certificates of the authorities to trust.
        check_hostname: whether a dialed peer's certificate must list the host in its address.
    """

    def __init__(
        self,
        cert: str | os.PathLike[str],
        key: str | os.PathLike[str],
        ca: str | os.PathLike[str],
        *,
        check_hostname: bool = True,
    ) -> None:
        # The working directory may change. Symbolic links are not resolved, because a renewal may swap them.
        paths = (os.path.expanduser(path) for path in (cert, key, ca))
        self._cert, self._key, self._ca = (p if os.path.isabs(p) else os.path.join(os.getcwd(), p) for p in paths)
        self._check_hostname = check_hostname
        # Several peers and threads share this object, so the value is only ever replaced as a whole.
        self._loaded: _Loaded | None = None

    def _reload(self) -> None:
        """Build new contexts if the files have changed. Blocks. Raises TlsFileError or RenewalNeededError."""
        # If a file changes after it was hashed, the next call sees a different digest and loads it again.
        digests = [_digest(CERTIFICATE, self._cert), _digest("key", self._key), _digest("CA certificate", self._ca)]
        if self._loaded is None or self._loaded.digests != digests:
            accepting, dialing = self._context(ssl.PROTOCOL_TLS_SERVER), self._context(ssl.PROTOCOL_TLS_CLIENT)
            accepting.num_tickets = 0  # a resumed session would skip the check of the certificate's expiry
            dialing.check_hostname = self._check_hostname
            self._loaded = _Loaded(digests, accepting, dialing)

    def _context(self, protocol: int) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version, context.verify_mode = ssl.TLSVersion.TLSv1_3, ssl.CERT_REQUIRED
        try:
            context.load_verify_locations(self._ca)
        except OSError as exc:
            raise TlsFileError(f"cannot load the CA certificate {self._ca!r}, which must be PEM: {exc}") from exc
        try:
            context.load_cert_chain(self._cert, self._key, password="")  # never prompt for a password
        except OSError as exc:
            if isinstance(exc, ssl.SSLError) and exc.reason in _MISMATCHES:
                raise RenewalNeededError(
                    f"the {CERTIFICATE} {self._cert!r} does not match the key {self._key!r}: install a matching pair"
                ) from exc
            raise TlsFileError(
                f"cannot load the certificate {self._cert!r} with the key {self._key!r}; both must be PEM, and the key"
                f" must have no password: {exc}"
            ) from exc
        return context


def _digest(what: str, path: str) -> bytes:
    try:
        if not stat.S_ISREG(os.stat(path).st_mode):  # reading a pipe or a device might never end
            raise OSError("it is not a regular file")
        with open(path, "rb") as file:
            return hashlib.file_digest(file, "sha256").digest()
    except OSError as exc:
        raise TlsFileError(f"cannot read the TLS {what} {path!r}: {exc.strerror or exc}") from exc


class TlsVariables(TlsFiles):
    """The files that the environment names. Invalid variables raise only on loading, as some clusters ignore them."""

    def __init__(self, values: Mapping[str, str]) -> None:
        self._values = values
        self.names = parse_boolean(values.get(NAMES_VARIABLE, "")) is True
        """Whether each peer's certificate must list its node id."""
        check_hostname = parse_boolean(values.get(CHECK_HOSTNAME_VARIABLE, "")) is not False
        super().__init__(*(values.get(name, "") for name in FILE_VARIABLES), check_hostname=check_hostname)

    @classmethod
    def read(cls) -> TlsVariables | None:
        """Return the files, or None if the environment does not ask for TLS."""
        values = {name: os.environ[name].strip() for name in VARIABLES if name in os.environ}
        wants_names = parse_boolean(values.get(NAMES_VARIABLE, ""))
        return cls(values) if wants_names or values.keys() & FILE_VARIABLES else None

    def _reload(self) -> None:
        if missing := [name for name in FILE_VARIABLES if not self._values.get(name)]:
            raise TlsFileError(
                f"TLS needs a file in {' and '.join(missing)}; set all of {', '.join(FILE_VARIABLES)}, or unset"
                f" {' and '.join(self._values)} to run without TLS"
            )
        for name in (NAMES_VARIABLE, CHECK_HOSTNAME_VARIABLE):
            if (text := self._values.get(name)) and parse_boolean(text) is None:
                raise TlsFileError(f"{name}: {text!r} is neither true nor false")
        super()._reload()


def without_tls_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a child process whose cluster must not use this host's certificate."""
    return {name: value for name, value in environment.items() if name not in VARIABLES}
