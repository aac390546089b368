"""Watch streams: IDs, progress notifications, filters, fragments and compaction."""

import pytest
import trio
from gateways import Client, connected
from grpc_client import GrpcClient
from support.clusters import running
from support.polling import until
from support.workers import starter

from replikv import Cluster, MemoryNetwork, Settings
from replikv.etcd import watches
from replikv.etcd.grpc import GrpcError
from replikv.etcd.rpc import EventType, FilterType

ALL = {"key": b"\0", "range_end": b"\0"}


def short(response):
    """The events of a response, in short."""
    return [(event.type, event.kv.key, event.kv.value) for event in response.events]


async def test_many_watches_share_a_stream():
    """IDs count up from 0 unless the client chooses them. Each watch gets its own events, and can be cancelled
    separately.
    """
    async with Cluster("a") as cluster, connected(cluster) as client:
        stream = await client.watch()
        created = [await stream.create(key, watch_id=watch_id) for key, watch_id in ((b"a", 0), (b"b", 7), (b"c", 0))]
        assert [(0, True, False), (7, True, False), (1, True, False)] == [
            (response.watch_id, response.created, response.canceled) for response in created
        ]
        refused = await stream.create(b"a", watch_id=7)
        assert (-1, True, True, "mvcc: duplicate watch ID provided on the WatchStream") == (
            refused.watch_id,
            refused.created,
            refused.canceled,
            refused.cancel_reason,
        )
        await cluster.store.put("b", "1")
        response = await stream.receive()
        assert (7, [(EventType.PUT, b"b", b"1")]) == (response.watch_id, short(response))
        await stream.cancel(5)  # there is none: no response
        await stream.cancel(7)
        response = await stream.receive()
        assert (7, True, "") == (response.watch_id, response.canceled, response.cancel_reason)
        await cluster.store.update({"a": "1", "b": "2", "c": "3"})
        assert {0, 1} == {(await stream.receive()).watch_id for _ in range(2)}


async def test_a_client_that_half_closes_its_stream_still_receives_events():
    async with Cluster("a") as cluster, connected(cluster) as client:
        stream = await client.watch()
        await stream.create(b"a")
        await stream.call.end()
        await cluster.store.put("a", "1")
        assert [(EventType.PUT, b"a", b"1")] == short(await stream.receive())


async def test_a_watch_started_after_a_ranges_revision_misses_nothing():
    """Resolvers read a prefix and then watch it from the next revision."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        await cluster.store.put("a", "1")
        revision = (await client.get(**ALL, serializable=True)).header.revision
        await cluster.store.put("a", "2")
        stream = await client.watch()
        await stream.create(**ALL, start_revision=revision + 1)
        response = await stream.receive()
        assert ([(EventType.PUT, b"a", b"2")], revision + 1) == (short(response), response.header.revision)


async def test_events_include_the_current_and_the_previous_entry():
    """Entries include versions, revisions and leases. A delete event has only the key and its revision."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        stream = await client.watch()
        await stream.create(b"a", prev_kv=True)
        lease = await cluster.store.grant_lease(10)
        first = await cluster.store.put("a", 1, lease=lease)
        second = await cluster.store.put("a", 2, lease=lease)
        await cluster.store.revoke_lease(lease)
        made, changed, expired = await stream.events(3)
        assert not made.HasField("prev_kv")
        assert made.kv == changed.prev_kv
        assert (first, second, 2, b"2", lease) == (
            changed.kv.create_revision,
            changed.kv.mod_revision,
            changed.kv.version,
            changed.kv.value,
            changed.kv.lease,
        )
        assert (EventType.DELETE, b"a", 0, second + 1, b"") == (
            expired.type,
            expired.kv.key,
            expired.kv.create_revision,
            expired.kv.mod_revision,
            expired.kv.value,
        )
        assert changed.kv == expired.prev_kv


async def test_filters_leave_out_puts_or_deletes():
    """Clients that wait for a lock only need deletes."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        stream = await client.watch()
        await stream.create(b"a", filters=[FilterType.NOPUT])
        await stream.create(b"a", filters=[FilterType.NODELETE])
        await cluster.store.put("a", "1")
        assert 1 == (await stream.receive()).watch_id
        await cluster.store.delete("a")
        assert 0 == (await stream.receive()).watch_id


async def test_all_events_of_a_revision_come_together():
    """They arrive in one response, or in fragments if the client accepts them."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        stream = await client.watch()
        for fragment in False, True:
            await stream.create(**ALL, fragment=fragment)
        values = {key: key * 700_000 for key in "abc"}
        await cluster.store.update({"d": "", **dict.fromkeys("abc", "")})
        assert [4, 4] == [len((await stream.receive()).events) for _ in range(2)]
        await cluster.store.txn([], [])
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(watches, "FRAGMENT_BYTES", 1_000_000)
            await cluster.store.update({key: values[key] for key in "ab"})
            responses = [await stream.receive() for _ in range(3)]
        whole = [response for response in responses if response.watch_id == 0]
        parts = [response for response in responses if response.watch_id == 1]
        assert [(2, False)] == [(len(response.events), response.fragment) for response in whole]
        assert [(1, True), (1, False)] == [(len(response.events), response.fragment) for response in parts]


async def test_a_requested_progress_notification_follows_all_earlier_events(autojump_clock):
    """It applies to every watch on the stream, so the client can resume from its revision."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        stream = await client.watch()
        await stream.request_progress()
        response = await stream.receive()
        assert (-1, cluster.store.revision, []) == (response.watch_id, response.header.revision, list(response.events))
        for number in range(2000):
            await cluster.store.put("a", str(number))
        await stream.create(b"b")
        await stream.create(b"a", start_revision=1)
        await stream.request_progress()
        events = 0
        while (response := await stream.receive()).watch_id != -1:
            events += len(response.events)
        assert (2000, cluster.store.revision) == (events, response.header.revision)


async def test_progress_is_sent_to_watches_with_progress_notify(autojump_clock):
    """They are sent periodically while other keys change."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        stream = await client.watch()
        await stream.create(b"a", progress_notify=True)
        await cluster.store.put("b", "1")
        while (response := await stream.receive()).header.revision < cluster.store.revision:
            assert not response.events
        assert (0, []) == (response.watch_id, list(response.events))


async def test_a_watch_from_a_future_revision_is_silent_until_that_revision(autojump_clock):
    """The client may have got the revision from another member, or guessed it."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        revision = await cluster.store.put("a", "0")
        stream = await client.watch()
        await stream.create(b"a", start_revision=revision + 3)
        for value in "123":
            await cluster.store.put("a", value)
        assert [(EventType.PUT, b"a", b"3")] == short(await stream.receive())


async def test_a_watch_from_a_compacted_revision_is_cancelled():
    """The response gives the first revision that can be watched, and the stream remains usable."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        for value in "1234":
            await cluster.store.put("a", value)
        await cluster.store.compact(3)
        stream = await client.watch()
        created = await stream.create(b"a", start_revision=1)
        assert (True, False, 0) == (created.created, created.canceled, created.compact_revision)
        ended = await stream.receive()
        assert (True, "etcdserver: mvcc: required revision has been compacted") == (ended.canceled, ended.cancel_reason)
        await stream.create(b"a", start_revision=ended.compact_revision)
        assert [(EventType.PUT, b"a", b"4")] == short(await stream.receive())


@pytest.mark.slow
async def test_a_slow_client_misses_nothing(autojump_clock):
    """Events that overflow the buffers are read from the history."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        stream = await client.watch()
        await stream.create(b"a")
        client.client.reads = False
        value = "x" * 1000
        for number in range(5000):
            await cluster.store.put("a", f"{number} {value}")
        client.client.reads = True
        client.client.h2.increment_flow_control_window(10_000_000)
        client.client.h2.increment_flow_control_window(10_000_000, stream.call.id)
        await client.client.flush()
        numbers = [int(event.kv.value.split()[0]) for event in await stream.events(5000)]
        assert list(range(5000)) == numbers


async def test_a_new_stream_that_requires_a_leader_waits_briefly_for_the_hosts_peer(
    autojump_clock, tmp_path, monkeypatch, nursery
):
    """Etcdctl reopens its watch at that moment if the worker that ran the peer also served the gateway."""
    worker = await starter(tmp_path, monkeypatch, nursery, network := MemoryNetwork())("single")
    async with connected(worker) as client:
        await worker.store.put("a", "1")
        network.isolate("single")
        await until(lambda: worker.status().leader is None)
        stream = await client.watch(hasleader="true")
        await trio.sleep(0.5)
        network.heal()
        assert (await stream.create(b"a")).created


async def test_a_stream_that_requires_a_leader_fails_without_one(autojump_clock):
    """Other streams keep waiting, because the partition may heal."""
    async with running() as peers:
        await peers.leader()
        async with connected(peers["a"]) as client:
            patient, strict = await client.watch(), await client.watch(hasleader="true")
            await patient.create(b"a")
            await strict.create(b"a")
            peers.network.isolate("a")
            with pytest.raises(GrpcError, match="etcdserver: no leader"):
                await strict.receive()
            peers.network.heal()
            await peers.leader()
            await peers["b"].store.put("a", "1")
            with trio.fail_after(10):
                assert [(EventType.PUT, b"a", b"1")] == short(await patient.receive())


@pytest.mark.portable
async def test_watches_of_the_same_keys_share_their_events(autojump_clock):
    """One watch on the map serves them all, including those that started at a past revision. It is closed with the last
    of them.
    """
    async with Cluster("a") as cluster, connected(cluster) as client:
        streams = []
        for number in range(300):
            if not number % 30:
                streams.append(await client.watch())
                await streams[-1].create(b"a", start_revision=1)
            await cluster.store.put("a", str(number))
            await cluster.store.put("other", "")
        for stream in streams:
            assert list(range(300)) == [int(event.kv.value) for event in await stream.events(300)]
        await trio.sleep(1)
        assert 1 == cluster.metrics().watches
        for stream in streams:
            await stream.call.cancel()
        await trio.sleep(1)
        assert 0 == cluster.metrics().watches


async def test_a_backlog_of_events_is_sent_in_one_response():
    """The header has the revision of the last event."""
    async with Cluster("a") as cluster, connected(cluster) as client:
        revisions = [await cluster.store.put("a", "") for _ in range(50)]
        stream = await client.watch()
        await stream.create(b"a", start_revision=1)
        response = await stream.receive()
        assert (revisions, 50) == ([event.kv.mod_revision for event in response.events], response.header.revision)


async def test_a_client_that_does_not_read_delays_no_other_watch(autojump_clock):
    """Only a few events are buffered for it. If the history is compacted meanwhile, its watch is cancelled rather than
    skipping events.
    """
    async with (
        Cluster("a") as cluster,
        connected(cluster) as client,
        GrpcClient.connected(client.listener.connect(), reads=False) as connection,
    ):
        slow, quick = await Client(connection, None).watch(), await client.watch()
        for stream in slow, quick:
            await stream.create(b"a")
        for _ in range(30):
            revision = await cluster.store.put("a", "x" * 100_000)
            assert revision == (await quick.receive()).header.revision
        await cluster.store.compact(revision)
        for stream_id in None, slow.call.id:
            connection.h2.increment_flow_control_window(10_000_000, stream_id)
        await connection.flush()
        versions = []
        while not (response := await slow.receive()).canceled:
            versions += [event.kv.version for event in response.events]
        assert 0 < len(versions) < 15
        assert (list(range(1, len(versions) + 1)), revision + 1) == (versions, response.compact_revision)


async def test_shared_watches_count_towards_watches_max():
    async with Cluster("a", settings=Settings(watches_max=3)) as cluster, connected(cluster) as client:
        stream = await client.watch()
        assert [False, False, False, True] == [(await stream.create(b"a")).canceled for _ in range(4)]


async def test_watches_fail_when_the_cluster_shuts_down(autojump_clock):
    """The error is the one that makes clients try another gateway."""
    cluster = Cluster("a")
    async with trio.open_nursery() as nursery:
        await nursery.start(cluster.run)
        async with connected(cluster) as client:
            stream = await client.watch()
            for key in b"a", b"a", b"b":
                await stream.create(key)
            await cluster.shutdown()
            with pytest.raises(GrpcError, match="etcdserver: server stopped"):
                await stream.receive()
