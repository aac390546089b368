"""Peers of releases before the previous one are refused, and keep running with their data."""

import functools

import pytest
import trio
from support.clusters import addresses
from support.mixed_releases import mixed_cluster, release
from support.polling import until
from support.releases import LATEST, RELEASES
from support.tiers import long

import replikv
from replikv.peer.membership.description import Description
from replikv.peer.releases import OLDEST_RELEASE, is_supported, release_refusal
from replikv.transport.refusals import Refusal, Refused

REFUSAL = "unsupported release: "
REMEDY = f"bring every member to {OLDEST_RELEASE}"

unsupported = pytest.mark.parametrize("commit", [RELEASES[0], *map(long, RELEASES[1:-2]), RELEASES[-2]])


@pytest.fixture
def logged_refusal(caplog, capsys):
    def by(node_id):
        printed.extend(capsys.readouterr().out.splitlines())  # the first release logs through structlog
        return any(REFUSAL in line and f"node={node_id} " in line for line in caplog.messages + printed)

    printed = []
    return by


@pytest.mark.parametrize("version", ["0.7.0", "0.7.1", "0.8.0.dev0", "0.10.0rc1", "1.0.0+local", replikv.__version__])
def test_the_previous_release_and_later_ones_are_supported(version):
    assert is_supported(version)


@pytest.mark.parametrize("version", ["0.6.9", "0.1.0.dev0", "", "new", "9" * 5000, "٠.٧.٠"])
def test_a_refusal_is_not_mistaken_for_one_that_a_peer_acts_on(version):
    for name in ("b", "removed", "TLS", "x do not know the same secret: configure both the same way"):
        reason = release_refusal(name, Description(release=version)).to_wire()
        assert (Refused.OTHER, True) == (Refusal.from_wire(reason).code, len(reason) < 500)


@pytest.mark.slow
@unsupported
async def test_an_old_majority_keeps_writing_and_takes_the_member_back(
    autojump_clock, tmp_path, logged_refusal, commit
):
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("abc", release(commit))
        await hosts["a"].store.put("old", 1)
        await hosts.stop("a")
        await hosts.start("a")
        await trio.sleep(20)
        await hosts["b"].store.put("later", 1)
        assert "later" not in hosts["a"].store
        assert (True, True) == (logged_refusal("a"), logged_refusal("b"))
        assert 2 == sum(REMEDY in finding for finding in hosts["a"].doctor())

        await hosts.stop("a")
        await hosts.start("a", release(commit))
        assert 2 == await hosts["a"].store.increment("later")


@pytest.mark.slow
@unsupported
@pytest.mark.parametrize("is_removed", [False, True])
async def test_an_old_minority_waits_with_its_data(autojump_clock, tmp_path, logged_refusal, commit, is_removed):
    """It does not even learn of its removal, which would stop it."""
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("abc", release(commit))
        await hosts["c"].store.put("old", 1)
        for name in "ab":
            await hosts.kill(name)
        await hosts.start("ab")
        assert 1 == await hosts["a"].store.increment("count", ttl_s=600)
        if is_removed:
            await hosts["a"].remove_member("c")
        await trio.sleep(30)
        assert ({"old": 1}, True) == (dict(hosts["c"].store.items()), logged_refusal("c"))

        await hosts.stop("c")
        if not is_removed:
            await hosts.start("c")
            assert 2 == await hosts["c"].store.increment("count")


@pytest.mark.slow
async def test_doctor_forgets_an_old_member_that_is_stopped_and_then_removed(autojump_clock, tmp_path):
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("ab")
        await hosts.start("c", release(RELEASES[-2]))
        await until(lambda: REMEDY in " ".join(hosts["a"].doctor()))
        await hosts.stop("c")
        await hosts["a"].remove_member("c")
        await until(lambda: all(finding.startswith("REPLIKV_MEMBERS") for finding in hosts["a"].doctor()))


@pytest.mark.slow
@unsupported
@pytest.mark.parametrize("asked", ["a", "b"])
async def test_an_old_peer_that_asks_to_join_waits(autojump_clock, tmp_path, logged_refusal, commit, asked):
    """Either the member that it asks or the leader runs the previous release."""
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("a")
        await hosts.start("bc", release(LATEST))
        await hosts.elect("b" if asked == "a" else "a")
        with trio.move_on_after(20) as waiting:
            await hosts.start("d", release(commit), join=[f"memory-{asked}"])
        assert waiting.cancelled_caught
        assert (set("abc"), True) == (set(hosts["a"].status().members), logged_refusal("a"))


@pytest.mark.slow
@unsupported
async def test_a_new_peer_waits_to_join_until_the_members_are_upgraded(
    autojump_clock, tmp_path, logged_refusal, commit
):
    async with mixed_cluster(tmp_path, "a") as hosts, trio.open_nursery() as nursery:
        await hosts.start("a", release(commit))
        await hosts["a"].store.put("old", 1)
        nursery.start_soon(functools.partial(hosts.start, "d", join=["memory-a"]))
        await until(lambda: logged_refusal("d"))
        assert {"a"} == set(hosts["a"].status().members)

        await hosts.stop("a")
        await hosts.start("a")
        await until(lambda: "d" in hosts.running)
        assert 1 == await hosts["d"].store.get("old")


@pytest.mark.slow
@unsupported
@pytest.mark.parametrize("arguments", [{}, {"members": addresses("abc"), "join": True}], ids=["members", "join"])
async def test_empty_members_start_no_cluster_beside_an_old_one_with_data(autojump_clock, tmp_path, commit, arguments):
    """Otherwise, a rolling restart of in-memory members would end with an empty map, and no error."""
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("abc", release(commit), data_dir=None)
        await hosts["c"].store.put("old", 1)
        for name in "ab":
            await hosts.kill(name)
            await hosts.start(name, data_dir=None, **arguments)
        await trio.sleep(30)
        assert (None, None, 1) == (hosts["a"].status().leader, hosts["b"].status().leader, hosts["c"].store["old"])
        assert REMEDY in " ".join(hosts["a"].doctor())


@pytest.mark.slow
async def test_empty_members_wait_while_the_old_one_is_stopped_for_its_upgrade(autojump_clock, tmp_path):
    old = release(RELEASES[-2])
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("c", old)
        await hosts.start("ab", old, data_dir=None)
        await hosts["c"].store.put("old", 1)
        for name in "ab":
            await hosts.stop(name)  # gives up its vote
            await hosts.start(name, data_dir=None)
            await trio.sleep(20)
        await hosts.stop("c")
        await trio.sleep(30)
        assert "starts no cluster beside c" in hosts["a"].doctor()[0]
        await hosts.start("c")
        await until(lambda: all("old" in hosts[name].store for name in "abc"))


@pytest.mark.slow
@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize("has_backup", [False, True])
async def test_an_empty_member_that_missed_the_old_one_waits_too(autojump_clock, tmp_path, order, has_backup):
    old, arguments = release(RELEASES[-2]), {"data_dir": None, "backup": tmp_path / "backups" if has_backup else None}
    async with mixed_cluster(tmp_path) as hosts, trio.open_nursery() as nursery:
        for name in "ab":
            nursery.start_soon(functools.partial(hosts.start, name, old, **arguments))
        await hosts.start("c", old, **arguments | {"data_dir": tmp_path / "c"})
        await until(lambda: len(hosts.running) == 3)
        await hosts["c"].store.put("old", 1)
        await trio.sleep(10)
        origin = hosts["c"].status().origin
        for name in order:
            await hosts.stop(name)
            nursery.start_soon(functools.partial(hosts.start, name, **arguments))
            await trio.sleep(15)
            hosts.network.isolate("c")
        await hosts.stop("c")
        hosts.network.heal()
        nursery.start_soon(functools.partial(hosts.start, "c", **arguments | {"data_dir": tmp_path / "c"}))
        await trio.sleep(15)
        assert {origin, ""} >= {cluster.status().origin for cluster in hosts.running.values()}
        nursery.cancel_scope.cancel()
