"""The ``--comment`` option, which says why a bound setting is being changed."""

from __future__ import annotations

import sys
from collections.abc import Collection

from replikv.control.client import ControlClient
from replikv.errors import ConfigurationError

__all__ = ["attach_comment"]


def attach_comment(peer: ControlClient, comment: str | None, keys: Collection[str], *, prefix: bool = False) -> None:
    """Attach a comment to the writes that follow, and warn if no history will keep it.

    ``keys`` are the keys that will be written or, if ``prefix`` is true, their prefixes.
    """
    if not comment:
        return
    peer.attribute(comment=comment)
    try:
        bound = tuple({row["prefix"] for row in peer.call("settings")})
    except ConfigurationError:
        reason = "this peer runs an earlier release of replikv"
    else:
        if any(key.startswith(bound) or (prefix and any(each.startswith(key) for each in bound)) for key in keys):
            return
        reason = "only changes to bound settings have a history; 'replikv settings' lists them"
    print(f"replikv: the comment is ignored, because {reason}", file=sys.stderr)
