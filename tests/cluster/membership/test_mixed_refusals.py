"""Members of this release and the previous one act on each other's refusals and stop notices."""

import pytest
import trio
from support.mixed_releases import mixed_cluster, release
from support.polling import until
from support.releases import LATEST

import replikv
from replikv.process.threads import SIMULATED_WAIT

pytestmark = pytest.mark.slow


@pytest.fixture(params=["previous leader", "current leader"])
def packages(request):
    """The release of the leader, a, and that of the other members."""
    return (release(LATEST), replikv) if request.param == "previous leader" else (replikv, release(LATEST))


async def start(hosts, packages, **arguments):
    SIMULATED_WAIT.set(trio.lowlevel.checkpoint)  # a virtual clock does not wait for threads
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: hosts.start("a", packages[0], **arguments))
        nursery.start_soon(lambda: hosts.start("bc", packages[1], **arguments))
    await hosts.elect("a")


async def test_a_leader_records_the_age_of_leases_before_its_followers_stop(autojump_clock, tmp_path, packages):
    async with mixed_cluster(tmp_path) as hosts:
        await start(hosts, packages)
        await hosts["a"].store.put("key", 1, ttl_s=14)
        await trio.sleep(6)
        for name in "bca":
            await hosts.stop(name)
        await hosts.start("bc", packages[1])
        await hosts["b"].store.barrier()
        store = hosts["b"].store
        assert 6 < (await store.time_to_live(store.entry("key").lease)).remaining_s < 9.5


async def test_a_member_that_was_removed_as_unreachable_rejoins(autojump_clock, tmp_path, packages):
    async with mixed_cluster(tmp_path) as hosts:
        await start(hosts, packages, settings={"member_remove_after_s": 30})
        await hosts.start("d", packages[1], join=["memory-a"], learner=True)
        await hosts.kill("d")
        await until(lambda: "d" not in hosts["a"].status().members, 120)
        await hosts["a"].store.put("key", 1)
        await hosts.start("d", packages[1], join=["memory-a"], learner=True)
        await until(lambda: "key" in hosts["d"].store)


async def test_a_risky_change_is_refused_with_the_hint_to_force_it(autojump_clock, tmp_path, packages):
    async with mixed_cluster(tmp_path) as hosts:
        await start(hosts, packages)
        await hosts.kill("c")
        await trio.sleep(5)
        with pytest.raises(packages[1].UnavailableError, match=r"members that are down, or use force=True$"):
            await hosts["b"].remove_member("a")
