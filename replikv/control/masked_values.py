"""Masks the secrets and credentials in the entries and changes that the control socket returns."""

import math
from typing import Any

from replikv.control.rendering import is_large, render
from replikv.live_settings.secrecy import Secrecy
from replikv.machine.json_values import from_json, to_json
from replikv.masking import HIDDEN

__all__ = ["mask_item", "masked_item"]


async def mask_item(item: dict[str, Any], secrecy: Secrecy, *, credentials: bool) -> dict[str, Any]:
    """Call :func:`masked_item`, in a thread if the item is large."""
    in_thread = credentials and bool(secrecy.credentials) and is_large(item)
    return await render(lambda: masked_item(item, secrecy, credentials=credentials), in_thread=in_thread)


def masked_item(item: dict[str, Any], secrecy: Secrecy, *, credentials: bool) -> dict[str, Any]:
    """Return an entry or a change without its secrets and, if ``credentials`` is true, its credentials. Thread-safe.

    If anything is masked, the result has ``masked``. If a whole value is, it also has ``secret``, and no size.
    """
    if not secrecy.periods and not (credentials and secrecy.credentials):
        return item
    revision = item.get("mod_revision", item.get("revision", math.inf))
    shown: dict[str, Any] = {}
    for name, at in ("value", revision), ("previous", revision - 1):
        value = item.get(name)
        if secrecy.hides(at) and (item.get("kind", "put") == "put" if name == "value" else value is not None):
            shown[name] = HIDDEN
        elif credentials and value is not None and (masked := to_json(secrecy.masked(from_json(value)))) != value:
            shown[name] = masked
    if HIDDEN in shown.values() or secrecy.hides(revision):
        item = {name: value for name, value in item.items() if name != "bytes"} | {"secret": True}
    return item | shown | {"masked": True} if shown else item
