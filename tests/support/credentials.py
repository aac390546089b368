"""A host's TLS files, which tests replace as a renewal does."""

import datetime
import itertools
import socket
import ssl
import sys
from collections.abc import Mapping
from pathlib import Path

import trustme

from replikv import TlsFiles
from support.polling import wait_until

DAY = datetime.timedelta(days=1)
AUTHORITY = trustme.CA(key_type=trustme.KeyType.ECDSA)
OTHER_AUTHORITY = trustme.CA(key_type=trustme.KeyType.ECDSA)

_versions = itertools.count()


class Credentials:
    """Three files. By default, the certificate lists the name and all loopback addresses that tests use."""

    def __init__(self, directory: Path, name: str, **certificate) -> None:
        self._name = name
        self.cert, self.key, self.ca = (directory / f"{name}.{suffix}" for suffix in ("pem", "key", "ca"))
        self.trust(AUTHORITY)
        self.renew(**certificate)

    @property
    def variables(self) -> dict[str, str]:
        return {"REPLIKV_TLS_CERT": str(self.cert), "REPLIKV_TLS_KEY": str(self.key), "REPLIKV_TLS_CA": str(self.ca)}

    def files(self) -> TlsFiles:
        return TlsFiles(self.cert, self.key, self.ca)

    def trust(self, *authorities: trustme.CA) -> None:
        _swap(self.ca, b"".join(authority.cert_pem.bytes() for authority in authorities))

    def renew(self, *, names=None, also=(), days_old=300, days_left=300, authority=AUTHORITY, with_key=True) -> None:
        now = datetime.datetime.now(datetime.UTC)
        names = names or (self._name, *(f"127.0.0.{number}" for number in range(1, 6)))
        self._issued = authority.issue_cert(
            *names,
            *also,
            not_before=now - days_old * DAY,
            not_after=now + days_left * DAY,
            key_type=trustme.KeyType.ECDSA,
        )
        _swap(self.cert, self._issued.cert_chain_pems[0].bytes())
        if with_key:
            self.finish_renewal()

    def finish_renewal(self) -> None:
        _swap(self.key, self._issued.private_key_pem.bytes())


def _swap(link: Path, content: bytes) -> None:
    target, staged = link.with_name(f"{link.name}.{next(_versions)}"), link.with_name("staged")
    target.write_bytes(content)
    if sys.platform == "win32":  # symbolic links need a privilege there, and Wine silently ignores them
        wait_until(lambda: target.replace(link), retry_on=PermissionError)  # a peer's thread may be reading the file
    else:
        staged.symlink_to(target)
        staged.replace(link)


def presented_names(address: str, variables: Mapping[str, str]) -> set[str]:
    """Connect with the files in the variables, and return the names in the peer's certificate. Blocks."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(variables["REPLIKV_TLS_CA"])
    context.load_cert_chain(variables["REPLIKV_TLS_CERT"], variables["REPLIKV_TLS_KEY"])
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), 60) as raw, context.wrap_socket(raw, server_hostname=host) as tls:
        return {name for _, name in tls.getpeercert()["subjectAltName"]}
