"""Clients of etcd change bound settings."""

import dataclasses

import pytest
from gateways import connected

from replikv import Cluster
from replikv.etcd.grpc import GrpcError


@dataclasses.dataclass
class Shop:
    discount: int = 0


@pytest.mark.parametrize("json", [(), ("s/",)])
async def test_a_put_is_converted_or_refused(json):
    """The client gets the words of the class."""
    async with Cluster("a") as cluster, connected(cluster, json=json) as client:
        settings = cluster.bind("s/", Shop())
        await client.put(b"s/discount", b"15")
        with pytest.raises(GrpcError, match="s/discount: expected int"):
            await client.put(b"s/discount", b"1.5")
        assert 15 == settings.discount


async def test_the_prefix_of_the_gateway_may_be_a_bound_one():
    """The gateway's own keys are not taken for unknown fields."""
    async with Cluster("a") as cluster, connected(cluster, prefix="s/", json=[""]) as client:
        settings = cluster.bind("s/", Shop())
        await client.put(b"discount", b" 15")
        with pytest.raises(GrpcError, match="no such field"):
            await client.put(b"discout", b"1")
        assert 15 == settings.discount
