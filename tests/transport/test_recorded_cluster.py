"""A recording of all traffic in a cluster that has only the four usual variables."""

import dataclasses

import pydantic
import pytest
import structlog.testing
import trio
from support.polling import until
from support.ports import ports_in_a_row

from replikv import Cluster, Settings
from replikv.demo.ports import HOST
from replikv.testing.proxy import RoutedTransport, TcpProxy

SECRET = "the secret of the recorded cluster"
SETTINGS = Settings(
    heartbeat_interval_s=0.05,
    election_timeout_s=0.5,
    reconnect_delay_s=0.01,
    reconnect_delay_max_s=0.1,
    trailing_entries=1,
    snapshot_log_entries=5,
    catch_up_log_bytes=1,
    move_busy_leader=False,
)


@dataclasses.dataclass
class Shop:
    password: pydantic.SecretStr = dataclasses.field(default_factory=lambda: pydantic.SecretStr(""))


class Routes(dict):
    """Starts a recording proxy for each address when it is first dialed, which covers the ports of workers."""

    def __init__(self, nursery):
        super().__init__()
        self._nursery = nursery
        self.streams = []
        """The bytes of each direction of each connection."""

    def get(self, address, _default=None):
        if address not in self:
            proxy = TcpProxy(address)
            proxy.intercept = lambda: (self._record(), self._record())
            self._nursery.start_soon(proxy.run)
            self[address] = proxy.address
        return self[address]

    def _record(self):
        self.streams.append(stream := bytearray())
        return lambda data: stream.extend(data) or data

    def saw(self, text):
        return any(text.encode() in stream for stream in self.streams)


@pytest.mark.portable
@pytest.mark.parametrize("secret", [SECRET, None], ids=["secret", "control without a secret"])
async def test_no_key_value_or_secret_appears_in_the_traffic_of_a_cluster(secret, tmp_path, monkeypatch, nursery):
    """The control shows that each step does send its data through the proxies."""
    addresses = {name: f"{HOST}:{ports_in_a_row(3)}" for name in "abcd"}
    routes, hosts, shops, written = Routes(nursery), {}, {}, []
    monkeypatch.setenv("REPLIKV_MEMBERS", ",".join(f"{name}={addresses[name]}" for name in "abc"))
    if secret:
        monkeypatch.setenv("REPLIKV_SECRET", secret)

    async def start(name):
        monkeypatch.setenv("REPLIKV_NODE", name)
        monkeypatch.setenv("REPLIKV_DATA_DIR", str(tmp_path / name))
        cluster = hosts[name] = Cluster.from_env(transport=RoutedTransport(routes), settings=SETTINGS)
        shops[name] = cluster.bind("settings/", Shop())
        await nursery.start(cluster.run)
        await cluster.wait_ready()

    async def write(name, step):
        written.append(texts := [f"{kind}-of-{step}" for kind in ("key", "value", "password")])
        await hosts[name].store.put(texts[0], texts[1])
        await hosts[name].store.put("settings/password", pydantic.SecretStr(texts[2]))

    async def check():
        key, value, password = written[-1]
        for name, cluster in hosts.items():
            await cluster.store.barrier()
            assert (value, password) == (cluster.store.local[key], shops[name].password.get_secret_value())
        assert [not secret] * 3 == [routes.saw(text) for text in written[-1]]
        assert not secret or not any(routes.saw(text) for texts in (*written, [secret]) for text in texts)

    async def start_from_snapshot(name):
        """Record from here on only, when the latest write has left the log."""
        await check()
        for number in range(10):
            await hosts["a"].store.put("filler", number)
        for cluster in hosts.values():
            await cluster.store.barrier()
            await cluster.snapshot()
        await check()
        for stream in routes.streams:
            stream.clear()
        with structlog.testing.capture_logs() as logs:
            await start(name)
            await until(lambda: ("snapshot sent", name) in {(log["event"], log.get("to")) for log in logs})
        await check()

    with trio.fail_after(60):
        async with trio.open_nursery() as starting:
            for name in "abc":
                starting.start_soon(start, name)
        for name in "abc":  # two of these hosts forward the write, and all receive it by replication
            await write(name, f"host-{name}")
            await check()

        await hosts.pop("c").shutdown()
        await write("a", "lagging-follower")
        await start_from_snapshot("c")

        await write("b", "joiner")
        monkeypatch.delenv("REPLIKV_MEMBERS")
        monkeypatch.setenv("REPLIKV_ADDRESS", addresses["d"])
        monkeypatch.setenv("REPLIKV_JOIN", addresses["a"])
        await start_from_snapshot("d")
