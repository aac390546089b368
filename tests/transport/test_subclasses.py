"""Each peer on a host runs its own copy of the TcpTransport, and the copy keeps its subclass."""

import copy
import functools
import types

import pytest
from support.polling import until
from support.ports import ports_in_a_row
from support.tls_hosts import QUICK

from replikv import Cluster, TcpTransport
from replikv.demo.ports import HOST
from replikv.testing.proxy import Faults, RoutedTransport, TcpProxy


class Labelled(TcpTransport):
    __slots__ = ("slot",)

    def __init__(self, label):
        super().__init__(secret="a secret that is long enough")
        self.label = self.slot = label


def test_a_copy_keeps_the_class_and_its_attributes_but_not_the_peers():
    original = Labelled("east")
    original.set_peer("b", f"{HOST}:1")
    twin = copy.copy(original)
    assert (Labelled, "east", "east") == (type(twin), twin.label, twin.slot)
    assert (original._secret, {}) == (twin._secret, twin._addresses)


@pytest.mark.parametrize("bind", [functools.partial, types.MethodType])
def test_a_copy_never_calls_the_original(bind):
    """The original does not run, so frames that are sent through it would be lost."""
    original = Labelled("east")
    original.stored_method = wrapped = original.set_peer
    original.set_peer = bind(lambda _, *arguments: wrapped(*arguments), original)
    twin = copy.copy(original)

    twin.set_peer("b", f"{HOST}:1")
    twin.stored_method("c", f"{HOST}:2")

    assert ([], ["b", "c"]) == ([*original._addresses], [*twin._addresses])


async def test_a_routed_transport_injects_faults_between_a_worker_and_its_host(tmp_path, nursery):
    port = ports_in_a_row(2)
    host, worker = f"{HOST}:{port}", f"{HOST}:{port + 1}"
    proxy = TcpProxy(worker)
    await nursery.start(proxy.run)
    transport = RoutedTransport({host: host, worker: proxy.address})
    async with Cluster.from_env("a", address=host, data_dir=tmp_path, transport=transport, settings=QUICK) as cluster:
        await cluster.wait_ready()
        proxy.forward = Faults(drop=True)
        await until(lambda: any("a.1 is connected to a, but has sent nothing" in each for each in cluster.doctor()))


async def test_a_routed_transport_needs_no_routes_on_a_single_host(tmp_path):
    async with Cluster.from_env(data_dir=tmp_path, transport=RoutedTransport({})) as cluster:
        assert await cluster.store.put("k", 1)
