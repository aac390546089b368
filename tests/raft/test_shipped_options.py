"""The harness builds its nodes with the same options as a real peer."""

import dataclasses

from network import SHIPPED, Peer

from replikv import Settings
from replikv.peer.runtime import core_config
from replikv.raft.core import Config


def switches(config: Config) -> dict[str, bool]:
    """Return the boolean options, which select the variant of the protocol. The other fields are sizes and limits."""
    return {name: value for name, value in dataclasses.asdict(config).items() if isinstance(value, bool)}


def test_the_harness_defaults_to_the_options_of_a_real_peer() -> None:
    """If a peer enables or disables an option, ``SHIPPED`` must follow, or the tests describe a different Raft."""
    real = switches(core_config("1", Settings(), applied=0))

    assert real == switches(Peer().raft.config)
    assert {name: True for name, enabled in real.items() if enabled} == SHIPPED
