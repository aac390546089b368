"""Finds out whether a peer can mask credentials for listings and dry runs, which a peer of 0.7.0 cannot."""

from replikv.control.client import ControlClient
from replikv.errors import ConfigurationError

__all__ = ["can_mask_listing", "can_mask_values"]


def can_mask_listing(peer: ControlClient, prefix: str) -> bool:
    """Return whether ``list`` and ``watch`` take ``masked``. The prefix decides which of a host's processes answers."""
    pages = peer.items("list", prefix=prefix, limit=1, values=False, local=True, masked=True)
    try:
        list(pages)
    except ConfigurationError:
        return False
    return True


def can_mask_values(peer: ControlClient) -> bool:
    """Return whether the peer has the ``mask`` call."""
    try:
        peer.call("mask", values={})
    except ConfigurationError:
        return False
    return True
