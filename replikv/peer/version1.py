"""Translates for peers that speak only version 1 of the protocol, which is to say those of release 0.7.0.

Delete this module and the calls to it once that release is no longer admitted (``releases.py``). Nothing here is needed
to read stored data.

A leader of 0.7.0 records every attribute that it does not know, including transient ones (``description.py``), and a
hello is built before the receiver's version is known. Every hello therefore hides its transient attributes in one that
0.7.0 neither records nor reads in a hello. It also repeats them in the three attributes into which 0.7.0 packs them.
"""

import json
from collections.abc import Mapping
from typing import Final

from replikv.peer.network.protocol import LeaseRequests, LeaseResponses, encode_lease_requests

__all__ = ["PACKED", "STOPPING", "downgrade", "is_stopping", "upgrade", "zone_attributes"]

PACKED: Final = frozenset({"catching-up", "stranded", "rejoins"})
"""The attributes that have several meanings in version 1. They are never recorded."""

_RENEWAL_OF_LEASE_0: Final = (0, True)

STOPPING: Final = encode_lease_requests(LeaseRequests(0, (_RENEWAL_OF_LEASE_0,)))
"""The frame that stands for a ``Stopping`` message. Nothing waits for the response to it."""


def is_stopping(content: LeaseRequests | LeaseResponses) -> bool:
    """Return whether a lease message includes a notice that its sender is shutting down."""
    return isinstance(content, LeaseRequests) and _RENEWAL_OF_LEASE_0 in content.items


def zone_attributes(zone: str) -> Mapping[str, str]:
    """Return the recorded attribute without which a leader of 0.7.0 withholds no votes to spread them over zones."""
    return frozendict(spreads="yes") if zone else frozendict()


def downgrade(attributes: Mapping[str, str]) -> dict[str, str]:
    """Return a hello's attributes in a form that both versions understand."""
    transient = {name: text for name, text in attributes.items() if name.startswith("~")}
    sent = {name: text for name, text in attributes.items() if name not in transient}
    sent["former"] = json.dumps(transient, separators=(",", ":"), sort_keys=True)
    if "~beside-unsupported" in transient:
        sent["catching-up"] = "beside-unsupported"
    elif "~disk-full" in transient:
        sent["catching-up"] = "disk-full"
    elif "~stopping" in transient:
        sent["catching-up"] = f"stopping {transient['~stopping']}"
    elif "~catching-up" in transient:
        sent["catching-up"] = "yes"
    if stranded := "no" if "~holds-lease" in transient else transient.get("~stranded"):
        sent["stranded"] = stranded
    if "~rejoins" in transient:
        sent["rejoins"] = transient.get("~commit", "yes")
    return sent


def upgrade(attributes: Mapping[str, str], transient: Mapping[str, str]) -> dict[str, str]:
    """Replace a hello's packed attributes with the transient ones that it has sent, or else with their translation."""
    plain = {name: text for name, text in attributes.items() if name not in PACKED}
    return {**plain, **(transient or _unpack(attributes))}


def _unpack(attributes: Mapping[str, str]) -> dict[str, str]:
    transient = {}
    if (text := attributes.get("catching-up")) is not None:
        transient["~catching-up"] = "yes"  # any other value hides whether the peer has caught up
        if text in ("beside-unsupported", "disk-full"):
            transient[f"~{text}"] = "yes"
        elif text.startswith("stopping "):
            transient["~stopping"] = text.removeprefix("stopping ")
    if (text := attributes.get("stranded")) is not None:
        transient |= {"~holds-lease": "yes"} if text == "no" else {"~stranded": text}
    if (text := attributes.get("rejoins")) is not None:
        transient |= {"~rejoins": "yes"} | ({} if text == "yes" else {"~commit": text})
    return transient
