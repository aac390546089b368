"""What ``compare_and_set`` accepts as the expected value of a typed map."""

import dataclasses
import time
import uuid

from pydantic import BaseModel, computed_field

from replikv import KEEP
from replikv.testing.peers import Peers


class Session(BaseModel):
    hits: int = 0

    @computed_field
    def now_ns(self) -> int:
        return time.perf_counter_ns()


@dataclasses.dataclass
class Stock:
    count: int

    def __post_init__(self):
        if self.count < 0:
            raise ValueError("negative")


async def test_a_computed_field_that_depends_on_the_time_is_ignored(store):
    sessions = store.typed("sessions/", Session)
    await sessions.put("ann", Session())
    assert await sessions.compare_and_set("ann", sessions["ann"], Session(hits=1))
    assert not await sessions.compare_and_set("ann", Session(), Session(hits=2))
    assert Session(hits=1) == sessions["ann"]


async def test_a_replica_that_has_not_received_the_expected_value_yet_still_matches_it(autojump_clock):
    async with Peers(3) as peers:
        leader = await peers.leader()
        follower = next(node_id for node_id in peers if node_id != leader)
        ahead, behind = (peers[node_id].store.typed("sessions/", Session) for node_id in (leader, follower))
        with peers.partition(follower):
            await ahead.put("ann", Session())
        assert "ann" not in behind
        assert await behind.compare_and_set("ann", Session(), Session(hits=1))


async def test_an_old_record_with_a_random_default_needs_replace_instead_of_compare_and_set(store):
    @dataclasses.dataclass
    class Tagged(Stock):
        tags: list[str] = dataclasses.field(default_factory=list)

    @dataclasses.dataclass
    class Identified(Stock):
        id: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)

    await store.typed("stocks/", Stock).update({"tea": Stock(1), "rice": Stock(1)})
    tagged, stocks = store.typed("stocks/", Tagged), store.typed("stocks/", Identified)
    assert await tagged.compare_and_set("rice", tagged["rice"], Tagged(2))
    assert not await stocks.compare_and_set("tea", stocks["tea"], Identified(2))
    entry = stocks.entry("tea")
    assert await stocks.replace("tea", entry.value, revision=entry.mod_revision, lease=KEEP)
    assert await stocks.compare_and_set("tea", stocks["tea"], Identified(2))


async def test_the_expected_value_need_not_pass_the_validators(store):
    stocks, stock = store.typed("stocks/", Stock), Stock(1)
    await stocks.put("tea", stock)
    stock.count = -1
    assert not await stocks.compare_and_set("tea", stock, Stock(0))
