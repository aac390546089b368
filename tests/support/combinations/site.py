"""An application with two workers, and the real CLI, dashboard and gateway, all under a virtual clock."""

import base64
import contextlib
import dataclasses
import io
import json
import math

import trio
from etcd.json_client import JsonClient
from starlette.testclient import TestClient

from replikv import ClusterClosedError, LeaseExpiredError, Settings
from replikv.cli import main
from replikv.etcd import EtcdGateway
from replikv.web import status_page

SETTINGS = Settings(
    heartbeat_interval_s=0.25, founding_timeout_s=2, keys_max=200, state_bytes_max=100_000, leases_max=20
)
"""Small quotas are quick to fill, and rare heartbeats make virtual time cheap."""

ONE_HOST = {"members": {"a": "a:7000"}, "join": True, "expect": None, "ephemeral": None, "settings": SETTINGS}


class RefusedError(Exception):
    """The CLI or the gateway reported an error."""


@dataclasses.dataclass
class Hold:
    """A ``with`` block that a background task keeps open until it is released, or loses its lease or its cluster."""

    value: object = None
    released: trio.Event = dataclasses.field(default_factory=trio.Event)
    exited: trio.Event = dataclasses.field(default_factory=trio.Event)

    async def run(self, block, task_status):
        with contextlib.suppress(LeaseExpiredError, ClusterClosedError):
            async with block as self.value:
                task_status.started(self)
                await self.released.wait()
        self.exited.set()

    async def release(self):
        self.released.set()
        await self.exited.wait()


class Site:
    """The application runs on host "a", and uses one feature."""

    def __init__(self, pods, nursery, feature):
        pods.network.set_faults(delay_s=(0, 0))  # messages must arrive while the clock is stopped
        self.pods, self.nursery, self.holds = pods, nursery, []
        self.data_dir, self.location = pods.directory / "a", pods.directory / "location"
        self.backup, self.export = pods.directory / "monday.backup", pods.directory / "map.jsonl"
        self.continues_revisions = True
        """Whether the current cluster knows which revisions the first one has used."""
        self.is_imported = False
        """Whether the current cluster got all of its data from an export."""
        self.was_full = False
        """Whether a full quota stopped the change of state."""
        self.feature = feature(self)

    @property
    def workers(self):
        return self.pods.workers["a"]

    @property
    def store(self):
        return self.workers[0].store

    def launch(self, hosts, **arguments):
        """Start a process on each host, without the application's declarations."""
        for host in hosts:
            self.pods.start(host, **arguments, **self.feature.arguments())

    async def start(self, workers=2):
        for _ in range(workers):
            self.launch("a")
            self.feature.declare(self.workers[-1])
            await self.pods.ready()

    async def stop(self):
        await self.release()
        await self.pods.stop("a")

    async def hold(self, block):
        self.holds.append(await self.nursery.start(Hold().run, block))
        return self.holds[-1]

    async def release(self):
        while self.holds:
            await self.holds.pop().release()

    async def in_thread(self, function):
        """Stop the clock during a blocking call, so that the host's speed cannot affect the outcome."""
        clock = trio.lowlevel.current_clock()
        clock.autojump_threshold = math.inf
        try:
            return await trio.to_thread.run_sync(function)
        finally:
            clock.autojump_threshold = 0

    async def cli(self, *words):
        """Run a command, and return its output."""
        with io.TextIOWrapper(io.BytesIO(), "utf-8") as output, contextlib.redirect_stdout(output):
            if await self.in_thread(lambda: main([*map(str, words)])):
                raise RefusedError(words)
            return output.buffer.getvalue().decode()

    async def client(self, *words):
        """Like :meth:`cli`, for a command that takes the data directory."""
        return await self.cli(*words, "--data-dir", self.data_dir)

    async def ask(self, *words):
        return [*map(json.loads, (await self.client(*words, "--json")).splitlines())]

    async def dashboard(self, route, **body):
        page = status_page(self.workers[0], authorize=lambda _: "ann")
        with contextlib.closing(TestClient(page, "http://localhost", headers={"Replikv-Request": "1"})) as browser:
            response = await self.in_thread(lambda: browser.post(f"/api/{route}", json=body))
        assert 200 == response.status_code, response.text

    async def etcd(self, path, worker=None, **fields):
        """Call a gateway that treats every value as JSON, and return the response."""
        async with EtcdGateway(worker or self.workers[0], "127.0.0.1:0", json=[""]) as gateway:
            status, body = await self.in_thread(lambda: JsonClient(gateway.address).call(path, **fields))
        if status != 200:
            raise RefusedError(body)
        return body

    async def etcd_texts(self, worker, prefix):
        found = await self.etcd("kv/range", worker, key=prefix.encode(), range_end=f"{prefix}~".encode())
        return [base64.b64decode(each["value"]).decode() for each in found.get("kvs", ())]
