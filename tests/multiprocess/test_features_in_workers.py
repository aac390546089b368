"""Every feature works in each kind of worker. To add one, add a row to ``FEATURES`` in programs/features.py.

All cases share one cluster of two hosts on loopback, so stopping host b takes the quorum away from host a.
"""

import contextlib
import json
import os
import subprocess
import sys

import pytest
from harness import BUFFERED, PROGRAMS_DIR
from programs.features import FEATURES

from replikv.demo.ports import HOST, free_ports


class Worker:
    """A process that runs programs/features.py."""

    def __init__(self, environment, log, *arguments):
        self._log = log
        with log.open("ab") as stderr:
            self._process = subprocess.Popen(
                [sys.executable, PROGRAMS_DIR / "features.py", *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                env=environment,
                text=True,
            )

    def read(self):
        """Return the next line of output. The first is the node ID."""
        line = self._process.stdout.readline()
        assert line, self._log.read_text()
        return json.loads(line)

    def call(self, *request):
        print(json.dumps(request), file=self._process.stdin, flush=True)
        if (error := self.read()) is not None:
            pytest.fail(error)

    def stop(self):
        """Shut down gracefully, which must succeed with or without a quorum."""
        if self._process.returncode is None:
            try:
                self._process.communicate(timeout=60)
            finally:
                self.kill()
            assert 0 == self._process.returncode, self._log.read_text()

    def kill(self):
        with self._process:
            self._process.kill()


class Hosts:
    """Hosts a and b. Each method that is named after a situation returns a worker of host a in that situation."""

    def __init__(self, directory, stack):
        self._directory, self._stack = directory, stack
        members = ",".join(f"{host}={HOST}:{port}" for host, port in zip("ab", free_ports(2), strict=True))
        self._environments = {host: self._environment(host, members) for host in "ab"}
        self._first, self._other_host, self._waiting = self._launch("a"), self._launch("b"), None
        assert ("a.1", "b.1") == (self._first.read(), self._other_host.read())
        self._first.call("wait_ready")
        self._first.call("seed")

    def _environment(self, host, members):
        paths = [str(PROGRAMS_DIR.parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]
        environment = os.environ | BUFFERED
        environment |= {
            "PYTHONPATH": os.pathsep.join(paths),
            "REPLIKV_NODE": host,
            "REPLIKV_MEMBERS": members,
            "REPLIKV_DATA_DIR": str(self._directory / host),
            "REPLIKV_SECRET": "only for these tests",
        }
        for feature in FEATURES.values():
            environment |= feature.environment(host, self._directory)
        return environment

    def _launch(self, host, *arguments):
        worker = Worker(self._environments[host], self._directory / f"{host}.log", *arguments)
        self._stack.callback(worker.stop)
        return worker

    def _start(self, host, *arguments):
        worker = self._launch(host, *arguments)
        worker.read()
        return worker

    def _ready(self, worker):
        worker.call("wait_ready")
        return worker

    def _restore_quorum(self):
        self._other_host = self._other_host or self._start("b")

    def first(self):
        self._restore_quorum()
        return self._ready(self._first)

    def second(self):
        self._restore_quorum()
        return self._ready(self._start("a"))

    def forked(self):
        self._restore_quorum()
        return self._ready(self._start("a", "fork"))

    def waiting(self):
        if self._other_host is not None:
            self._other_host.kill()
        self._other_host, self._waiting = None, self._start("a")
        return self._waiting

    def joined_late(self):
        worker, self._waiting = self._waiting or self.waiting(), None
        self._restore_quorum()
        return self._ready(worker)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Hosts(tmp_path_factory.mktemp("hosts"), stack)


@pytest.fixture(
    scope="module",
    params=["first", "second", pytest.param("forked", marks=pytest.mark.posix("forks")), "waiting", "joined_late"],
)
def situation(request):
    return request.param


@pytest.fixture(scope="module")
def worker(hosts, situation):
    return getattr(hosts, situation)()


@pytest.mark.fast_cases("waiting-gateway")
@pytest.mark.parametrize("feature", FEATURES)
def test_a_feature_works_in_a_worker(worker, situation, feature):
    worker.call("check", feature, situation != "waiting")
