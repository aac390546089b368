"""Ephemeral members keep their data and their quorum while workers and pods are replaced."""

import random
import shutil

import pytest
import trio
from structlog.testing import capture_logs
from support.clusters import record_of
from support.pods import NOTICED_S, RECOVERY_S, deployment, logged
from support.polling import until
from support.tiers import slow

from replikv import Cluster


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize("workers", [1, slow(2)])
async def test_replacing_a_worker_in_every_pod_at_once_loses_nothing(autojump_clock, tmp_path, workers):
    """As with gunicorn's --max-requests behind an even balancer. Every pod gets its vote back."""
    async with deployment(tmp_path) as pods:
        await pods.begin(workers=workers)
        origin = pods["a"].status().origin
        for _ in range(3):
            await pods.replace_workers("abc")
            await pods.check(within_s=5)
        await until(lambda: pods.voters() == "abc", 5)
        assert [(origin, [])] * len(pods.all) == [(one.status().origin, one.doctor()) for one in pods.all]


@pytest.mark.slow
async def test_restarting_every_container_loses_nothing(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        await pods.crash("abc")
        pods.start("abc")
        await pods.check(within_s=6)
        assert [] == pods["a"].doctor()


async def test_a_lock_has_one_holder_while_the_only_pod_replaces_its_first_worker(autojump_clock, tmp_path):
    """The pod's peer moves to another worker, so there is no warning that the last copy of the data is stopping."""
    with capture_logs() as logs:
        async with deployment(tmp_path, expect=1) as pods:
            await pods.begin("a")
            pods.start("a")
            await pods.ready()
            async with pods.workers["a"][1].lock("x"):
                await pods.replace_workers("a")
                await pods.check()
                with trio.move_on_after(3):
                    async with pods.workers["a"][1].lock("x"):
                        pytest.fail("two holders")
            assert [] == logged(logs, "the last copy of the data is stopping")


@pytest.mark.slow
async def test_a_rollout_that_kills_the_old_pods_keeps_the_quorum(autojump_clock, tmp_path):
    """The old pods outlive the rollout by their grace period, and are then killed 5 s apart."""
    async with deployment(tmp_path) as pods:
        pods.change_settings(recover_quorum=False)
        await pods.begin()
        for new in "def":
            pods.start(new)
            await pods.ready()
        for old in "abc":
            await pods.kill(old)
            await trio.sleep(5)
        assert "def" == pods.voters()
        await pods.check(within_s=1)


async def test_a_graceful_stop_right_after_a_kill_keeps_the_quorum(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        pods.change_settings(recover_quorum=False)
        await pods.begin()
        await pods["c"].transfer_leadership("c")
        await pods.kill("a")
        await trio.sleep(1.5)
        await pods.delete("b")
        await pods.check_last_pod(within_s=3)


@pytest.mark.portable
async def test_a_pod_takes_the_address_of_an_initial_member_that_never_connected(autojump_clock, tmp_path):
    """The membership has no attributes for that member, so it does not record it as ephemeral."""
    with capture_logs() as logs:
        async with deployment(tmp_path) as pods:
            pods.start("abc")
            while not logged(logs, "founding a cluster"):  # noqa: ASYNC110  # nothing to wait on
                await trio.sleep(0.0002)
            await pods.kill("c")
            await pods.ready()
            await pods["a"].store.put("discount", 15)
            assert {} == record_of(pods["a"], "c").attributes
            pods.node_ids["c"] = "d"
            pods.start("c")
            await pods.check()
            await until(lambda: pods.voters() == "abd", RECOVERY_S)


@pytest.mark.slow
async def test_no_write_is_lost_with_the_pod_that_stayed_while_two_containers_restarted(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        await pods.stop("b")
        await pods.stop("c")
        assert "a" == pods.voters()
        pods.start("b")
        await pods["a"].store.put("discount", 20)
        await pods.kill("a")
        pods.start("cd")
        await trio.sleep(NOTICED_S)
        await pods.check(discount=20)


@pytest.mark.slow
async def test_a_durable_member_never_acknowledges_writes_alone(autojump_clock, tmp_path):
    async with deployment(tmp_path, ephemeral=False) as pods:
        await pods.begin()
        await pods.stop("b")
        await pods.stop("c")
        with pytest.raises(trio.TooSlowError), trio.fail_after(5):
            await pods["a"].store.put("discount", 20)


@pytest.mark.slow
async def test_a_durable_member_keeps_its_vote_when_it_stops(autojump_clock, tmp_path):
    """That is what ``expect=`` with a directory means unless it is declared ephemeral."""
    async with deployment(tmp_path, ephemeral=None) as pods:
        await pods.begin()
        await pods.stop("c")
        await trio.sleep(6)
        assert "abc" == pods.voters()


@pytest.mark.slow
@pytest.mark.slow_cases(first=3)
@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(6, 12))])
async def test_pods_that_stop_together_leave_the_vote_to_the_one_that_stays(autojump_clock, tmp_path, seed):
    """Learners that are shutting down get no vote. Odd seeds keep the data in memory."""
    chance, names = random.Random(seed), "abcdefg"
    in_memory = {"workers": False, "data_dir": None} if seed % 2 else {}
    async with deployment(tmp_path, seed, **in_memory) as pods:
        await pods.begin(names)
        staying = chance.choice(names)

        async def delete(name):
            async with pods[name].store.lease(10):
                await trio.sleep(0.2 + chance.uniform(0, chance.choice([0.01, 0.3])))
            await pods.delete(name)

        async with trio.open_nursery() as nursery:
            for name in names.replace(staying, ""):
                nursery.start_soon(delete, name)
        await pods.check_last_pod(within_s=3)


@pytest.mark.slow
async def test_a_worker_is_ready_only_once_its_host_votes_again(autojump_clock, tmp_path):
    """Disks are replaced one after the other, each as soon as ``wait_ready()`` has returned."""
    members = {name: f"{name}:7000" for name in "abc"}
    async with deployment(tmp_path, members=members, join=True, expect=None, ephemeral=None) as pods:
        await pods.begin(workers=2)
        for name in "abc":
            await pods.stop(name)
            shutil.rmtree(tmp_path / name)
            pods.start(name * 2)
            await until(lambda name=name: all(worker._runner.peer for worker in pods.workers[name]), RECOVERY_S)
            worker = pods.workers[name][1]
            await (worker.wait_ready() if name != "b" else until(worker.ready, RECOVERY_S))
            (host,) = [one._runner.host.runner.served for one in pods.workers[name] if one._runner.host.runner.peer]
            assert (15, "voter") == (host.store["discount"], worker.status().members[name].role)
        await pods.check()


@pytest.mark.portable
async def test_lease_notes_from_an_earlier_cluster_revoke_nothing(autojump_clock, tmp_path):
    """A new cluster reuses the same lease ids. Notes from the same cluster still revoke a crashed worker's leases
    immediately.
    """
    async with deployment(tmp_path, expect=1) as pods:
        await pods.begin("a")
        pods.start("a")
        await pods.ready()
        lease = await pods.workers["a"][1].store.grant_lease(600)
        await pods.workers["a"][1]._runner.peer.hold_lease(lease)
        await pods.crash("a")
        saved = shutil.copytree(tmp_path / "a/workers/2", tmp_path / "notes")
        pods.start("aa")
        await pods.ready()
        await until(lambda: not pods["a"].metrics().leases, 2)

        await pods.crash("a")
        for name in ("wal", "snapshots"):
            shutil.rmtree(tmp_path / "a" / name)
        (tmp_path / "a/meta").unlink()
        for name in ("leases", "origin"):
            shutil.copy(saved / name, tmp_path / "a/workers/2")
        pods.start("a")
        await pods.ready()
        async with pods["a"].store.lease(ttl_s=30) as held:
            assert lease == held.id
            pods.start("a")
            await trio.sleep(3)


@pytest.mark.portable
async def test_an_empty_bootstrap_and_the_stop_of_the_last_copy_are_logged(autojump_clock, tmp_path, monkeypatch):
    """The first warning names the data of a single-host cluster."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".replikv/local/wal").mkdir(parents=True)
    with capture_logs() as logs:
        async with deployment(tmp_path) as pods:
            await pods.begin()
            pods.start("d")
            await pods.ready()
            warnings = logged(logs, "cluster bootstrapped empty")
            assert 3 == len(warnings)
            assert all(str(tmp_path / ".replikv/local") in warning for warning in warnings)
            for name in "abc":
                await pods.delete(name)
            assert [] == logged(logs, "the last copy of the data is stopping")
            await pods.delete("d")
    (warning,) = logged(logs, "the last copy of the data is stopping")
    assert "REPLIKV_BACKUP" in warning


@pytest.mark.slow
async def test_a_worker_that_the_leader_cannot_reach_names_its_port(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await pods.begin()
        await pods["a"].transfer_leadership("a")
        pods.network.cut("a", "b.1")
        await trio.sleep(8)
        assert "b:7001" in pods["b"].doctor()[0]


async def test_doctor_explains_a_service_name_that_resolves_to_no_addresses(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        pods.start("a")
        pods.listed.clear()
        await trio.sleep(5)
        assert any("publishNotReadyAddresses" in finding for finding in pods["a"].doctor())


@pytest.mark.parametrize(
    ("variables", "ephemeral"),
    [
        ({}, True),
        ({"DATA_DIR": "data"}, False),
        ({"DATA_DIR": "data", "EPHEMERAL": "True"}, True),
        ({"EPHEMERAL": "0"}, False),
    ],
)
@pytest.mark.parametrize(("given", "address"), [("[127.0.0.1]:7001", "127.0.0.1:7001"), ("[::1]:7001", "[::1]:7001")])
async def test_environment_variables_decide_whether_a_pod_is_ephemeral(
    autojump_clock, monkeypatch, variables, ephemeral, given, address
):
    """It has a data directory either way. Brackets are accepted around both IPv4 and IPv6 addresses."""
    for name, value in {"ADDRESS": given, "JOIN": "shop:7001", "EXPECT": "3", **variables}.items():
        monkeypatch.setenv(f"REPLIKV_{name}", value)
    config = Cluster.from_env()._runner.config
    assert (ephemeral, address, True) == (config.is_ephemeral, config.address, config.data_dir is not None)
