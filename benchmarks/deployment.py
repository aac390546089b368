"""The README's deployments: asyncio workers with ``from_env()``, on one host, or on three hosts with a secret.

All processes run on this host. Each simulated host has its own name, data directory and range of loopback ports.
"""

import contextlib
import secrets
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import replikv
from benchmarks.children import Child, ChildFailedError, source_of
from benchmarks.deployment_child import Worker, serve_worker
from benchmarks.member import NAMES, free_address_range

__all__ = ["Deployment", "deployments"]

WORKERS_PER_HOST_MAX: Final = 16
LEADER_TIMEOUT_S: Final = 20.0


class Deployment:
    """The worker processes of one cluster. Call :meth:`grow` to start them."""

    def __init__(self, directory: Path, kind: type[Worker], package: Path | None, *, one_host: bool = False) -> None:
        directory.mkdir(parents=True)
        self._directory = directory
        self._kind = kind
        self._source = source_of(package, directory) if package else None
        # The host's peer listens on the first port, and its workers on the following ones.
        members = (f"{host}={free_address_range(1 + WORKERS_PER_HOST_MAX)}" for host in NAMES)
        self._members = None if one_host else ",".join(members)
        self._secret = secrets.token_hex(16)
        self.hosts: dict[str, list[Child]] = {host: [] for host in (NAMES[:1] if one_host else NAMES)}
        """The workers of each host, oldest first. The first one runs the host's voting peer, until it is killed."""

    @property
    def workers(self) -> list[Child]:
        """The workers of all hosts."""
        return [worker for workers in self.hosts.values() for worker in workers]

    def grow(self, per_host: int) -> None:
        """Start workers until every host has this many, and wait until they are ready."""
        assert per_host <= WORKERS_PER_HOST_MAX or not self._members
        for count in (1, per_host):  # a host's first worker starts alone, so that it is the one to run the host's peer
            for host, workers in self.hosts.items():
                while len(workers) < count:
                    workers.append(self._start(host))
            for worker in self.workers:
                worker.call("ready")

    def _start(self, host: str) -> Child:
        environment = {"REPLIKV_DATA_DIR": str(self._directory.absolute() / host)}
        if self._members:
            environment |= {"REPLIKV_NODE": host, "REPLIKV_MEMBERS": self._members, "REPLIKV_SECRET": self._secret}
        return Child(f"a worker on host {host}", serve_worker, self._kind, environment, source=self._source)

    def leader(self) -> Child:
        """Wait until exactly one worker runs the leader, and return it. Raise ChildFailedError on timeout."""
        deadline = time.monotonic() + LEADER_TIMEOUT_S
        while time.monotonic() < deadline:
            if len(leaders := [worker for worker in self.workers if worker.call("leads")]) == 1:
                return leaders[0]
            time.sleep(0.1)
        raise ChildFailedError(f"the workers did not elect a leader within {LEADER_TIMEOUT_S:.0f} s")

    def remote_from(self, worker: Child) -> list[Child]:
        """Return the workers on the other two hosts."""
        return [other for workers in self.hosts.values() if worker not in workers for other in workers]

    def cpu_s(self) -> dict[Child, float]:
        """Return the CPU time that each worker has used so far."""
        return {worker: worker.call("cpu") for worker in self.workers}

    def kill(self, *victims: Child) -> None:
        """Kill workers with SIGKILL. :meth:`grow` replaces them."""
        for victim in victims:
            victim.kill()
        self.hosts = {host: [one for one in workers if one not in victims] for host, workers in self.hosts.items()}


@contextlib.contextmanager
def deployments(
    directory: Path, baseline: Path | None, *, kind: type[Worker] = Worker, fork: bool = True, one_host: bool = False
) -> Iterator[dict[str, Deployment]]:
    """Yield a deployment named "replikv", and one named "baseline" if a checkout of another version is given.

    Workers are forked, which is much faster than starting new interpreters, unless ``fork`` is false. A baseline cannot
    be forked, so in that case neither version is. All workers are killed when the ``with`` block exits.
    """
    packages = {"replikv": None if fork and not baseline else Path(replikv.__file__).parent}
    if baseline:
        packages["baseline"] = baseline / "replikv"
    versions = {
        name: Deployment(directory / name, kind, package, one_host=one_host) for name, package in packages.items()
    }
    try:
        yield versions
    finally:
        for deployment in versions.values():
            deployment.kill(*reversed(deployment.workers))  # newest first, so that none takes over its host's peer
