"""Child processes for ``embedded.py``: threaded applications that embed a peer or run next to an etcd member."""

import base64
import contextlib
import http.client
import json
import os
import signal
import subprocess
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.children import Pipe
from benchmarks.member import Member
from benchmarks.others import etcd_command
from replikv import RemovedError
from replikv.blocking import Cluster

__all__ = ["serve_beside_etcd", "serve_with_peer"]


class Application:
    """A sample application whose public methods are commands that the parent process can call."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._waits_s: list[float] = []
        self._delays_s: list[float] = []
        self._putter: threading.Thread | None = None

    def put(self) -> None:
        """Write the current time to the store. The time is read from a clock that all processes share."""
        raise NotImplementedError

    def begin_puts(self, pause_s: float = 0.0) -> None:
        """Start a thread that issues puts until :meth:`end_puts` is called."""

        def put() -> None:
            while self._putter is not None:
                begun = time.monotonic()
                self.put()
                self._waits_s.append(time.monotonic() - begun)
                if pause_s:
                    time.sleep(pause_s)

        self._waits_s, self._putter = [], threading.Thread(target=put, daemon=True)
        self._putter.start()

    def end_puts(self) -> list[float]:
        """Stop issuing puts and return the latency of each one, in seconds."""
        putter, self._putter = self._putter, None
        assert putter is not None
        putter.join()
        return self._waits_s

    def delays(self) -> list[float]:
        """Return the delay between each put and its notification, for all changes since the call to ``listen``."""
        return self._delays_s

    def compute(self, threads: int) -> None:
        """Start the given number of CPU-bound threads, which run until the process exits."""

        def compute() -> None:
            while True:
                sum(range(500))

        for _ in range(threads):
            threading.Thread(target=compute, daemon=True).start()

    def cpu(self) -> float:
        """Return the CPU time used by the process that runs the peer or the etcd server, in seconds."""
        return time.clock_gettime(~self._pid << 3 | 2)  # the clock ID that clock_getcpuclockid() returns on Linux

    def kill(self) -> None:
        """Kill this process and its server, if any, with SIGKILL."""
        os.killpg(0, signal.SIGKILL)

    def serve(self, pipe: Pipe) -> None:
        """Run commands until the pipe is closed."""
        with contextlib.suppress(EOFError):
            while True:
                command, arguments = pipe.recv()
                pipe.send(getattr(self, command)(*arguments))


class _WithPeer(Application):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(os.getpid())
        self._cluster = cluster
        self.ready, self.remove, self.cpu = cluster.wait_ready, cluster.remove_member, time.process_time

    def put(self) -> None:
        self._cluster.store["time"] = time.monotonic()

    def leads(self) -> bool:
        return self._cluster.wait_leader() == self._cluster.status().node_id

    def listen(self) -> None:
        self._cluster.store.subscribe(lambda change: self._delays_s.append(time.monotonic() - change.value))


def serve_with_peer(pipe: Pipe, name: str, members: Mapping[str, str], directory: Path, **more: Any) -> None:
    """Run a child process with an embedded peer, which joins the cluster if it is not listed in ``members``."""
    data_dir = None if more.get("learner") else directory
    cluster = Cluster(name, members=members, data_dir=data_dir, **more)
    with contextlib.suppress(RemovedError), cluster:
        _WithPeer(cluster).serve(pipe)


class _BesideEtcd(Application):
    """An application that uses etcd's JSON API.

    etcd drops a put when its leader dies, so the client retries every 50 ms.
    """

    def __init__(self, pid: int, address: str) -> None:
        super().__init__(pid)
        self._address = address
        self._connection = http.client.HTTPConnection(address, timeout=0.05)

    def _call(self, path: str, **request: str) -> Any:
        while True:
            with contextlib.suppress(OSError, http.client.HTTPException):
                self._connection.request("POST", f"/v3/{path}", json.dumps(request))
                response = self._connection.getresponse()
                if response.status == http.client.OK:  # an error's body is not always JSON
                    return json.load(response)
            self._connection.close()
            time.sleep(0.001)

    def put(self) -> None:
        self._call("kv/put", key="dGltZQ==", value=base64.b64encode(str(time.monotonic()).encode()).decode())

    ready = put

    def leads(self) -> bool:
        status = self._call("maintenance/status")
        return bool(status.get("leader") == status["header"]["member_id"])

    def listen(self) -> None:
        connection = http.client.HTTPConnection(self._address)
        connection.request("POST", "/v3/watch", json.dumps({"create_request": {"key": "dGltZQ=="}}))
        lines = connection.getresponse()

        def read() -> None:
            with contextlib.suppress(OSError, http.client.HTTPException):
                for line in lines:
                    for event in json.loads(line).get("result", {}).get("events", ()):
                        self._delays_s.append(time.monotonic() - float(base64.b64decode(event["kv"]["value"])))

        threading.Thread(target=read, daemon=True).start()


def serve_beside_etcd(
    pipe: Pipe, name: str, members: Mapping[str, str], directory: Path, *, client_addresses: Mapping[str, str]
) -> None:
    """Run a child process that starts an etcd member and acts as its client.

    The parent chooses every address, because a child could pick a port that another member is about to bind.
    """
    member = Member(name, directory, addresses=members, client_addresses=client_addresses)
    with subprocess.Popen(etcd_command(member), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            _BesideEtcd(server.pid, member.client_address).serve(pipe)
        finally:
            server.kill()
