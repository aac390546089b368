"""The in-memory network and its fault injection, on a mock clock."""

import contextlib
from collections.abc import AsyncIterator

import pytest
import trio
import trio.testing

from replikv.errors import ConfigurationError, WrongThreadError
from replikv.settings import Settings
from replikv.testing.transport_suite.fixture import RecordingReceiver, RunningTransport
from replikv.transport.base import Channel, Hello
from replikv.transport.links import NON_MEMBER_CALLS_MAX
from replikv.transport.memory import MemoryNetwork, MemoryTransport

SETTINGS = Settings()
NODES = ("a", "b", "c")
CALLER = Hello(cluster_id="", node_id="newcomer", incarnation="i")


async def start(nursery: trio.Nursery, network: MemoryNetwork, node_id: str) -> RunningTransport:
    """A transport that listens on its own node id as the address."""
    running = RunningTransport(MemoryTransport(network), RecordingReceiver(node_id), trio.CancelScope(), node_id)

    async def run(task_status: trio.TaskStatus[str]) -> None:
        with running.scope:
            await running.transport.run(running.receiver, listen=node_id, settings=SETTINGS, task_status=task_status)
        running.ended.set()

    await nursery.start(run)
    return running


@contextlib.asynccontextmanager
async def connected(network: MemoryNetwork, *node_ids: str) -> AsyncIterator[dict[str, RunningTransport]]:
    """Transports that are all connected to each other."""
    async with trio.open_nursery() as nursery:
        peers = {node_id: await start(nursery, network, node_id) for node_id in node_ids}
        for peer in peers.values():
            await peer.connect(*(other for other in peers.values() if other is not peer))
        yield peers
        nursery.cancel_scope.cancel()


async def heard(peers: dict[str, RunningTransport]) -> set[str]:
    """The directions in which a frame arrives now, each as "a>b"."""
    for peer in peers.values():
        peer.receiver.frames.clear()
        for other in peers:
            peer.transport.send(other, b"?")
    await trio.testing.wait_all_tasks_blocked()
    return {f"{sender}>{node_id}" for node_id, peer in peers.items() for sender, _ in peer.receiver.frames}


ALL = {"a>b", "a>c", "b>a", "b>c", "c>a", "c>b"}


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        (lambda network: None, ALL),
        (lambda network: network.partition({"a", "b"}, {"c"}), {"a>b", "b>a"}),
        (lambda network: network.partition({"a"}, {"b"}, {"c"}), set()),
        (lambda network: network.partition({"a"}, {"c"}), ALL - {"a>c", "c>a"}),
        (lambda network: network.partition({"a", "b"}, {"b", "c"}), ALL - {"a>c", "c>a"}),
        (lambda network: network.isolate("a"), {"b>c", "c>b"}),
        (lambda network: network.cut("a", "b"), ALL - {"a>b"}),
        (lambda network: [network.cut("a", "b"), network.isolate("c")], {"b>a"}),
    ],
    ids=["none", "majority", "all apart", "one in no group", "bridge", "isolate", "one way", "both"],
)
async def test_each_fault_drops_frames_only_in_the_affected_directions(
    fault: object, expected: set[str], autojump_clock: trio.testing.MockClock
) -> None:
    """``heal`` restores all directions."""
    network = MemoryNetwork()
    async with connected(network, *NODES) as peers:
        assert callable(fault)
        fault(network)
        assert expected == await heard(peers)
        network.heal()
        assert ALL == await heard(peers)
        for peer in peers.values():
            assert {"connected"} == {event[0] for event in peer.receiver.events}


async def test_a_partition_drops_frames_in_transit(autojump_clock: trio.testing.MockClock) -> None:
    network = MemoryNetwork()
    network.set_faults(delay_s=(1.0, 1.0))
    async with connected(network, "a", "b") as peers:
        peers["a"].transport.send("b", b"caught")
        await trio.sleep(0.5)
        network.isolate("b")
        await trio.sleep(1)
        network.heal()
        peers["a"].transport.send("b", b"arrives")
        assert [b"arrives"] == await peers["b"].receiver.wait_frames(1)


async def test_dialing_into_a_partition_fails_until_it_heals(autojump_clock: trio.testing.MockClock) -> None:
    """A new connection needs both directions. The link connects automatically once both work."""
    network = MemoryNetwork()
    network.cut("b", "a")
    async with trio.open_nursery() as nursery:
        a, b = await start(nursery, network, "a"), await start(nursery, network, "b")
        a.transport.set_peer("b", "b")
        await trio.sleep(10)
        assert [] == a.receiver.events
        assert [] == b.receiver.hellos
        network.heal()
        await a.receiver.wait_event("connected", "b")
        nursery.cancel_scope.cancel()


async def test_delayed_frames_arrive_in_order(autojump_clock: trio.testing.MockClock) -> None:
    """Frames take the configured delay, and arrive in order."""
    network = MemoryNetwork(seed=1)
    async with connected(network, "a", "b") as peers:
        network.set_faults(delay_s=(0.1, 0.5))
        times: list[float] = []
        peers["b"].receiver.on_frame = lambda node_id, frame: times.append(trio.current_time())
        sent = [bytes([number]) for number in range(50)]
        began = trio.current_time()
        for frame in sent:
            peers["a"].transport.send("b", frame)
        assert sent == await peers["b"].receiver.wait_frames(50)
        assert times == sorted(times)
        assert 0.1 <= times[0] - began
        assert 0.3 <= times[-1] - began <= 0.5 + 1e-6


async def test_frames_arrive_instantly_without_faults(autojump_clock: trio.testing.MockClock) -> None:
    async with connected(MemoryNetwork(), "a", "b") as peers:
        began = trio.current_time()
        peers["a"].transport.send("b", b"frame")
        await peers["b"].receiver.wait_frames(1)
        assert began == trio.current_time()


@pytest.mark.parametrize(
    ("faults", "least", "most"),
    [
        ({"loss": 0.5}, 350, 650),
        ({"loss": 1.0}, 0, 0),
        ({"duplication": 0.5}, 1350, 1650),
        ({"duplication": 1.0}, 2000, 2000),
    ],
)
async def test_loss_and_duplication_have_the_configured_rates(
    faults: dict[str, float], least: int, most: int, autojump_clock: trio.testing.MockClock
) -> None:
    """The sender sees no error, and both faults can be switched off again."""
    network = MemoryNetwork(seed=2)
    async with connected(network, "a", "b") as peers:
        network.set_faults(loss=faults.get("loss", 0.0), duplication=faults.get("duplication", 0.0))
        assert all(peers["a"].transport.send("b", b"%d" % number) for number in range(1000))
        await trio.sleep(1)
        assert least <= len(peers["b"].receiver.frames) <= most
        network.set_faults()
        peers["b"].receiver.frames.clear()
        peers["a"].transport.send("b", b"frame")
        assert [b"frame"] == await peers["b"].receiver.wait_frames(1)
        assert 0 == peers["a"].transport.statistics()["b"]["queued_bytes"]


@pytest.mark.parametrize("delay_s", [(0.0, 0.0), (0.1, 0.2)])
async def test_reordering_loses_no_frame(delay_s: tuple[float, float], autojump_clock: trio.testing.MockClock) -> None:
    """Some frames are overtaken, and none is lost."""
    network = MemoryNetwork(seed=3)
    async with connected(network, "a", "b") as peers:
        network.set_faults(reordering=0.3, delay_s=delay_s)
        sent = [bytes([number]) for number in range(100)]
        for frame in sent:
            peers["a"].transport.send("b", frame)
        arrived = await peers["b"].receiver.wait_frames(100)
        assert sent != arrived
        assert sent == sorted(arrived)


async def test_the_same_seed_gives_the_same_faults(autojump_clock: trio.testing.MockClock) -> None:
    """The same seed causes the same faults, so a failed run can be repeated."""

    async def run(seed: int) -> list[bytes]:
        network = MemoryNetwork(seed=seed)
        async with connected(network, "a", "b") as peers:
            network.set_faults(loss=0.2, duplication=0.2, reordering=0.2, delay_s=(0.0, 1.0))
            for number in range(100):
                peers["a"].transport.send("b", bytes([number]))
            await trio.sleep(5)
            return [frame for _, frame in peers["b"].receiver.frames]

    assert await run(7) == await run(7)
    assert await run(7) != await run(8)


async def test_frames_in_transit_count_towards_the_limit(autojump_clock: trio.testing.MockClock) -> None:
    """With a long delay, ``outbox_bytes_max`` bounds the frames in transit."""
    network = MemoryNetwork()
    async with connected(network, "a", "b") as peers:
        network.set_faults(delay_s=(1.0, 1.0))
        frame = bytes(SETTINGS.outbox_bytes_max // 10)
        a = peers["a"].transport
        assert 9 == sum(a.send("b", frame) for _ in range(20))
        await trio.sleep(2)
        assert a.send("b", frame)


@pytest.mark.parametrize("fault", ["partition", "isolate", "cut"])
async def test_a_partition_breaks_channels(fault: str, autojump_clock: trio.testing.MockClock) -> None:
    """Both ends of a channel that crosses it break, and blocked tasks get an error. Other channels stay open."""
    network = MemoryNetwork()
    async with connected(network, *NODES) as peers:
        broken = trio.Event()

        async def receive(node_id: str, channel: Channel) -> None:
            with pytest.raises(trio.BrokenResourceError):
                await channel.receive()
            broken.set()

        peers["b"].receiver.serve = receive
        doomed = await peers["a"].transport.open_channel("b")
        spared = await peers["a"].transport.open_channel("c")
        await trio.testing.wait_all_tasks_blocked()
        match fault:
            case "partition":
                network.partition({"a", "c"}, {"b"})
            case "isolate":
                network.isolate("b")
            case _:
                network.cut("b", "a")
        await broken.wait()
        with pytest.raises(trio.BrokenResourceError):
            await doomed.send(b"frame")
        with pytest.raises(OSError, match="did not answer"):
            await peers["a"].transport.open_channel("b")
        await spared.send(b"frame")
        assert b"frame" == await spared.receive()


@pytest.mark.parametrize(
    "faults",
    [{"loss": -0.1}, {"loss": 1.1}, {"duplication": 2}, {"reordering": float("nan")}],
)
def test_probabilities_outside_0_to_1_are_rejected(faults: dict[str, float]) -> None:
    with pytest.raises(ConfigurationError, match="probability from 0 to 1"):
        MemoryNetwork().set_faults(**faults)  # type: ignore[arg-type]


@pytest.mark.parametrize("delay_s", [(-1.0, 1.0), (2.0, 1.0), (0.0, float("inf"))])
def test_delays_out_of_range_are_refused(delay_s: tuple[float, float]) -> None:
    """The shortest delay must not be above the longest, and neither may be negative or infinite."""
    with pytest.raises(ConfigurationError, match="minimum and maximum"):
        MemoryNetwork().set_faults(delay_s=delay_s)


async def test_transports_without_a_shared_network_can_listen_on_the_same_address(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            transport, receiver = MemoryTransport(), RecordingReceiver("a")

            async def run(
                task_status: trio.TaskStatus[str],
                transport: MemoryTransport = transport,
                receiver: RecordingReceiver = receiver,
            ) -> None:
                await transport.run(receiver, listen="a", settings=SETTINGS, task_status=task_status)

            assert "a" == await nursery.start(run)
        nursery.cancel_scope.cancel()


async def test_dropping_a_peer_discards_its_frames_in_transit_and_disconnects_it(
    autojump_clock: trio.testing.MockClock,
) -> None:
    network = MemoryNetwork()
    async with connected(network, *NODES) as peers:
        network.set_faults(delay_s=(1.0, 1.0))
        for sender in ("a", "c"):
            peers[sender].transport.send("b", b"frame")
        await trio.sleep(0.5)
        peers["b"].transport.set_peer("a", None)
        await peers["a"].receiver.wait_event("disconnected", "b")
        await trio.sleep(2)
        assert [("c", b"frame")] == peers["b"].receiver.frames
        network.set_faults()
        for times in range(2, 22):  # trio runs tasks of the same instant in random order
            await peers["a"].receiver.wait_event("connected", "b", times=times)
            peers["a"].transport.send("b", b"frame")
            peers["b"].transport.set_peer("a", None)
        await peers["a"].receiver.wait_event("connected", "b", times=22)
        assert [("c", b"frame")] == peers["b"].receiver.frames


# -- calls -------------------------------------------------------------------------------------------------------------


async def test_a_partition_applies_to_a_call_by_the_node_id_in_its_hello(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """New calls fail, and open calls break on both sides."""
    network = MemoryNetwork()
    async with connected(network, "a", "b") as peers:
        caller, broken = MemoryTransport(network), trio.Event()

        async def receive(hello: Hello, channel: Channel) -> None:
            with pytest.raises(trio.BrokenResourceError):
                await channel.receive()
            broken.set()

        spared = await caller.call("a", Hello(cluster_id="", node_id="b", incarnation="i"), SETTINGS)
        await trio.testing.wait_all_tasks_blocked()
        peers["a"].receiver.serve_call = receive
        doomed = await caller.call("a", CALLER, SETTINGS)
        await trio.testing.wait_all_tasks_blocked()
        network.isolate("newcomer")
        await broken.wait()
        with pytest.raises(trio.BrokenResourceError):
            await doomed.send(b"frame")
        with pytest.raises(OSError, match="did not answer"):
            await caller.call("a", CALLER, SETTINGS)
        await spared.send(b"frame")
        assert b"frame" == await spared.receive()
        network.heal()
        await caller.call("a", CALLER, SETTINGS)
        await peers["a"].receiver.wait_until(lambda: len(peers["a"].receiver.strangers) == 3)
        assert ["b", "newcomer", "newcomer"] == [hello.node_id for hello in peers["a"].receiver.strangers]


async def test_a_call_over_a_slow_link_takes_a_round_trip_or_times_out(autojump_clock: trio.testing.MockClock) -> None:
    """A call takes one round trip, and fails after ``connect_timeout_s``."""
    network = MemoryNetwork()
    async with connected(network, "a") as peers:
        began = trio.current_time()
        network.set_faults(delay_s=(2.0, 2.0))
        await (await MemoryTransport(network).call("a", CALLER, SETTINGS)).aclose()
        assert 4.0 == pytest.approx(trio.current_time() - began)
        network.set_faults(delay_s=(3.0, 3.0))
        with pytest.raises(OSError, match=r"did not answer within 5\.0 s"):
            await MemoryTransport(network).call("a", CALLER, SETTINGS)
        assert 9.0 == pytest.approx(trio.current_time() - began)
        assert [CALLER] == peers["a"].receiver.strangers


async def test_concurrent_calls_from_non_members_are_limited(autojump_clock: trio.testing.MockClock) -> None:
    """Exactly NON_MEMBER_CALLS_MAX calls are served. The rest are rejected with a reason."""
    network = MemoryNetwork()
    async with connected(network, "a") as peers:
        channels, refusals = list[Channel](), list[str]()

        async def call() -> None:
            try:
                channels.append(await MemoryTransport(network).call("a", CALLER, SETTINGS))
            except OSError as exc:
                refusals.append(str(exc))

        async with trio.open_nursery() as nursery:
            for _ in range(2 * NON_MEMBER_CALLS_MAX):
                nursery.start_soon(call)
        assert (NON_MEMBER_CALLS_MAX, NON_MEMBER_CALLS_MAX) == (len(channels), len(refusals))
        assert all(f"{NON_MEMBER_CALLS_MAX} non-members are already being served" in refusal for refusal in refusals)
        await trio.testing.wait_all_tasks_blocked()
        assert NON_MEMBER_CALLS_MAX == len(peers["a"].receiver.strangers)


async def test_an_exception_while_serving_a_non_member_propagates_from_run(
    autojump_clock: trio.testing.MockClock,
) -> None:
    network = MemoryNetwork()

    async def fail(hello: Hello, channel: Channel) -> None:
        raise ZeroDivisionError

    with pytest.RaisesGroup(ZeroDivisionError, allow_unwrapped=True, flatten_subgroups=True):
        async with connected(network, "a") as peers:
            peers["a"].receiver.serve_call = fail
            await MemoryTransport(network).call("a", CALLER, SETTINGS)
            await trio.sleep_forever()


async def test_a_transport_in_another_event_loop_raises_wrong_thread_error() -> None:
    """The connected transports keep working. Once they stop, another event loop can use the network."""
    network = MemoryNetwork()

    async def join() -> None:
        async with connected(network, "c"):
            pass

    async with connected(network, "a", "b") as peers:
        with pytest.RaisesGroup(WrongThreadError):
            await trio.to_thread.run_sync(trio.run, join)
        assert {"a>b", "b>a"} == await heard(peers)
    await trio.to_thread.run_sync(trio.run, join)
