"""A gateway in a worker that has had no quorum since it started.

tests/multiprocess/test_features_in_workers.py covers the same gateway after the worker has joined.
"""

import json
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.workers import MEMBERS

from replikv import MemoryNetwork, MemoryTransport, Settings
from replikv.blocking import Cluster
from replikv.blocking.etcd import EtcdGateway

KEY = {"key": "a2V5"}
LOCAL = [
    ("/version", None),
    ("/v3/kv/range", KEY | {"serializable": True}),
    ("/v3/kv/range", KEY | {"serializable": True, "revision": 2}),
    ("/v3/watch", {"create_request": KEY | {"start_revision": 3}}),
    ("/v3/cluster/member/list", {}),
    ("/v3/maintenance/status", {}),
    ("/v3/maintenance/alarm", {}),
    ("/v3/maintenance/hash", {}),
    ("/v3/maintenance/defragment", {}),
]
NEED_A_QUORUM = [
    ("/v3/kv/range", KEY),
    ("/v3/kv/put", KEY),
    ("/v3/kv/deleterange", KEY),
    ("/v3/kv/txn", {"success": [{"request_put": KEY}]}),
    ("/v3/kv/compaction", {"revision": 3}),
    ("/v3/lease/grant", {"TTL": 60}),
    ("/v3/lease/grant", {"TTL": 60, "ID": -1}),
    ("/v3/lease/revoke", {"ID": 1}),
    ("/v3/lease/keepalive", {"ID": 1}),
    ("/v3/lease/timetolive", {"ID": 1}),
    ("/v3/lease/leases", {}),
    ("/v3/cluster/member/list", {"linearizable": True}),
    ("/v3/lock/lock", {"name": "a2V5"}),
    ("/v3/election/campaign", {"name": "a2V5"}),
    ("/v3/election/leader", {"name": "a2V5"}),
]


@pytest.mark.slow
def test_local_calls_work_and_the_others_time_out(tmp_path):
    network, settings = MemoryNetwork(), Settings(request_timeout_s=3.0)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def host(name):
        transport = MemoryTransport(network)
        return Cluster(
            name, members=MEMBERS, data_dir=tmp_path / name, workers=True, transport=transport, settings=settings
        )

    def error_of(call):
        path, body = call
        try:
            response = opener.open(
                f"http://{gateway.address}{path}", None if body is None else json.dumps(body).encode()
            )
        except urllib.error.HTTPError as exc:
            response = exc
        with response:
            error = json.loads(response.readline()).get("error", "" if response.status == 200 else response.status)
        return error["message"] if isinstance(error, dict) else error

    hosts = [host(name) for name in MEMBERS]
    with ThreadPoolExecutor(32) as pool:
        try:
            list(pool.map(Cluster.start, hosts))
            hosts[0].wait_ready()
            for value in range(3):
                hosts[0].store["key"] = value
            hosts[0].store.compact(1)
            hosts[0].snapshot()
        finally:
            list(pool.map(Cluster.close, hosts))
        with host("a") as cluster, EtcdGateway(cluster, "127.0.0.1:0") as gateway:
            assert [""] * len(LOCAL) == list(pool.map(error_of, LOCAL))
            health, *errors = pool.map(error_of, [("/health", None), *NEED_A_QUORUM])
            assert 503 == health
            assert ["etcdserver: request timed out"] * len(NEED_A_QUORUM) == errors
