"""Authentication and authorization: users, their key prefixes, passwords and tokens.

A token contains the user name and an expiry time, signed with a key derived from the password. Tokens are not stored,
so every gateway that has this user accepts them, as clients with several endpoints expect. Changing the password
invalidates the user's tokens. As in etcd, each use resets a token's TTL, but only on the gateway where it is used.
"""

import dataclasses
import hashlib
import hmac
import time
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from replikv import ConfigurationError
from replikv.etcd.grpc import Context, GrpcError, Status

__all__ = ["Prefixes", "User", "Users", "parse_users"]

KEY_ROUNDS: Final = 10_000
"""The PBKDF2 iteration count for deriving the token signing key from a password.

The derivation takes a few milliseconds, once per user, and makes it slower to brute-force the password from a token.
"""

TRACKED_TOKENS_MAX: Final = 10_000
"""The maximum number of tokens whose last use is tracked."""


class Prefixes:
    """The set of keys that start with any of the given prefixes."""

    def __init__(self, prefixes: Iterable[str]) -> None:
        self.prefixes = tuple(sorted(prefix.encode() for prefix in prefixes))
        self.has_all = b"" in self.prefixes
        self.has_any = bool(self.prefixes)

    def check(self, key: bytes, range_end: bytes = b"") -> None:
        """Raise GrpcError unless the prefixes cover the key, or every key in the range."""
        if self.has_all:
            return
        for prefix in self.prefixes:
            if key.startswith(prefix) and range_end != b"\0":
                key = prefix[:-1] + bytes([prefix[-1] + 1])  # the end of the prefix range (UTF-8 has no 0xFF byte)
                if range_end <= key:
                    return
        raise _denied()


@dataclasses.dataclass(frozen=True, slots=True)
class User:
    """A user's name, password and permissions."""

    name: str
    password: bytes = dataclasses.field(repr=False)
    reads: Prefixes
    writes: Prefixes

    def check_writer(self) -> None:
        """Raise GrpcError if the user is read-only. Such users have no need for leases."""
        if not self.writes.has_any:
            raise _denied()


_ANYONE: Final = User("", b"", Prefixes([""]), Prefixes([""]))


def parse_users(users: Any) -> dict[str, User]:
    """Parse a gateway's ``users`` argument. Raise ConfigurationError if it is invalid, without revealing passwords."""
    form = '{"password": "...", "read": ["prefix/"], "write": ["prefix/"]}'
    if not isinstance(users, Mapping) or not users:
        raise ConfigurationError(f"users must map at least one name to {form}; omit it to disable authentication")
    parsed = {}
    for name, fields in users.items():
        if not isinstance(name, str) or not name:
            raise ConfigurationError(f"a user name must be a non-empty str, not {name!r}")
        if not isinstance(fields, Mapping) or fields.keys() - {"password", "read", "write"}:
            raise ConfigurationError(f"the user {name!r} must have the form {form}")
        password, read, write = fields.get("password"), fields.get("read", ()), fields.get("write", ())
        if not isinstance(password, str) or not password:
            raise ConfigurationError(f"the user {name!r} needs a password, which must be a non-empty str")
        for given in read, write:
            if isinstance(given, str) or not isinstance(given, Sequence) or not all(isinstance(p, str) for p in given):
                raise ConfigurationError(
                    f'"read" and "write" for the user {name!r} must be lists of prefixes; use [""] for all keys'
                )
        parsed[name] = User(name, password.encode(), Prefixes([*read, *write]), Prefixes(write))
    return parsed


class Users:
    """A gateway's users. If there are none, all clients have full access."""

    def __init__(self, users: Mapping[str, User], cluster_id: str, token_ttl_s: float) -> None:
        self.enabled = bool(users)
        self._users = {name.encode().hex(): user for name, user in users.items()}
        """The users, keyed by hex-encoded name as it appears in tokens."""
        self._cluster_id = cluster_id
        self._token_ttl_s = token_ttl_s
        self._keys: dict[str, bytes] = {}
        self._expiries: OrderedDict[str, float] = OrderedDict()
        """Maps each token to its expiry time, with the most recently used token last."""

    def authenticate(self, name: str, password: str) -> str:
        """Verify the password and return a new token. Raise GrpcError if authentication fails."""
        if not self.enabled:  # clients that receive this error continue without a token
            raise GrpcError(Status.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
        name = name.encode().hex()
        user = self._users.get(name)
        if user is None or not hmac.compare_digest(user.password, password.encode()):
            raise GrpcError(Status.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password")
        return self._token(name, str(round(1000 * (time.time() + self._token_ttl_s))))

    def has_token(self, headers: Mapping[str, str]) -> bool:
        """Return whether a request carries a token that was issued to a user.

        An expired token counts, because it still renews leases, and its holder must get the error that prompts a login.
        """
        return self._verify(_token_in(headers) or _token_in(headers, "grpc-metadata-")) is not None

    def identify(self, context: Context, *, may_be_expired: bool = False) -> User:
        """Return the user who made the call. Raise GrpcError if the token is missing or invalid."""
        if not self.enabled:
            return _ANYONE
        token = _token_in(context.metadata)
        if not token:
            raise GrpcError(Status.INVALID_ARGUMENT, "etcdserver: user name is empty")
        if (verified := self._verify(token)) is not None:
            user, first_expiry = verified
            if self._renew(token, first_expiry) or may_be_expired:
                return user
        raise GrpcError(Status.UNAUTHENTICATED, "etcdserver: invalid auth token")

    def _verify(self, token: str) -> tuple[User, float] | None:
        """Return a token's user and original expiry time, or None if its signature is invalid."""
        name, _, expires_ms = token.rpartition(".")[0].partition(".")
        is_signed = name in self._users and hmac.compare_digest(self._token(name, expires_ms).encode(), token.encode())
        return (self._users[name], float(expires_ms) / 1000) if is_signed and expires_ms.isdecimal() else None

    def _renew(self, token: str, first_expiry: float) -> bool:
        """Reset a token's TTL and return True, or return False if the token has already expired."""
        now = time.time()
        if self._expiries.pop(token, first_expiry) <= now:
            return False
        self._expiries[token] = now + self._token_ttl_s
        if len(self._expiries) > TRACKED_TOKENS_MAX:
            self._expiries.popitem(last=False)
        return True

    def _token(self, name: str, expires_ms: str) -> str:
        if name not in self._keys:
            salt = f"replikv token {self._cluster_id} {name}".encode()
            self._keys[name] = hashlib.pbkdf2_hmac("sha256", self._users[name].password, salt, KEY_ROUNDS)
        signature = hashlib.blake2b(expires_ms.encode(), key=self._keys[name], digest_size=16).hexdigest()
        return f"{name}.{expires_ms}.{signature}"


def _token_in(headers: Mapping[str, str], prefix: str = "") -> str:
    return headers.get(f"{prefix}token") or headers.get(f"{prefix}authorization", "").removeprefix("Bearer ")


def _denied() -> GrpcError:
    return GrpcError(Status.PERMISSION_DENIED, "etcdserver: permission denied")
