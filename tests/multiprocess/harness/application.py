"""Runs ``programs/application.py`` with either release, and kills, pauses and stops them."""

import contextlib
import signal
import sys
import time
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from support.polling import wait_until
from support.ports import ports_in_a_row

from harness.release_process import TIMEOUT_S, ReleaseProcess
from replikv.demo.ports import HOST

LEASE_TTL_S = 2.0
"""The TTL of locks, queue claims and the job. The application tolerates losing them, as it may on a busy machine."""

IN_EVERY_PROCESS = ("put", "ttl", "incremented", "held", "fenced", "configured")
IN_ANY_PROCESS = ("enqueued", "bounced", "consumed", "run finished")
TTL_METHODS = {"put", "increment", "setdefault", "compare_and_set", "replace"}


class Application:
    """A cluster with a process for each name, whose first letter is its host. ``absent`` hosts are never started."""

    def __init__(
        self, directory: Path, cleanup: contextlib.ExitStack, names: list[str], absent: str, seed: int
    ) -> None:
        self.names = names
        self.hosts = sorted({name[0] for name in names})
        self.running: dict[str, ReleaseProcess] = {}
        self._started: list[ReleaseProcess] = []
        self._required = IN_EVERY_PROCESS
        self._directory, self._cleanup, self._seed = directory, cleanup, seed
        self._join = not absent  # with join=True, the bootstrap waits for every member
        hosts = sorted({*self.hosts, *absent})
        self._members = {host: f"{HOST}:{ports_in_a_row(len(self.on_host(host)) + 1)}" for host in hosts}

    def on_host(self, host: str) -> list[str]:
        return [name for name in self.names if name[0] == host]

    def call(self, name: str, request: str, **arguments: object) -> Any:
        return self.running[name].request(name=request, **arguments)["result"]

    def leader(self) -> str:
        return wait_until(lambda: next((name for name in self.running if self.call(name, "is_leader")), None))

    def events(self, kind: str) -> list[dict[str, Any]]:
        """Return the events of all processes, including those that have exited."""
        return [event for process in self._started for event in process.events(kind)]

    def spawn(self, sources: Mapping[str, Path]) -> None:
        """Start processes with these packages, but not their workloads."""
        for name, source in sources.items():
            host, label = name[0], f"{name}.{len(self._started)}"
            cluster = {"data_dir": self._directory / host, "workers": len(self.on_host(host)) > 1}
            if len(self._members) > 1:
                cluster |= {
                    "node_id": host,
                    "members": self._members,
                    "join": self._join,
                    "secret": "only for this test",
                }
            arguments = {"name": label, "seed": self._seed, "lease_ttl_s": LEASE_TTL_S, "cluster": cluster}
            process = self._cleanup.enter_context(ReleaseProcess("application.py", source, **arguments))
            self.running[name] = process
            self._started.append(process)
            _log(f"started {label} as process {process.child.pid} from {source}")

    def wait_connected(self) -> None:
        for name in self.running:
            self.call(name, "write")

    def start_workloads(self, names: Collection[str]) -> None:
        for name in names:
            self.call(name, "start")
        self.wait_for_progress(self.names)

    def inject(self, fault: str, victims: list[str], *, lasting: bool, source: Path | None = None) -> None:
        """Kill, stop or pause processes, bring them back, and wait until the whole workload has resumed.

        A lasting fault outlives the victims' leases, and the other processes must carry on if they have a quorum.
        The victims restart with the package in ``source``, by default the one that they ran before.
        """
        _log(f"{fault} {victims}, {lasting=}")
        processes = {name: self.running[name] for name in victims}
        for process in processes.values():
            process.check_running()
            if fault == "stop":
                process.stop()
            else:  # pausing before a kill keeps one victim from taking over from another
                process.child.send_signal(signal.SIGSTOP)
        if fault == "kill":
            for process in processes.values():
                process.kill()

        if lasting or fault == "pause":
            time.sleep(LEASE_TTL_S * (1.25 if lasting else 0.4))
        if lasting and (survivors := self._survivors(fault, victims)):
            self.wait_for_progress(survivors)

        if fault == "pause":
            for process in processes.values():
                process.child.send_signal(signal.SIGCONT)
            self.wait_for_progress(self.names)
        else:
            self.spawn({name: source or process.source for name, process in processes.items()})
            self.start_workloads(victims)

    def _survivors(self, fault: str, victims: list[str]) -> list[str]:
        """Return the processes that are sure to have a quorum. A paused process may be running its host's peer."""
        stalled = {name[0] for name in victims if fault == "pause"}
        others = [name for name in self.names if name not in victims and name[0] not in stalled]
        return others if 2 * len({name[0] for name in others}) > len(self._members) else []

    @contextlib.contextmanager
    def tolerating_refused_ttls(self) -> Iterator[None]:
        """Do not wait for TTL writes to succeed. Their results are still checked."""
        self._required = tuple(kind for kind in IN_EVERY_PROCESS if kind != "ttl")
        try:
            yield
        finally:
            self._required = IN_EVERY_PROCESS

    def wait_for_progress(self, names: list[str]) -> None:
        """Wait until every kind of operation has succeeded twice more, so that it has also started anew."""

        def counts() -> dict[tuple[str, str], int]:
            own = {(name, kind): len(self.running[name].events(kind)) for name in names for kind in self._required}
            return own | {("any process", kind): len(self.events(kind)) for kind in IN_ANY_PROCESS}

        before, deadline = counts(), time.monotonic() + TIMEOUT_S
        while missing := [key for key, count in counts().items() if count < before[key] + 2]:
            assert time.monotonic() < deadline, f"no progress within {TIMEOUT_S:g} s: {missing}"
            for name in names:
                self.running[name].check_running()
            time.sleep(0.05)

    def drain(self) -> None:
        """Stop the producers once every kind of TTL write has succeeded, and wait until the queue is empty."""
        wait_until(lambda: TTL_METHODS == {event["method"] for event in self.events("ttl")})
        for name in self.names:
            self.call(name, "stop_producing")
        wait_until(lambda: not self.call(self.names[0], "backlog"))


def _log(message: str) -> None:
    """Add a line to the processes' logs, which pytest shows if the test fails."""
    sys.stderr.write(f"---- {time.strftime('%X')} {message}\n")
