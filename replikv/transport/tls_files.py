"""TLS credentials in files that are replaced at run time, and the environment variables that name those files."""

import hashlib
import os
import ssl
import stat
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from replikv.errors import AuthenticationError, ConfigurationError
from replikv.process.forks import ForkGuard
from replikv.process.variables import parse_boolean
from replikv.transport.wire import RenewalNeededError

__all__ = [
    "Loaded",
    "TlsFileError",
    "TlsFiles",
    "TlsVariables",
    "WorseFilesError",
    "has_ca",
    "load_ca",
    "load_certificate",
    "paths_of",
    "reloaded",
    "without_tls_variables",
]

FILE_VARIABLES: Final = ("REPLIKV_TLS_CERT", "REPLIKV_TLS_KEY", "REPLIKV_TLS_CA")
NAMES_VARIABLE: Final = "REPLIKV_TLS_NAMES"
CHECK_HOSTNAME_VARIABLE: Final = "REPLIKV_TLS_CHECK_HOSTNAME"
VARIABLES: Final = (*FILE_VARIABLES, NAMES_VARIABLE, CHECK_HOSTNAME_VARIABLE)

_LOADING: Final = ForkGuard()
"""Keeps forks out of OpenSSL, like ``tls.FORK_GUARD``. It is separate so that no handshake waits for a slow file."""

_MISMATCHES: Final = frozenset({"KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"})
"""OpenSSL's reasons for rejecting a private key that belongs to a different certificate."""


class TlsFileError(ConfigurationError, AuthenticationError):
    """The TLS files cannot be loaded. This is also an AuthenticationError, so that a joining peer does not retry."""


class WorseFilesError(Exception):
    """The new files can be loaded, but fail a check that those in use pass."""


class Loaded(NamedTuple):
    """The contexts that were built from one version of the files."""

    digests: list[bytes]
    accepting: ssl.SSLContext
    dialing: ssl.SSLContext
    verifying: ssl.SSLContext
    """Like ``dialing``, but never checks a host name."""


class TlsFiles:
    """TLS credentials as PEM files, for ``TcpTransport(tls=...)`` and ``EtcdGateway(tls=...)``.

    Peers that use them require TLS 1.3 and a certificate from each other. The files are read at startup and every five
    seconds after that, so replacing them is all that a renewal takes. A warning that the certificate expires ends
    within half a minute of its renewal. See docs/security.md.

    Running processes keep their last good files, and ``doctor()`` reports the problem within 20 seconds, if:

    - The new files cannot be loaded, for example because you have replaced the certificate but not yet its key.
    - The new certificate fails a check that the one in use still passes. It must be signed by a CA in the CA file, and
      be within its validity period. A peer's must also list its address and, with ``tls_names``, its node id.

    The last good files are kept only in memory. A member that restarts meanwhile serves its host's data but cannot
    write, until you correct the files.

    The ``REPLIKV_TLS_*`` variables name a peer's files for every ``Cluster`` and for ``replikv run``. Single-host
    clusters, isolated or temporary clusters in tests, and the demo ignore the variables.

    Args:
        cert: the certificate, followed by any intermediate certificates.
        key: the certificate's private key, without a password. This may be the same file as ``cert``.
        ca: the certificates of the authorities to trust. An intermediate CA needs no root, and extends no trust to the
            root's other intermediates. Peers need this file. A gateway requires client certificates if it is given.
        check_hostname: whether a dialed peer's certificate must list the host in its address.
    """

    def __init__(
        self,
        cert: str | os.PathLike[str],
        key: str | os.PathLike[str],
        ca: str | os.PathLike[str] | None = None,
        *,
        check_hostname: bool = True,
    ) -> None:
        self._cert, self._key, self._ca = _absolute(cert), _absolute(key), None if ca is None else _absolute(ca)
        self._check_hostname = check_hostname
        # The peers' contexts. Several peers and threads share this object, so they are only ever replaced as a whole.
        self._loaded: Loaded | None = None

    def _digests(self) -> list[bytes]:
        """Hash the files. Blocks. Raises TlsFileError."""
        paths = {"certificate": self._cert, "key": self._key, "CA certificate": self._ca}
        return [_digest(what, path) for what, path in paths.items() if path is not None]


def reloaded(
    files: TlsFiles,
    current: Loaded | None,
    load: Callable[[TlsFiles, list[bytes]], Loaded],
    objection: Callable[[Loaded, Loaded], str],
) -> Loaded:
    """Return the contexts to use from now on. Blocks. Raises TlsFileError, RenewalNeededError or WorseFilesError.

    ``objection`` gets the current and the new contexts, and returns any reason to keep the current ones. It is asked
    again on every call, since its answer changes when a certificate expires or becomes valid.
    """
    # If a file changes after it was hashed, the next call sees a different digest and loads it again.
    digests = files._digests()
    if current is not None and current.digests == digests:
        return current
    with _LOADING.lock:
        new = load(files, digests)
    if current is not None and (reason := objection(current, new)):
        raise WorseFilesError(f"the certificate in {files._cert!r} {reason}")
    return new


def paths_of(files: TlsFiles) -> list[str]:
    """Return the paths of the certificate, the key and any CA file."""
    return [str(path) for path in (files._cert, files._key, files._ca) if path is not None]


def has_ca(files: TlsFiles) -> bool:
    """Return whether the files include a CA file."""
    return files._ca is not None


def load_ca(context: ssl.SSLContext, files: TlsFiles) -> None:
    """Make the context require a certificate from one of the CAs, if there is a CA file. Raises TlsFileError."""
    if files._ca is None:
        return
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in Go, and thus etcd, a chain may end before its root
    try:
        context.load_verify_locations(files._ca)
    except OSError as exc:
        raise TlsFileError(f"cannot load the CA certificate {files._ca!r}, which must be PEM: {exc}") from exc


def load_certificate(context: ssl.SSLContext, files: TlsFiles) -> None:
    """Make the context present the certificate. Raises TlsFileError, or RenewalNeededError for a mismatched key."""
    try:
        context.load_cert_chain(files._cert, files._key, password="")  # never prompt for a password
    except OSError as exc:
        if isinstance(exc, ssl.SSLError) and exc.reason in _MISMATCHES:
            raise RenewalNeededError(
                f"the certificate {files._cert!r} does not match the key {files._key!r}: install a matching pair"
            ) from exc
        raise TlsFileError(
            f"cannot load the certificate {files._cert!r} with the key {files._key!r}; both must be PEM, and the key"
            f" must have no password: {exc}"
        ) from exc


def _absolute(path: str | os.PathLike[str]) -> str:
    """The working directory may change. Symbolic links are not resolved, because a renewal may swap them."""
    expanded = os.path.expanduser(path)
    return expanded if os.path.isabs(expanded) else os.path.join(os.getcwd(), expanded)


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

    def _digests(self) -> list[bytes]:
        if missing := [name for name in FILE_VARIABLES if not self._values.get(name)]:
            raise TlsFileError(
                f"TLS needs a file in {' and '.join(missing)}; set all of {', '.join(FILE_VARIABLES)}, or unset"
                f" {' and '.join(self._values)} to run without TLS"
            )
        for name in (NAMES_VARIABLE, CHECK_HOSTNAME_VARIABLE):
            if (text := self._values.get(name)) and parse_boolean(text) is None:
                raise TlsFileError(f"{name}: {text!r} is neither true nor false")
        return super()._digests()


def without_tls_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a child process whose cluster must not use this host's certificate."""
    return {name: value for name, value in environment.items() if name not in VARIABLES}
