"""An increment of a setting starts from the value that the field has."""

from dataclasses import dataclass

import pytest
import trio
from pydantic import BaseModel, Field, field_validator
from support.clusters import id_of, peer_of, running

from replikv import Cluster, EncodingError, OutcomeUnknownError, SchemaError, UnavailableError
from replikv.control.operations import Operations
from replikv.machine.commands import encode_delete, encode_put
from replikv.machine.envelope import CommandKind
from replikv.machine.values import encode_value


class Mail(BaseModel):
    port: int = 25


class Pool(BaseModel):
    size: int = Field(10, ge=10, le=40)
    count: int = 0
    ratio: float = 2.0
    share: float = 0.5
    limit: int | None = None
    enabled: bool = True
    timeout_ms: int = 3000
    mail: Mail = Mail(port=587)
    fallback: Mail | None = None

    @field_validator("timeout_ms")
    @classmethod
    def from_seconds(cls, seconds):
        return seconds * 1000


@pytest.fixture
async def cluster(autojump_clock):
    async with Cluster("a") as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("name", "start"), [("size", 10), ("count", 0), ("ratio", 2), ("mail/port", 587), ("fallback/port", 25)]
)
async def test_an_unset_setting_starts_from_its_default_in_one_change(cluster, name, start):
    cluster.bind("s/", Pool())
    store = cluster.store.scoped("s/")
    assert (start + 5, 1) == (await store.increment(name, 5), store.entry(name).version)
    assert start + 6 == await Operations(cluster, None).increment(f"s/{name}")
    await store.delete(name)
    assert start + 1 == await store.increment(name)


async def test_the_start_is_the_value_at_bind_or_in_a_parents_key_but_never_an_assigned_one(cluster):
    pool = cluster.bind("s/", Pool(size=20))
    await cluster.store.put("s/mail", {"port": 100})
    pool.size, pool.mail.port = 30, 1
    assert (21, 101) == (await cluster.store.increment("s/size"), await cluster.store.increment("s/mail/port"))
    assert (21, 101) == (pool.size, pool.mail.port)


async def test_a_derived_default_follows_the_other_fields(cluster):
    @dataclass
    class Sizes:
        low: int = 1
        high: int = 0

        def __post_init__(self):
            self.high = self.high or 2 * self.low

    cluster.bind("s/", Sizes())
    await cluster.store.put("s/low", 4)
    assert 9 == await cluster.store.increment("s/high")


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("share", "a float"),
        ("limit", "None"),
        ("enabled", "a bool"),
        ("timeout_ms", "converts"),
        ("size", "at most 40"),
    ],
)
async def test_an_increment_that_cannot_give_the_fields_value_plus_the_amount_is_refused(cluster, name, reason):
    cluster.bind("s/", Pool())
    with pytest.raises(SchemaError, match=reason):
        await cluster.store.increment(f"s/{name}", 31)
    assert not cluster.store


async def test_stored_text_cannot_be_incremented(cluster):
    cluster.bind("s/", Pool())
    await cluster.store.put("s/size", "12")
    with pytest.raises(EncodingError, match="not an int"):
        await cluster.store.increment("s/size")


async def test_a_ttl_applies_only_if_the_increment_creates_the_key(cluster, autojump_clock):
    pool = cluster.bind("s/", Pool())
    assert [11, 12] == [await cluster.store.increment("s/size", ttl_s=ttl_s) for ttl_s in (2, 600)]
    await trio.sleep(3)
    assert 10 == pool.size
    await cluster.store.put("s/size", 20)
    assert (21, None) == (await cluster.store.increment("s/size", ttl_s=2), await cluster.store.ttl("s/size"))


async def test_a_deletion_that_overtakes_an_increment_resets_it_to_the_default(cluster):
    cluster.bind("s/", Pool())
    await cluster.store.put("s/size", 30)
    peer_of(cluster).propose_detached(CommandKind.MAP, encode_delete(b"s/size"))
    assert 11 == await cluster.store.increment("s/size")


async def test_concurrent_increments_and_deletions_on_all_peers_are_atomic(autojump_clock):
    async def increment(store):
        totals.extend([await store.increment("s/size") for _ in range(3)])

    async def delete(store):
        for _ in range(4):
            await store.barrier()
            await store.delete("s/size")

    totals, values = [], []
    async with running() as peers:
        for cluster in peers.all:
            cluster.bind("s/", Pool())
        async with peers["a"].store.watch(key="s/size") as changes:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(delete, peers["b"].store)
                for cluster in peers.all * 3:
                    nursery.start_soon(increment, cluster.store)
            while len(values) < len(totals):
                if (change := await anext(changes)).kind == "put":
                    assert (change.previous or 10) + 1 == change.value
                    values.append(change.value)
    assert sorted(values) == sorted(totals)
    assert values.count(11) > 1


async def test_one_processs_increments_take_turns(cluster):
    cluster.bind("s/", Pool())
    await cluster.store.increment("s/size")
    before = cluster.status().applied_index
    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(cluster.store.increment, "s/size")
    assert 31 == cluster.store["s/size"]
    assert cluster.status().applied_index - before <= 2 * 20


async def test_without_a_quorum_queued_increments_fail_in_time(autojump_clock):
    async def increment():
        with pytest.raises((UnavailableError, OutcomeUnknownError)):
            await leader.store.increment("s/size")

    async with running() as peers:
        leader = await peers.leader()
        leader.bind("s/", Pool())
        await leader.store.increment("s/size")
        for cluster in peers.without(leader):
            await peers.kill(cluster.status().node_id)
        with trio.fail_after(peer_of(leader).settings.request_timeout_s + 1):
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(increment)


async def test_the_outcome_of_an_increment_that_lost_to_another_write_is_not_applied(autojump_clock):
    async with running() as peers:
        leader, (follower, _) = await peers.leader(), await peers.followers()
        follower.bind("s/", Pool())
        await follower.store.increment("s/size")
        await trio.sleep(1)
        peer_of(leader).propose_detached(CommandKind.MAP, encode_put(b"s/size", encode_value(20, 9)))
        peers.network.cut(id_of(leader), id_of(follower))
        with pytest.raises(OutcomeUnknownError) as caught:
            await follower.store.increment("s/size")
        peers.network.heal()
        assert not await follower.outcome(caught.value.token)
        assert 20 == await follower.store.get("s/size")
