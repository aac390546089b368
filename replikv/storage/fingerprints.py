"""Fingerprints of a cluster's secrets, which keep other clusters from restoring its continuous backups.

They guard against a mistake in the configuration. Backups are not encrypted, so they do not keep out anybody who can
read the location. Such a reader must not learn the secret, however, so a fingerprint is salted and slow to compute.
"""

import hashlib
from collections.abc import Iterable
from typing import Any, Final, NamedTuple, Self

__all__ = ["ClusterSecrets", "Fingerprints"]

ITERATIONS: Final = 300_000
"""The cost of PBKDF2, which is part of the format. It takes about 0.1 s, which a restore and a peer's first backup wait
for. scrypt would be harder to attack, but OpenSSL refuses it in FIPS mode, where backups have to work too."""


class ClusterSecrets(NamedTuple):
    """The secrets that the user has configured, which excludes the one that a single-host cluster generates."""

    known: tuple[bytes, ...] = ()
    are_optional: bool = False
    """Whether the cluster also admits peers without a secret. Those must be able to restore its backups too."""

    def __repr__(self) -> str:
        return f"<{len(self.known)} secrets>"


class Fingerprints(NamedTuple):
    """One digest for each of a cluster's secrets."""

    salt: str
    digests: frozenset[str]

    @classmethod
    def compute(cls, secrets: Iterable[bytes], salt: str) -> Self:
        """Compute the fingerprints of these secrets. Blocks, but releases the GIL."""
        salted = b"replikv backup " + salt.encode(errors="replace")
        return cls(salt, frozenset(hashlib.pbkdf2_hmac("sha256", each, salted, ITERATIONS).hex() for each in secrets))

    def to_json(self) -> dict[str, Any]:
        """Return the form in which a backup's header stores the fingerprints."""
        return {"salt": self.salt, "pbkdf2": sorted(self.digests)}

    @classmethod
    def from_json(cls, fields: Any) -> Self:
        """Decode the output of :meth:`to_json`. Raises KeyError or TypeError if it is malformed."""
        return cls(str(fields["salt"]), frozenset(fields["pbkdf2"]))
