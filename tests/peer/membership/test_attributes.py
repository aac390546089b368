"""A member's kind follows from its attributes. They are spelled out here, because other releases send them too."""

import pytest

from replikv.peer.membership.attributes import MemberKind, has_reported, kind_of


@pytest.mark.parametrize(
    ("attributes", "kind", "properties"),
    [
        ({}, MemberKind.DURABLE, (True, False, False)),
        ({"version": "0.3.0"}, MemberKind.DURABLE, (True, False, False)),
        ({"ephemeral": "yes"}, MemberKind.EPHEMERAL, (False, False, True)),
        ({"storage": "memory"}, MemberKind.VOLATILE, (False, True, False)),
        ({"storage": "memory", "ephemeral": "yes"}, MemberKind.VOLATILE_EPHEMERAL, (False, True, True)),
    ],
)
def test_the_attributes_determine_the_kind(attributes, kind, properties):
    assert kind is kind_of(attributes)
    assert properties == (kind.is_durable, kind.is_volatile, kind.is_ephemeral)


def test_attributes_that_the_cluster_granted_do_not_count_as_reported():
    assert not has_reported({})
    assert not has_reported({"learner": "always", "recovered": "7 1700000000"})
    assert has_reported({"learner": "always", "version": "0.3.0"})
