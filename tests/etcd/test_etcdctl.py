"""etcdctl transcripts, run against both a gateway and a real etcd."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from etcdctl import read_checks
from servers import running_etcd

HERE = Path(__file__).parent
AS_ETCD = read_checks(HERE / "as_etcd.txt")
OF_GATEWAY = read_checks(HERE / "gateway.txt")

GATEWAY = """
import trio
from replikv import Cluster
from replikv.etcd import EtcdGateway

async def main():
    async with Cluster("a") as cluster, EtcdGateway(cluster, "127.0.0.1:0", json=["json/"]) as gateway:
        await cluster.store.update({"python/text": "hello", "python/int": 10, "python/flag": True})
        print(gateway.address, flush=True)
        await trio.sleep_forever()

trio.run(main)
"""

pytestmark = pytest.mark.skipif(shutil.which("etcdctl") is None, reason="etcdctl is not installed")


@pytest.fixture(scope="module")
def gateway():
    with subprocess.Popen([sys.executable, "-c", GATEWAY], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield process.stdout.readline().strip()
        process.terminate()


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    if shutil.which("etcd") is None:
        pytest.skip("etcd is not installed")
    with running_etcd(tmp_path_factory.mktemp("etcd")) as address:
        yield address


@pytest.mark.slow
@pytest.mark.parametrize("check", AS_ETCD, ids=lambda check: check.title)
@pytest.mark.parametrize("server", ["gateway", "etcd"])
def test_etcdctl_output_matches_the_transcript_for_both_the_gateway_and_etcd(server, check, request):
    check.run(request.getfixturevalue(server))


@pytest.mark.slow
@pytest.mark.parametrize("check", OF_GATEWAY, ids=lambda check: check.title)
def test_gateway_specific_behaviour_matches_its_transcript(gateway, check):
    check.run(gateway)
