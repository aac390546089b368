"""Edits that keep a key's TTL, for clients whose peer may run a release without the ``keep_ttl`` argument."""

import contextlib
from collections.abc import Callable
from typing import Any

from replikv.errors import ConfigurationError, LeaseExpiredError

__all__ = ["change_settings_keeping_ttl", "put_keeping_ttl"]


def put_keeping_ttl(call: Callable[..., Any], key: str, value: Any, if_revision: int | None) -> Any:
    """Change an existing key's value and return the new revision, or None if the key is gone or has changed."""
    with contextlib.suppress(LeaseExpiredError):
        with contextlib.suppress(ConfigurationError):  # any error other than the unknown argument recurs below
            return call("put", key=key, value=value, if_revision=if_revision, keep_ttl=True)
        entry = call("get", key=key)
        if entry is not None and if_revision in (None, entry["mod_revision"]):
            return call("put", key=key, value=value, if_revision=entry["mod_revision"], lease=entry["lease"])
    return None


def change_settings_keeping_ttl(
    call: Callable[..., Any], changes: dict[str, Any], revisions: dict[str, int], keep_ttl: list[str]
) -> Any:
    """Call ``change_settings``. If the peer would drop a TTL that is to be kept, return ``errors`` instead."""
    with contextlib.suppress(ConfigurationError):  # any error other than the unknown argument recurs below
        return call("change_settings", changes=changes, revisions=revisions, keep_ttl=keep_ttl)
    errors = {}
    for row in call("settings"):
        if row["key"] in keep_ttl:
            if "lease" in row:  # the peer knows the argument, so the request itself is invalid
                return call("change_settings", changes=changes, revisions=revisions, keep_ttl=keep_ttl)
            source = row["key"] if row["stored"] else row["source_key"]
            if source and (entry := call("get", key=source)) and entry["lease"]:
                errors[row["key"]] = (
                    "this value has a TTL, which the application's release of replikv would remove; edit"
                    f" {source} in the Keys panel instead, or upgrade the application"
                )
    return {"errors": errors} if errors else call("change_settings", changes=changes, revisions=revisions)
