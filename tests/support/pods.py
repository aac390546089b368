"""A Deployment under a mock clock: pods with workers and directories, and a name that lists them."""

import contextlib
import dataclasses
import shutil

import trio

from replikv import Cluster, MemoryNetwork, MemoryTransport, Settings
from support.clusters import QuickDisk
from support.disks import using_disk
from support.polling import until

QUICK = Settings(founding_timeout_s=2.0, control_socket="")
"""Quorum recovery starts after 8 s instead of 36 s. Virtual time costs processor time, too."""

NOTICED_S = 4.5
"""A lost quorum is noticed by then: the leader needs up to two election timeouts, and its followers two more."""

RECOVERY_S = 20.0
"""With these settings, a cluster that may recover has done so by then."""


class Pods:
    """Pods are named by one letter each. ``pods["a"]`` is the oldest worker of a pod."""

    def __init__(self, nursery, directory, seed, arguments):
        self.network = MemoryNetwork(seed)
        self.network.set_faults(delay_s=(0.0005, 0.002))
        self.directory = directory
        self.workers = {}
        self.node_ids = {}
        """For pods whose node id is not their name: they have the address of an earlier pod."""
        self.listed = []
        """The pods that the name "shop:7000" lists."""
        self.arguments = {"join": "shop:7000", "expect": 3, "ephemeral": True, "settings": QUICK, **arguments}
        self._nursery = nursery

    def __getitem__(self, name):
        return self.workers[name][0]

    @property
    def all(self):
        return [worker for workers in self.workers.values() for worker in workers]

    def start(self, names, **arguments):
        """Start one more worker in each of these pods, which are created if necessary. Does not wait."""
        pods = self

        class Transport(MemoryTransport):
            def __copy__(self):
                return Transport(self.network)

            async def resolve(self, address):
                return [f"{name}:7000" for name in pods.listed] if address == "shop:7000" else [address]

        for name in names:
            given = {"data_dir": self.directory / name, "workers": True, **self.arguments, **arguments}
            node_id = self.node_ids.get(name, name)
            worker = Cluster(node_id, address=f"{name}:7000", transport=Transport(self.network), **given)
            self.workers.setdefault(name, []).append(worker)
            if name not in self.listed:
                self.listed.append(name)
            self._nursery.start_soon(worker.run)

    def change_settings(self, **changes):
        """For the pods that start from now on."""
        self.arguments["settings"] = dataclasses.replace(self.arguments["settings"], **changes)

    async def ready(self, within_s=RECOVERY_S):
        await until(lambda: all(worker.ready() for worker in self.all), within_s)

    async def begin(self, names="abc", workers=1):
        """Start pods, and write the setting that :meth:`check` expects."""
        self.start(names * workers)
        await self.ready()
        await self[names[0]].store.put("discount", 15)
        await trio.sleep(0.5)

    async def check(self, discount=15, within_s=RECOVERY_S):
        """Every worker becomes ready, serves the setting, and accepts writes."""
        await self.ready(within_s)
        for worker in self.all:
            assert discount == await worker.store.get("discount")
            await worker.store.increment("checks")

    async def check_last_pod(self, discount=15, within_s=RECOVERY_S):
        """The only pod becomes ready as the only voter, and accepts writes once the pod "z" has joined it."""
        await self.ready(within_s)
        assert self.voters() == "".join(self.workers)
        self.start("z")
        await self.check(discount)

    def voters(self):
        members = self.all[0].status().members
        return "".join(sorted(name for name, member in members.items() if member.role == "voter"))

    def peers_of(self, names):
        """The node ids of these pods and their workers."""
        return [self.node_ids.get(name, name) + suffix for name in names for suffix in ("", ".1", ".2", ".3")]

    @contextlib.contextmanager
    def partitioned(self, *sides):
        """Partition the pods. Connections between the sides close, as they do over TCP after a timeout."""
        with self.network.partitioned(*map(self.peers_of, sides)):
            for listener in self.network._fabric.listeners.values():
                for session in listener.sessions:
                    if not self.network.reaches(session.sender, listener.node_id):
                        session.hang_up()
            yield

    async def stop(self, names):
        """Stop all workers of these pods at the same time, gracefully. Their directories and names stay."""
        async with trio.open_nursery() as nursery:
            for name in names:
                for worker in self.workers.pop(name):
                    nursery.start_soon(worker.shutdown)

    async def replace_workers(self, names):
        """Stop the oldest worker of each pod at the same time, then start new ones."""
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(self.workers[name].pop(0).shutdown)
        self.start(names)

    async def crash(self, names):
        """As :meth:`stop`, but like ``kill -9``: nothing is handed over or backed up."""
        for node_id in self.peers_of(names):
            self.network.isolate(node_id)
        for worker in [worker for name in names for worker in self.workers[name]]:
            for runner in filter(None, (worker._runner, worker._runner.host and worker._runner.host.runner)):
                if runner.created_peer is not None and runner.created_peer.supervisor.current is not None:
                    runner.created_peer.supervisor.current.running = False
        await self.stop(names)
        self.network._isolated.difference_update(self.peers_of(names))

    def forget(self, names):
        """Delete stopped pods."""
        for name in names:
            self.listed.remove(name)
            shutil.rmtree(self.directory / name, ignore_errors=True)

    async def delete(self, names):
        await self.stop(names)
        self.forget(names)

    async def kill(self, names):
        await self.crash(names)
        self.forget(names)


@contextlib.asynccontextmanager
async def deployment(directory, seed=0, **arguments):
    """Pods with these arguments of ``Cluster``. Needs ``autojump_clock``."""
    with using_disk(QuickDisk):
        async with trio.open_nursery() as nursery:
            yield Pods(nursery, directory, seed, arguments)
            nursery.cancel_scope.cancel()


def logged(logs, event):
    """The reasons of the captured lines with this event."""
    return [line.get("reason", "") for line in logs if line["event"] == event]
