"""Quota errors name the limit and say what to do next, whatever text the replicas store."""

import pytest

from replikv import GetRange, QuotaExceededError, Settings
from replikv.blocking import Cluster
from replikv.machine.envelope import ResultStatus
from replikv.store.arguments import refusal


@pytest.mark.parametrize(
    ("settings", "value", "message"),
    [
        (Settings(operations_per_command_max=3), 1, "too many keys: .* more than 3 operations; use smaller ranges"),
        (Settings(), bytes(800_000), "reads more than 2,097,152 bytes; read fewer keys"),
    ],
    ids=["keys", "bytes"],
)
def test_a_range_that_is_too_large_for_a_transaction_is_explained(settings, value, message):
    with Cluster("a", settings=settings) as cluster:
        for key in "abc":
            cluster.store.put(key, value)
        with pytest.raises(QuotaExceededError, match=message):
            cluster.store.txn([], [GetRange("")])


@pytest.mark.parametrize(
    ("stored", "message"),
    [
        ("more than 8 changes in one command (operations_per_command_max)", "the update changes more than 8 keys; "),
        (
            (
                "the transaction has, or comes across, more than 8 comparisons, steps and keys of ranges"
                " (operations_per_command_max): make it smaller"
            ),
            "the transaction has more than 8 operations, ",
        ),
        ("an unknown limit of {8}", "an unknown limit of {8}"),
    ],
)
def test_limit_rejections_by_peers_with_different_limits_or_versions_are_explained(stored, message):
    assert str(refusal(bytes([ResultStatus.OVER_LIMIT]) + stored.encode())).startswith(message)
