"""Clusters of released and current code on one in-memory network, for tests with ``autojump_clock``."""

import contextlib
import functools
import importlib
import importlib.util
import random
import re
import shutil
import sys

import pytest
import trio

import replikv
from replikv.jobs import state as job_state  # noqa: F401  # used by REWRITES
from replikv.peer.system import SYSTEM
from support.clusters import QuickDisk, addresses, call_at_once
from support.disks import using_disk
from support.polling import until
from support.releases import temporary_check_out

REWRITES = {
    r"\bfrom replikv\b": "from {name}",
    r"\bimport replikv\b([.\w]*)": r"import {name}\1, {name} as replikv",
    r'(?<=import_module\(")replikv|(?<=")replikv(?=\.recipes\.)': "{name}",
    # Fork handlers cannot be unregistered, and would run in later tests.
    r'hasattr\(os, "register_at_fork"\)': "False",
    # A virtual clock does not wait for threads.
    r"\b(blocking|prepare_ahead): bool = True": r"\1: bool = False",
    r'("instead of threads", default=)None': r"\1trio.lowlevel.checkpoint",
    # All hosts agree on the virtual time of day.
    r'trio\.lowlevel\.RunVar\[float\]\("the time of day.*': "{this}.job_state._origin",
    # The first two releases lack this callback of the current transport.
    r"\nclass (Peer|Connections):\n": r"\g<0>    unreachable = staticmethod(lambda _: None)\n",
    # Election timeouts follow the test's seed.
    r"(?<=randomness or )random\.Random|(?<=Callable\[\[\], Random\] = )Random": "{this}.seeded_random",
}
"""The edits that let a release run next to the current package. None affects what it stores or sends."""

SETTINGS = {"control_socket": "", "wal_segment_bytes": 1 << 16, "move_busy_leader": False}
"""The defaults for each release that has them. Real CPU time must not move the leader."""


def seeded_random() -> random.Random:
    return SYSTEM.get().random()


@functools.cache
def release(commit):
    """Import a release's package under a name of its own."""
    name, source = f"released_{commit}", temporary_check_out(commit) / "replikv"
    this = f"__import__('sys').modules[{__name__!r}]"
    for path in source.rglob("*.py"):
        text = path.read_text("utf-8")
        for pattern, replacement in REWRITES.items():
            text = re.sub(pattern, replacement.format(name=name, this=this), text)
        path.write_text(text, "utf-8")
    spec = importlib.util.spec_from_file_location(name, source / "__init__.py")
    package = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(package)
    importlib.import_module(f"{name}.recipes")
    return package


class Hosts:
    """One process per host, named by a letter. ``hosts["a"]`` is the ``Cluster`` of a running process."""

    def __init__(self, nursery, directory, members):
        self.network = replikv.MemoryNetwork()
        self.running = {}
        self._nursery, self._directory, self._members = nursery, directory, addresses(members)
        self._stops = {}

    def __getitem__(self, name):
        return self.running[name]

    async def start(self, names, package=replikv, program=None, *, settings=None, **arguments):
        """Start these hosts together. Each runs ``await program(package, cluster)`` once its cluster has started."""
        defaults = {name: value for name, value in SETTINGS.items() if hasattr(package.Settings, name)}
        chosen = package.Settings(**defaults | (settings or {}))
        with trio.fail_after(60):
            async with trio.open_nursery() as starting:
                for name in names:
                    place = {"members": self._members}
                    if package is replikv:  # some tests start only a majority, which the releases allow by default
                        place["join"] = False
                    if "join" in arguments:
                        place = {} if "members" in arguments else {"address": f"memory-{name}"}
                    given = {"node_id": name, "data_dir": self._directory / name, **place, **arguments}
                    cluster = package.Cluster(transport=replikv.MemoryTransport(self.network), settings=chosen, **given)
                    starting.start_soon(self._nursery.start, self._run, name, package, cluster, program)

    async def _run(self, name, package, cluster, program, task_status):
        scope, stopped = self._stops[name] = trio.CancelScope(), trio.Event()
        async with cluster:
            self.running[name] = cluster
            task_status.started()
            with scope:
                if program is not None:
                    await program(package, cluster)
                await trio.sleep_forever()
        stopped.set()

    async def stop(self, name):
        """Shut a process down gracefully."""
        del self.running[name]
        scope, stopped = self._stops.pop(name)
        scope.cancel()
        await stopped.wait()

    async def kill(self, name):
        """Crash a host: nothing that its process does from now on reaches the network or stays in its directory."""
        directory, saved = self._directory / name, self._directory / f"{name}.saved"
        directory.mkdir(exist_ok=True)
        shutil.copytree(directory, saved, ignore=shutil.ignore_patterns("lock"))
        with self.network.partitioned(name, self.running.keys() - {name}):
            await self.stop(name)
        shutil.rmtree(directory)
        saved.rename(directory)

    async def elect(self, name):
        """Make this host the leader, and wait until every running host has caught up with it."""
        await until(lambda: name in self.voters(name))
        await self[name].store.barrier()
        await self[name].transfer_leadership(name)
        await trio.sleep(1)  # for the leader to record the members' attributes
        for cluster in self.running.values():
            await cluster.store.barrier()

    def voters(self, name):
        """Return the voters that this host knows of, in alphabetical order."""
        return "".join(sorted(each for each, member in self[name].status().members.items() if member.role == "voter"))


@contextlib.asynccontextmanager
async def mixed_cluster(directory, members="abc"):
    """Yield the hosts of a cluster with these initial members. None is running yet."""
    with using_disk(QuickDisk), pytest.MonkeyPatch.context() as patch:
        patch.setattr(trio.to_thread, "run_sync", call_at_once)
        async with trio.open_nursery() as nursery:
            yield Hosts(nursery, directory, members)
            nursery.cancel_scope.cancel()
