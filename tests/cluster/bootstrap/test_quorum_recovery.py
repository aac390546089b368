"""An ephemeral cluster recovers once a majority of its voters is gone for good, and at no other time."""

import contextlib

import pytest
import trio
from structlog.testing import capture_logs
from support.pods import NOTICED_S, RECOVERY_S, deployment, logged
from support.polling import until

from replikv import ClusterClosedError, CompactedError, LeaseExpiredError, Settings, StateMachine, UnavailableError
from replikv.offline.restore import check_backup


async def assert_stays_leaderless(pods, *findings):
    """No worker gets a leader, and the first one explains why."""
    await trio.sleep(RECOVERY_S)
    assert not any(worker.ready() for worker in pods.all)
    said = " ".join(pods.all[0].doctor())
    assert [] == [finding for finding in findings if finding not in said], said


async def hold_until_closed(lock, task_status):
    with contextlib.suppress(ClusterClosedError, LeaseExpiredError):
        async with lock:
            task_status.started()
            await trio.sleep_forever()


@pytest.mark.slow
async def test_the_survivor_of_three_pods_recovers_within_a_minute(autojump_clock, tmp_path):
    """The test uses the default timeouts. Fencing tokens keep increasing, locks are freed, watches raise
    CompactedError, and every process reports the recovery.
    """
    with capture_logs() as logs:
        async with deployment(tmp_path, settings=Settings(control_socket="")) as pods:
            await pods.begin()
            store = pods["c"].store
            await store.put("session", 1, ttl_s=3600)
            async with store.watch("") as changes:
                with pods.partitioned("ab", "c"):
                    async with pods["a"].lock("x") as lost:
                        await pods["a"].store.put("discount", 20)
                    await pods.kill("ab")
                pods.start("de")
                await trio.sleep(10)
                finding = pods["c"].doctor()[0]
                assert "recovers automatically" in finding
                assert "start them" not in finding
                assert 15 == store["discount"]
                await pods.check(within_s=50)
                with pytest.raises(CompactedError):
                    await anext(aiter(changes))
            async with pods["d"].lock("x") as held:
                assert held.token > lost.token
            assert "session" in store
            assert all("recent writes may be lost" in worker.doctor()[0] for worker in pods.all)
            assert "cde" == pods.voters()
    assert 1 == len(logged(logs, "recovering the quorum"))
    assert 6 == len(logged(logs, "quorum recovered"))


async def test_a_callback_learns_of_the_keys_that_a_recovery_deletes(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        store, changes = pods["c"].store, []
        await store.put("session", 1, lease=await store.grant_lease(3600))
        store.subscribe(changes.append)
        await pods.kill("ab")
        pods.start("de")
        await pods.check()
        assert [("expire", "session", 1)] == [
            (one.kind, one.key, one.previous) for one in changes if one.key != "checks"
        ]


async def test_a_recovery_keeps_keys_with_a_ttl_until_they_expire_and_frees_locks(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        store = pods["c"].store
        await store.put("revoked token", 1, ttl_s=24 * 3600)
        await store.put("session", 1, ttl_s=5)
        async with trio.open_nursery() as nursery:
            await nursery.start(hold_until_closed, pods["a"].lock("x", ttl_s=3600))
            await trio.sleep(0.1)
            await pods.kill("ab")
        pods.start("de")
        await pods.check()
        assert "session" in store
        with trio.fail_after(1):
            async with pods["d"].lock("x"):
                pass
        await until(lambda: "session" not in store, 6)
        assert "revoked token" in pods["d"].store


@pytest.mark.slow
@pytest.mark.parametrize("newest", ["d", "e"])
async def test_recovery_uses_the_survivor_with_the_newest_data(autojump_clock, tmp_path, newest):
    async with deployment(tmp_path) as pods:
        await pods.begin("abcde")
        await pods["a"].transfer_leadership("a")
        behind = "de".replace(newest, "")
        with pods.partitioned("abc" + newest, behind):
            await pods["a"].store.put("discount", 30)
            await trio.sleep(0.01)
            await pods.kill("abc")
        await trio.sleep(NOTICED_S)
        await pods.check(30)


@pytest.mark.slow
@pytest.mark.parametrize(("end", "lost"), [("kill", "a"), ("kill", "ab"), ("delete", "ab")])
async def test_new_pods_may_get_the_addresses_of_former_ones(autojump_clock, tmp_path, end, lost):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        await getattr(pods, end)(lost)
        pods.node_ids = {name: name.upper() for name in lost}
        pods.start(lost)
        await trio.sleep(NOTICED_S)
        await pods.check()
        await until(lambda: pods.voters() == lost.upper() + "abc"[len(lost) :], RECOVERY_S)


@pytest.mark.slow
async def test_a_holder_gives_up_a_long_lease_before_recovery_revokes_it(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()

        async def hold():
            async with pods["c"].lock("x", ttl_s=3600):
                await trio.sleep(RECOVERY_S)  # it is renewed in time while there is a leader
                await pods.kill("ab")
                await trio.sleep_forever()

        with capture_logs() as logs, pytest.raises(LeaseExpiredError):
            await hold()
        assert ["c"] == pods.listed
        assert [] == logged(logs, "recovering the quorum")
        await pods.check_last_pod()
        with trio.fail_after(1):
            async with pods["c"].lock("x"):
                pass


@pytest.mark.slow
@pytest.mark.parametrize("sides", [("a", "b", "c"), ("a", "bc")])
async def test_a_partition_never_triggers_recovery(autojump_clock, tmp_path, sides):
    with capture_logs() as logs:
        async with deployment(tmp_path) as pods:
            await pods.begin()
            with pods.partitioned(*sides):
                await trio.sleep(RECOVERY_S)
                assert "every address must answer" in " ".join(pods["a"].doctor())
            await pods.check()
    assert [] == logged(logs, "recovering the quorum")


@pytest.mark.slow
async def test_a_stale_address_list_does_not_trigger_recovery(autojump_clock, tmp_path):
    """Two pods joined the only pod just before it was partitioned, and its DNS server does not list them yet."""
    with capture_logs() as logs:
        async with deployment(tmp_path, expect=1) as pods:
            await pods.begin("a")
            pods.start("bc")
            await pods.ready()
            with pods.partitioned("a", "bc"):
                pods.listed[:] = "a"
                await trio.sleep(7.5)
                pods.listed[:] = "abc"
                await trio.sleep(7.5)
            await pods.check()
    assert [] == logged(logs, "recovering the quorum")


@pytest.mark.slow
async def test_a_pod_that_is_not_listed_itself_does_not_recover(autojump_clock, tmp_path):
    """It was force-deleted or relabelled, and can reach only a new pod."""
    async with deployment(tmp_path) as pods:
        await pods.begin()
        await pods.kill("bc")
        pods.start("d")
        await trio.sleep(1)
        pods.listed.remove("a")
        await assert_stays_leaderless(pods, "every address must answer")


@pytest.mark.slow
async def test_a_container_that_is_down_blocks_recovery_and_loses_nothing(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        await pods.crash("bc")
        pods.forget("c")
        await assert_stays_leaderless(pods, "b:7000 does not")
        pods.start("b")
        await pods.check()
        assert "recovered" not in " ".join(pods["a"].doctor())


@pytest.mark.slow
async def test_with_a_list_of_addresses_lost_voters_must_be_back_as_new_incarnations(autojump_clock, tmp_path):
    async with deployment(tmp_path, join=[f"{name}:7000" for name in "abc"]) as pods:
        await pods.begin()
        await pods.kill("bc")
        pods.start("b")
        await assert_stays_leaderless(pods, "c:7000 does not")
        pods.start("c")
        await pods.check()


async def test_recovery_can_be_turned_off_and_the_data_saved(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        pods.change_settings(recover_quorum=False)
        await pods.begin()
        await pods.kill("bc")
        await assert_stays_leaderless(pods, "replikv backup --local")
        assert "'replikv recover'" not in " ".join(pods["a"].doctor())
        with pytest.raises(UnavailableError, match="local=True"):
            await pods["a"].backup(tmp_path / "saved")
        await pods["a"].backup(tmp_path / "saved", local=True)
        assert 1 == check_backup(tmp_path / "saved").keys


@pytest.mark.parametrize("durable", ["a", "c"])
async def test_a_cluster_with_a_durable_member_never_recovers(autojump_clock, tmp_path, durable):
    """This holds whether the durable member is lost or survives."""
    async with deployment(tmp_path) as pods:
        pods.start(durable, ephemeral=False)
        await pods.begin("abc".replace(durable, ""))
        await pods.kill("bc")
        await assert_stays_leaderless(pods, "no leader")


@pytest.mark.slow
async def test_recovery_happens_although_workers_keep_being_replaced(autojump_clock, tmp_path):
    """No process of the surviving pod lives as long as recovery has to wait."""
    with capture_logs() as logs:
        async with deployment(tmp_path) as pods:
            await pods.begin()
            await pods.kill("ab")
            for _ in range(4):
                await trio.sleep(4)
                await pods.replace_workers("c")
            assert 1 == len(logged(logs, "recovering the quorum"))
            await pods.check_last_pod()


@pytest.mark.slow
async def test_a_pod_that_was_waiting_to_rejoin_recovers(autojump_clock, tmp_path):
    """It was removed for being unreachable and learned of its removal, and then all the other pods were killed."""
    async with deployment(tmp_path, workers=False) as pods:
        pods.change_settings(memory_member_remove_after_s=5)
        await pods.begin()
        with capture_logs() as logs:
            with pods.network.partitioned("ab", "c"):
                await trio.sleep(10)
            while not logged(logs, "rejoining cluster"):  # noqa: ASYNC110
                await trio.sleep(0.0002)
            await pods.kill("ab")
            await pods.check_last_pod()
        assert 1 == len(logged(logs, "recovering the quorum"))


@pytest.mark.slow
async def test_pods_that_were_wrongly_unlisted_rejoin_the_recovered_cluster(autojump_clock, tmp_path):
    """Force-deleting running pods breaks the assumption that an unlisted pod is gone, but once they return there is
    only one cluster again.
    """
    async with deployment(tmp_path) as pods:
        await pods.begin()
        with pods.partitioned("ab", "cd"):
            pods.listed[:] = "c"
            await pods["a"].store.put("discount", 20)
            await trio.sleep(NOTICED_S)
            await until(pods["c"].ready, RECOVERY_S)
            pods.start("d")
            await pods["c"].store.put("discount", 30)
            await until(pods["d"].ready, RECOVERY_S)
        pods.listed[:] = "abcd"
        await until(lambda: [30] * 4 == [worker.store["discount"] for worker in pods.all], 60)
        await pods.check(30)


class Journal(StateMachine):
    def __init__(self):
        self.data = b""

    def apply(self, position, command):
        self.data += command
        return self.data

    def snapshot(self):
        return iter([self.data])

    def restore(self, chunks):
        self.data = b"".join(chunks)


async def test_a_state_machine_is_recovered_with_entries_not_known_to_be_committed(autojump_clock, tmp_path):
    async with deployment(tmp_path, workers=False) as pods:
        for name in "abc":
            pods.start(name, machine=Journal())
        await pods.ready()
        await pods["a"].transfer_leadership("a")
        await pods["a"].propose(b"1")
        pods.network.isolate("b")
        await pods["a"].propose(b"2")
        assert pods["c"].status().commit_index < pods["c"].status().last_index
        await pods.kill("ab")
        await trio.sleep(NOTICED_S)
        await pods.ready()
        pods.start("d", machine=Journal())
        assert b"123" == await pods["c"].propose(b"3")
