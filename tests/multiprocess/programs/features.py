"""A worker that uses every feature in ``FEATURES``, and checks one of them for each line on its standard input.

It is configured by ``from_env()``. With the argument ``fork``, the worker is a child of a process that has started the
cluster, as under ``gunicorn --preload``.
"""

import base64
import collections
import contextlib
import json
import os
import sys
import traceback
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from starlette.testclient import TestClient
from support.credentials import Credentials, presented_names
from support.polling import wait_until
from support.workers import Total

from replikv.blocking import Channel, Cluster, Hello, Settings, TcpTransport
from replikv.blocking.etcd import EtcdGateway
from replikv.web import status_page

Check = Callable[[bool], None]
"""Asserts that a feature works. The argument says whether the cluster has a quorum."""


@dataclass(frozen=True)
class Feature:
    """One row of the matrix. All features share one cluster, so their options and variables are merged."""

    use: Callable[[Cluster, dict[str, Any]], contextlib.AbstractContextManager[Check]]
    """Entered in each worker as soon as it has started. It receives the merged options, and yields the check."""
    options: Callable[[], dict[str, Any]] = dict
    """Returns arguments for ``from_env()``. Called before any fork."""
    environment: Callable[[str, Path], dict[str, str]] = lambda host, directory: {}
    """Returns a host's variables. Called once per host in the test's process, with a directory that hosts share."""


def post(url: str, path: str, **request: object) -> Any:
    """Call a gateway's JSON API, and return its first response."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"{url}/v3/{path}", json.dumps(request).encode(), timeout=60) as response:
        return json.loads(response.readline())


def gateway_urls(url: str) -> list[str]:
    return [each for member in post(url, "cluster/member/list")["members"] for each in member.get("clientURLs", ())]


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


@contextlib.contextmanager
def use_gateway(cluster: Cluster, _options: dict[str, Any]) -> Iterator[Check]:
    def is_listed_by_another_gateway() -> bool:
        for other in set(gateway_urls(url)) - {url}:
            with contextlib.suppress(OSError):  # a stopped worker stays in the list
                return url in gateway_urls(other)
        return False

    def check(has_quorum: bool) -> None:
        assert encode("hello") == post(url, "kv/range", key=encode("greeting"), serializable=True)["kvs"][0]["value"]
        assert post(url, "watch", create_request={"key": encode("greeting")})["result"]["created"]
        status = post(url, "maintenance/status")
        assert (True, has_quorum) == (status["isLearner"], "leader" in status)
        assert url in gateway_urls(url)
        if has_quorum:
            post(url, "kv/put", key=encode(url), value=encode("put"), lease=post(url, "lease/grant", TTL=60)["ID"])
            assert "put" == cluster.store[url]
            wait_until(is_listed_by_another_gateway, 60)

    with EtcdGateway(cluster, "127.0.0.1:0") as gateway:
        url = f"http://{gateway.address}"
        yield check


@contextlib.contextmanager
def use_dashboard(cluster: Cluster, _options: dict[str, Any]) -> Iterator[Check]:
    def overview() -> Any:
        response = client.get("/api/overview")
        assert 200 == response.status_code, response.text
        return response.json()

    def check(has_quorum: bool) -> None:
        wait_until(lambda: has_quorum == (overview()["status"]["leader"] is not None), 60)
        status = overview()["status"]
        assert cluster.status().node_id == status["node_id"]
        assert {"a", "b", status["node_id"]} <= status["members"].keys()
        assert "hello" in client.get("/api/key?key=greeting").text
        if not has_quorum:
            assert not status["members"]["b"]["reachable"]
            wait_until(lambda: overview()["doctor"], 60)

    client = TestClient(status_page(cluster, private=False), base_url="http://localhost", client=("127.0.0.1", 1))
    yield check


@contextlib.contextmanager
def use_machine(cluster: Cluster, options: dict[str, Any]) -> Iterator[Check]:
    def check(has_quorum: bool) -> None:
        if has_quorum:
            cluster.store.barrier()
        assert (before := options["machine"].total) > 0
        if has_quorum:
            cluster.propose(b"2")
            assert before + 2 == options["machine"].total

    yield check


class CountingTransport(TcpTransport):
    def __init__(self) -> None:
        super().__init__()
        self.uses: collections.Counter[int] = collections.Counter()
        """The number of calls and frames by process id, shared by all copies."""

    def send(self, node_id: str, frame: bytes) -> bool:
        self.uses[os.getpid()] += 1
        return super().send(node_id, frame)

    async def call(self, address: str, hello: Hello, settings: Settings) -> Channel:
        self.uses[os.getpid()] += 1
        return await super().call(address, hello, settings)


@contextlib.contextmanager
def use_transport(cluster: Cluster, options: dict[str, Any]) -> Iterator[Check]:
    def check(has_quorum: bool) -> None:
        uses = options["transport"].uses
        assert (before := uses[os.getpid()]) > 0
        if has_quorum:
            cluster.store["sent"] = True
            assert uses[os.getpid()] > before

    yield check


def tls_environment(host: str, directory: Path) -> dict[str, str]:
    return Credentials(directory, host).variables | {"REPLIKV_TLS_NAMES": "true"}


@contextlib.contextmanager
def use_tls(cluster: Cluster, _options: dict[str, Any]) -> Iterator[Check]:
    def check(has_quorum: bool) -> None:
        status = cluster.status()
        for member in ("a", status.node_id) if has_quorum else ("a",):
            assert "a" in presented_names(status.members[member].address, os.environ)
        assert [] == [finding for finding in cluster.doctor() if "certificate" in finding]

    yield check


FEATURES = {
    "transport": Feature(use_transport, options=lambda: {"transport": CountingTransport()}),
    "tls": Feature(use_tls, environment=tls_environment),
    "gateway": Feature(use_gateway),
    "dashboard": Feature(use_dashboard),
    "machine": Feature(use_machine, options=lambda: {"machine": Total()}),
}


def seed(cluster: Cluster) -> None:
    """Write the state that the checks expect."""
    cluster.propose(b"1")
    cluster.store["greeting"] = "hello"
    # The host's peer is another replica, and a worker that starts without a quorum sees only what that has applied.
    cluster.snapshot()


def answer(value: object) -> None:
    sys.stdout.write(json.dumps(value) + "\n")
    sys.stdout.flush()


def serve(cluster: Cluster, options: dict[str, Any]) -> None:
    """Answer each request with one line, which holds null or a traceback."""

    def check(feature: str, has_quorum: bool) -> None:
        if isinstance(started := checks[feature], Exception):
            raise started
        started(has_quorum)

    def start(feature: Feature) -> Check | Exception:
        try:
            return stack.enter_context(feature.use(cluster, options))
        except Exception as exc:  # a feature that cannot start fails only its own checks
            return exc

    requests = {"check": check, "seed": partial(seed, cluster), "wait_ready": cluster.wait_ready}
    with contextlib.ExitStack() as stack:
        checks = {name: start(feature) for name, feature in FEATURES.items()}
        answer(cluster.status().node_id)
        for line in sys.stdin:
            name, *arguments = json.loads(line)
            try:
                requests[name](*arguments)
            except Exception:
                answer(traceback.format_exc())
            else:
                answer(None)


def main() -> int:
    options = {name: value for feature in FEATURES.values() for name, value in feature.options().items()}
    cluster = Cluster.from_env(**options)
    cluster.start()
    try:
        if sys.argv[1:] == ["fork"] and (child := os.fork()):
            return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        serve(cluster, options)
        return 0
    finally:
        cluster.close()


if __name__ == "__main__":
    sys.exit(main())
