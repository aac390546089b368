"""An application that uses all of the main features at once and reports each result.

Times in events come from the monotonic clock, which all processes on a host share.
"""

import contextlib
import dataclasses
import itertools
import json
import logging
import random
import sys
import time

import trio
from reporting import report, tell

import replikv
from replikv import ABSENT, Cluster, LeaseExpiredError, OutcomeUnknownError, Put, Settings, UnavailableError
from replikv.recipes import Queue, Run, Schedule

SETTINGS = Settings(
    heartbeat_interval_s=0.05,
    election_timeout_s=0.5,
    request_timeout_s=2,  # so that calls fail during an outage
    wal_segment_bytes=1 << 20,
    snapshot_log_entries=500,
    trailing_entries=50,
)
KEY_TTL_S = 86_400
"""Longer than any test, so every key must still exist at the end."""

BACKLOG_MAX = 10
TIMEOUTS = (UnavailableError, OutcomeUnknownError)


@dataclasses.dataclass
class Shop:
    banner: str = ""


class BounceError(Exception):
    """Makes the queue retry an item."""


class Workload:
    """The operations of one process. An error that the manual does not allow for crashes the process."""

    def __init__(self, cluster, shop, name, seed, lease_ttl_s):
        self.cluster, self.store, self.shop, self.lease_ttl_s = cluster, cluster.store, shop, lease_ttl_s
        self.random = random.Random(f"{seed}/{name}")
        self.ids = (f"{name}-{number}" for number in itertools.count())
        self.queue = Queue(self.store, "mails", visibility_s=lease_ttl_s, retry_after_s=0.05, max_deliveries=None)
        self.bounces = itertools.cycle((True, False))
        self.ttl_methods = itertools.cycle(("put", "increment", "setdefault", "compare_and_set", "replace"))
        self.stopping, self.stopped = trio.Event(), trio.Event()

    async def run(self):
        """Run the producers until ``stopping`` is set, and the consumer and the job until the process exits."""
        Schedule(self.cluster, ttl_s=self.lease_ttl_s).every(seconds=0.2, name="report")(self.job)
        async with trio.open_nursery() as consumers:
            consumers.start_soon(self.repeat, self.consume, trio.Event())
            async with trio.open_nursery() as producers:
                for operation in (self.put, self.write_with_ttl, self.count, self.lock, self.enqueue, self.configure):
                    producers.start_soon(self.repeat, operation, self.stopping)
            self.stopped.set()

    async def repeat(self, operation, stop):
        while not stop.is_set():
            with contextlib.suppress(*TIMEOUTS):
                await operation()
            await trio.sleep(self.random.uniform(0, 0.2))

    @contextlib.contextmanager
    def new_key(self, kind, **facts):
        """Yield an unused key and a value, and report the outcome of writing them if it is known."""
        key, value = f"{kind}/{next(self.ids)}", self.random.getrandbits(32)
        try:
            yield key, value
        except UnavailableError:
            report("rejected", key=key)
        else:
            report(kind, key=key, value=value, **facts)

    async def put(self):
        with self.new_key("put") as (key, value):
            await self.store.put(key, value)
            assert value == self.store[key]

    async def write_with_ttl(self):
        method = next(self.ttl_methods)
        with self.new_key("ttl", method=method) as (key, value):
            match method:
                case "put":
                    await self.store.put(key, value, ttl_s=KEY_TTL_S)
                case "compare_and_set":
                    assert await self.store.compare_and_set(key, ABSENT, value, ttl_s=KEY_TTL_S)
                case "replace":
                    assert await self.store.replace(key, value, revision=0, ttl_s=KEY_TTL_S)
                case _:
                    assert value == await getattr(self.store, method)(key, value, ttl_s=KEY_TTL_S)

    async def count(self):
        await self.increment("counters/permanent")
        await self.increment("counters/expiring", ttl_s=KEY_TTL_S)

    async def increment(self, key, **options):
        report("incrementing", key=key)
        start = time.monotonic()
        try:
            total = await self.store.increment(key, **options)
        except UnavailableError:
            report("not incremented", key=key)
        else:
            report("incremented", key=key, total=total, start=start, end=time.monotonic())

    async def lock(self):
        """Increment a number with a separate read and write, which only the lock and its fence make atomic."""
        with contextlib.suppress(LeaseExpiredError):
            async with self.cluster.lock("ledger", ttl_s=self.lease_ttl_s) as held:
                start = time.monotonic()
                number = await self.store.get("ledger", 0) + 1
                await trio.sleep(0.03)
                end = time.monotonic()
                if held.lease.remaining_s:  # checked after reading the clock, since a pause can come at any point
                    report("held", token=held.token, start=start, end=end)
                if await self.store.txn([held.fence], [Put("ledger", number), Put(f"ledger/{number}", held.token)]):
                    report("fenced", key=f"ledger/{number}", value=held.token)

    async def enqueue(self):
        if self.queue.size < BACKLOG_MAX:
            item = {"id": next(self.ids), "bounces": next(self.bounces)}
            try:
                report("enqueued", number=await self.queue.put(item), **item)
            except UnavailableError:
                report("not enqueued", **item)

    async def consume(self):
        with contextlib.suppress(LeaseExpiredError, BounceError):
            async with self.queue.receive() as delivery:
                await trio.sleep(0.02)
                if delivery.item["bounces"] and delivery.count == 1:
                    report("bounced")
                    raise BounceError
                key, receipt = f"receipts/{next(self.ids)}", {"number": delivery.number, **delivery.item}
                await delivery.acknowledge(Put(key, receipt))
                report("consumed", key=key, value=receipt)

    async def configure(self):
        banner = next(self.ids)
        revision = await self.store.put("settings/banner", banner)
        report("configured", banner=banner, revision=revision, seen=self.shop.banner)

    async def job(self, run: Run):
        report("run started", due=run.due.timestamp(), token=run.token)
        key = f"runs/{run.due.isoformat()}"
        with contextlib.suppress(*TIMEOUTS):
            if await self.store.txn([run.fence], [Put(key, run.token)]):
                report("run finished", key=key, value=run.token)


class Requests:
    def __init__(self, workload, nursery):
        self.workload, self.cluster, self.store, self.nursery = workload, workload.cluster, workload.store, nursery

    async def write(self, **options):
        """Write a key that is not checked, and return the command version."""
        await self.store.put("scratch", None, **options)
        return self.cluster.status().commands_version

    async def is_leader(self):
        return self.cluster.is_leader

    async def start(self):
        self.nursery.start_soon(self.workload.run)

    async def stop_producing(self):
        self.workload.stopping.set()
        await self.workload.stopped.wait()

    async def backlog(self):
        await self.store.barrier()
        return self.workload.queue.size

    async def state(self):
        await self.store.barrier()
        entries = [entry for entry in self.store.entries() if not entry.key.startswith(("queues/", "locks/"))]
        return {
            "items": {entry.key: entry.value for entry in entries},
            "leased": [entry.key for entry in entries if entry.lease],
            "banner": self.workload.shop.banner,
            "banner_revision": self.store.entry("settings/banner").mod_revision,
        }

    async def answer(self, name, **arguments):
        try:
            tell(result=await getattr(self, name)(**arguments))
        except TIMEOUTS:
            tell()


async def main(arguments):
    logging.basicConfig(level=logging.INFO, format=f"%(asctime)s {arguments['name']} %(message)s")
    cluster = Cluster.from_env(**arguments.pop("cluster"), settings=SETTINGS)
    shop = cluster.bind("settings/", Shop())
    async with cluster, trio.open_nursery() as nursery:
        requests = Requests(Workload(cluster, shop, **arguments), nursery)
        tell(package=replikv.__file__)
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            await requests.answer(**json.loads(line))
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, json.loads(sys.argv[1]))
