"""Migrating data between a cluster and etcd with ``etcdctl make-mirror``, in both directions."""

import contextlib
import os
import shutil
import subprocess

import pytest
import trio
from etcdctl import etcdctl
from grpc_client import GrpcClient
from servers import running_etcd, running_peer

from replikv import Cluster, RemovedError
from replikv.demo.ports import HOST, free_ports
from replikv.etcd.rpc import (
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from replikv.recipes import Lock

pytestmark = pytest.mark.skipif(
    shutil.which("etcdctl") is None or shutil.which("etcd") is None, reason="etcd and etcdctl are not installed"
)

CLIENTS = 4
CHANGES = 100
"""Of each client."""

MIRRORED_S = 100


@contextlib.asynccontextmanager
async def client(address):
    host, _, port = address.rpartition(":")
    async with GrpcClient.connected(await trio.open_tcp_stream(host, int(port))) as connected:
        yield connected


async def change(address, number):
    """Put and delete keys, several at a revision."""
    async with client(address) as connected:
        for count in range(CHANGES):
            prefix = f"client/{number}/{count % 50}/".encode()
            puts = [
                RequestOp(request_put=PutRequest(key=prefix + bytes([97 + n]), value=b"%d" % count)) for n in range(3)
            ]
            delete = RequestOp(request_delete_range=DeleteRangeRequest(key=prefix + b"x", range_end=prefix + b"z"))
            await connected.unary("/etcdserverpb.KV/Txn", TxnRequest(success=[*puts, delete]), TxnResponse)
            if count % 7 == 0:
                delete = RequestOp(request_delete_range=DeleteRangeRequest(key=prefix, range_end=prefix + b"c"))
                await connected.unary("/etcdserverpb.KV/Txn", TxnRequest(success=[delete]), TxnResponse)


async def content(address):
    """The keys that clients see, with their values."""
    async with client(address) as connected:
        found = await connected.unary("/etcdserverpb.KV/Range", RangeRequest(key=b"\0", range_end=b"\0"), RangeResponse)
        return {kv.key: kv.value for kv in found.kvs}


async def wait_content(address, is_expected):
    with trio.fail_after(MIRRORED_S):
        while True:
            if is_expected(await content(address)):
                return
            await trio.sleep(0.1)


@contextlib.contextmanager
def mirroring(source, destination):
    """Run ``etcdctl make-mirror``. It does not end by itself, except after an error."""
    command = ["etcdctl", f"--endpoints={source}", "make-mirror", destination]
    environment = {**os.environ, "ETCDCTL_API": "3"}
    with subprocess.Popen(command, env=environment) as process:
        try:
            yield
            assert process.poll() is None
        finally:
            process.terminate()


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("direction", ["to etcd", "from etcd"])
def test_a_mirror_stays_in_sync_under_load(direction, tmp_path):
    """Covers existing keys, keys that are put and deleted during mirroring, and keys whose lease is revoked."""

    async def load(source, destination):
        async with client(source) as connected:
            lease = await connected.unary(
                "/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest(ttl=3600), LeaseGrantResponse
            )
            put = RequestOp(request_put=PutRequest(key=b"leased", value=b"", lease=lease.id))
            await connected.unary("/etcdserverpb.KV/Txn", TxnRequest(success=[put]), TxnResponse)
        async with trio.open_nursery() as nursery:
            for number in range(CLIENTS):
                nursery.start_soon(change, source, number)
            await trio.to_thread.run_sync(context.enter_context, mirroring(source, destination))
        mirrored = await content(source)
        assert b"leased" in mirrored
        await wait_content(destination, mirrored.__eq__)
        assert [f"lease {lease.id:016x} revoked"] == etcdctl(source, f"lease revoke {lease.id:016x}", 1)
        del mirrored[b"leased"]
        await wait_content(destination, mirrored.__eq__)

    with (
        running_etcd(tmp_path / "etcd") as etcd,
        running_peer("--data-dir", tmp_path / "peer") as (_, gateway),
        contextlib.ExitStack() as context,
    ):
        trio.run(load, *([gateway, etcd] if direction == "to etcd" else [etcd, gateway]))


@pytest.mark.slow
def test_an_application_can_migrate_its_data_to_etcd(tmp_path):
    """It leaves its data with a standalone peer. Its locks are released when it stops, in etcd too."""
    address, bridge_address = (f"{HOST}:{port}" for port in free_ports(2))
    bridge = ["--data-dir", tmp_path / "bridge", "--node-id", "bridge", "--address", bridge_address, "--join", address]

    async def run_application(etcd):
        async with Cluster("app", address=address, data_dir=tmp_path / "app") as cluster:
            _, gateway = await trio.to_thread.run_sync(context.enter_context, running_peer(*bridge))
            await trio.to_thread.run_sync(context.enter_context, mirroring(gateway, etcd))
            async with Lock(cluster.store, "report"):
                await cluster.store.update({"config/workers": 8, "config/name": "b"})
                await wait_content(etcd, lambda found: len(found) == 3)
                await cluster.change_members(promote=["bridge"], remove=["app"])
                await trio.sleep_forever()

    with running_etcd(tmp_path / "etcd") as etcd, contextlib.ExitStack() as context:
        with pytest.raises(RemovedError):
            trio.run(run_application, etcd)
        trio.run(wait_content, etcd, {b"config/workers": b"8", b"config/name": b"b"}.__eq__)
