"""Hosts with TLS files, whose workers all run in the test's event loop, on loopback."""

from pathlib import Path

import pytest
import trio

from replikv import Cluster, Settings
from replikv.demo.ports import HOST
from replikv.transport import renewal
from support.credentials import Credentials, presented_names
from support.ports import ports_in_a_row

QUICK = Settings(
    heartbeat_interval_s=0.05,
    election_timeout_s=0.5,
    reconnect_delay_s=0.01,
    reconnect_delay_max_s=0.1,
    connect_timeout_s=2.0,
)


class TlsHosts:
    """Each cluster is created by ``from_env()``, with its host's TLS variables."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery, names="abc") -> None:
        for interval in ("RELOAD_INTERVAL_S", "PROBE_INTERVAL_S", "LOAD_GRACE_S"):
            monkeypatch.setattr(renewal, interval, 0.1)
        self._directory, self._monkeypatch, self._nursery = directory, monkeypatch, nursery
        first = ports_in_a_row(6 * len(names))
        self.members = {name: f"{HOST}:{first + 6 * number}" for number, name in enumerate(names)}
        self.files = {name: Credentials(directory, name) for name in names}
        self._expects = False

    def use_expect(self) -> None:
        """Bootstrap with ``expect=`` instead of ``members=``."""
        self._expects = True

    def create(self, name: str, variables=None, **arguments) -> Cluster:
        bootstrap = {"members": self.members}
        if self._expects:
            bootstrap = {"address": self.members[name], "join": [*self.members.values()], "expect": len(self.members)}
        arguments = bootstrap | {"data_dir": self._directory / name, "settings": QUICK} | arguments
        with self._monkeypatch.context() as patch:
            for variable, value in (self.files[name].variables | (variables or {})).items():
                patch.setenv(variable, value)
            return Cluster.from_env(name, **arguments)

    async def start(self, name: str, variables=None, **arguments) -> Cluster:
        cluster = self.create(name, variables, **arguments)
        await self._nursery.start(cluster.run)
        return cluster

    async def start_all(self, variables=None, **arguments) -> dict[str, Cluster]:
        """Start one process on each host, and wait until all are ready and have the key "k"."""
        clusters = {}

        async def start(name: str) -> None:
            cluster = clusters[name] = await self.start(name, variables, **arguments)
            await cluster.wait_ready()
            await cluster.store.put("k", 1)

        async with trio.open_nursery() as nursery:
            for name in self.members:
                nursery.start_soon(start, name)
        return clusters

    async def presented(self, name: str, *, asker: str) -> set[str]:
        """Return the names in the certificate that a host's peer shows on a new connection."""
        return await trio.to_thread.run_sync(presented_names, self.members[name], self.files[asker].variables)


def finding(cluster: Cluster, words: str) -> bool:
    return any(words in each for each in cluster.doctor())
