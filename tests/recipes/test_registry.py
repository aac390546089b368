"""The service registry: running services are listed, stopped ones are removed, and failing endpoints are skipped."""
# ruff: noqa: PT012  # a whole block raises

import contextlib
from typing import Any

import pytest
import structlog.testing
import trio
import trio.testing
from hypothesis import example, given, settings
from hypothesis import strategies as st
from support.clusters import id_of, peer_of, running

from replikv import (
    Cluster,
    CompactedError,
    ConfigurationError,
    EncodingError,
    LeaseExpiredError,
    OutcomeUnknownError,
    Settings,
)
from replikv.recipes import Balancer, Endpoint, EndpointWatch, NoEndpointError, ServiceRegistry

TTL_S = 3.0
"""Three election timeouts: a change of leader alone unlists nobody."""
EXPIRED_S = 2 * TTL_S + 3.0
"""Within this time who is cut off or dead is not listed any more, even if it led the cluster."""


def registry_of(cluster: Cluster) -> ServiceRegistry:
    return ServiceRegistry(cluster.store, ttl_s=TTL_S)


def addresses(cluster: Cluster, service: str = "payments") -> list[str]:
    return [endpoint.address for endpoint in registry_of(cluster).resolve(service)]


async def until_listed(cluster: Cluster, *wanted: str, within_s: float = EXPIRED_S) -> None:
    """Wait until exactly these addresses are listed."""
    with trio.fail_after(within_s):
        while addresses(cluster) != sorted(wanted):  # noqa: ASYNC110  # a test may look
            await trio.sleep(0.01)


def left_behind(cluster: Cluster) -> tuple[list[str], int]:
    """The remaining keys, and the number of leases, in this replica."""
    return list(cluster.store), len(peer_of(cluster).replica.map.leases)


class Server:
    """A registration in its own task."""

    def __init__(self, cluster: Cluster, address: str, service: str = "payments") -> None:
        self._block = registry_of(cluster).register(service, address)
        self._scope = trio.CancelScope()
        self._ended = trio.Event()

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        try:
            with self._scope:
                async with self._block:
                    task_status.started()
                    await trio.sleep_forever()
        finally:
            self._ended.set()

    async def stop(self) -> None:
        self._scope.cancel()
        await self._ended.wait()


async def serve(nursery: trio.Nursery, cluster: Cluster, *names: str) -> list[Server]:
    """Register these addresses during the block."""
    servers = [Server(cluster, name) for name in names]
    for server in servers:
        await nursery.start(server.run)
    return servers


# -- registrations -----------------------------------------------------------------------------------------------------


async def test_an_endpoint_is_listed_on_every_peer_while_it_is_registered(autojump_clock: trio.abc.Clock) -> None:
    """The listing includes its metadata. When the ``with`` block exits, its key and lease are deleted immediately."""
    async with running() as peers:
        await peers.leader()
        registry = registry_of(peers["a"])
        async with registry.register("payments", "10.0.0.5:8080", metadata={"zone": "b"}):
            async with registry.register("mails", "http://10.0.0.6/v1"):
                await peers.converge()
                for cluster in peers.all:
                    (payments,) = registry_of(cluster).resolve("payments")
                    assert ("payments", "10.0.0.5:8080", {"zone": "b"}) == (
                        payments.service,
                        payments.address,
                        payments.metadata,
                    )
                    assert ["http://10.0.0.6/v1"] == addresses(cluster, "mails")
                    assert [] == addresses(cluster, "pay")
                    assert ["mails", "payments"] == registry_of(cluster).services()
            assert ["payments"] == registry.services()
        left = trio.current_time()
        await peers.converge()
        assert ([], 0) == left_behind(peers["b"])
        assert trio.current_time() - left < 0.5


async def test_an_exception_in_the_with_block_propagates_unwrapped(autojump_clock: trio.abc.Clock) -> None:
    """An exception keeps its cause, a group is unchanged, and the endpoint is removed."""
    async with Cluster("a") as cluster:
        registry = registry_of(cluster)
        cause = KeyError("cause")
        for error in (ValueError("of the body"), ExceptionGroup("of the body", [ValueError()])):
            with pytest.raises(type(error)) as caught:
                async with registry.register("payments", "here"):
                    raise error from cause
            assert caught.value is error
            assert error.__cause__ is cause
            assert [] == addresses(cluster)


async def test_a_process_that_dies_is_not_listed_any_longer(autojump_clock: trio.abc.Clock) -> None:
    """This also holds if it was the leader of the cluster. Other endpoints stay."""
    for role in ("leader", "follower"):
        async with running() as peers, trio.open_nursery() as nursery:
            leader = await peers.leader()
            victim = leader if role == "leader" else peers.without(leader)[0]
            others = peers.without(victim)
            await serve(nursery, others[0], "other")
            with contextlib.suppress(Exception):
                await nursery.start(run_until_closed, victim)
            await until_listed(others[1], "dead", "other")
            await peers.kill(id_of(victim))
            await until_listed(others[1], "other")
            await trio.sleep(3 * TTL_S)
            assert ["other"] == addresses(others[1])
            nursery.cancel_scope.cancel()


async def run_until_closed(cluster: Cluster, task_status: trio.TaskStatus[None]) -> None:
    await run_until_closed_at(cluster, "dead", task_status=task_status)


async def run_until_closed_at(cluster: Cluster, address: str, task_status: trio.TaskStatus[None]) -> None:
    """Serve until the process is dead. Any error is expected."""
    with contextlib.suppress(Exception):
        await Server(cluster, address).run(task_status)


@pytest.mark.slow
async def test_a_disconnected_service_is_listed_again_when_it_returns(autojump_clock: trio.abc.Clock) -> None:
    """The ``with`` block keeps running. Once the partition heals, the endpoint is listed with its latest metadata."""
    async with running(request_timeout_s=2.0) as peers:
        leader = await peers.leader()
        victim, other = peers.without(leader)
        async with registry_of(victim).register("payments", "here", metadata={"n": 1}) as registration:
            await registration.update({"n": 2})
            (first,) = registry_of(victim).resolve("payments")
            peers.network.isolate(id_of(victim))
            await until_listed(other)
            await trio.sleep(60.0)
            peers.network.heal()
            await until_listed(other, "here")
            (second,) = registry_of(other).resolve("payments")
            assert ({"n": 2}, True) == (second.metadata, second.registration > first.registration)
        await peers.converge()
        assert ([], 0) == left_behind(other)


@pytest.mark.portable
async def test_a_change_of_leader_unlists_no_endpoint(autojump_clock: trio.abc.Clock) -> None:
    """The leader is partitioned ten times in a row, and every peer lists all endpoints throughout."""
    async with running() as peers, trio.open_nursery() as nursery:
        leader = await peers.leader()
        for cluster in peers.all:
            await serve(nursery, cluster, id_of(cluster))
        seen: set[tuple[str, ...]] = set()

        async def look(cluster: Cluster) -> None:
            async for endpoints in registry_of(cluster).watch("payments"):
                seen.add(tuple(endpoint.address for endpoint in endpoints))

        await peers.converge()
        for cluster in peers.all:
            nursery.start_soon(look, cluster)
        for _ in range(10):
            leader = await peers.leader()
            peers.network.isolate(id_of(leader))
            await peers.leader(among=[id_of(cluster) for cluster in peers.without(leader)])
            peers.network.heal()
        await trio.sleep(2 * TTL_S)
        assert {("a", "b", "c")} == seen
        nursery.cancel_scope.cancel()


async def test_an_address_belongs_to_its_last_registration(autojump_clock: trio.abc.Clock) -> None:
    """A restarted process is found at once, and the end of the earlier registration does not remove it."""
    async with running() as peers, trio.open_nursery() as nursery:
        await peers.leader()
        (before,) = await serve(nursery, peers["a"], "here")
        (first,) = registry_of(peers["a"]).resolve("payments")
        (after,) = await serve(nursery, peers["b"], "here")
        (second,) = registry_of(peers["b"]).resolve("payments")
        assert second.registration > first.registration
        await before.stop()
        await trio.sleep(EXPIRED_S)
        assert [second] == registry_of(peers["b"]).resolve("payments")
        await after.stop()
        await peers.converge()
        assert ([], 0) == left_behind(peers["c"])


async def test_a_live_service_whose_entry_is_deleted_is_listed_again(autojump_clock: trio.abc.Clock) -> None:
    """It is relisted immediately and with its latest metadata, however often its key is deleted."""
    async with running() as peers:
        await peers.leader()
        async with registry_of(peers["a"]).register("payments", "here", metadata={"n": 1}) as registration:
            for number in range(2, 5):
                assert await peers["b"].store.delete("services/payments/here")
                await until_listed(peers["c"], "here", within_s=1.0)
                await registration.update({"n": number})
                assert [{"n": number}] == [
                    endpoint.metadata for endpoint in registry_of(peers["a"]).resolve("payments")
                ]
            assert 1 == await peers["b"].store.delete_prefix("services/")
            await registration.update({"n": 5})  # which lists it, too
            assert [{"n": 5}] == [endpoint.metadata for endpoint in registry_of(peers["a"]).resolve("payments")]
        await peers.converge()
        assert ([], 0) == left_behind(peers["c"])


@pytest.mark.parametrize(("loaded", "level"), [((), "warning"), (("trio",), "info")], ids=["script", "web server"])
async def test_an_address_falls_back_to_a_remaining_registration(autojump_clock, monkeypatch, loaded, level):
    """Of three registrations of one address, the newest is listed. When it goes away, another takes over. Takeovers are
    logged as warnings, except among a web server's workers.
    """
    monkeypatch.setattr("replikv.process.servers.SERVERS", loaded)  # other tests import the real ones
    async with running() as peers, trio.open_nursery() as nursery:
        leader = await peers.leader()
        dying, first = peers.without(leader)
        with structlog.testing.capture_logs() as logs:
            (one,) = await serve(nursery, first, "here")
            (two,) = await serve(nursery, leader, "here")
            await nursery.start(run_until_closed_at, dying, "here")
            await trio.sleep(1.0)
            (newest,) = registry_of(leader).resolve("payments")
            await peers.kill(id_of(dying))
            with trio.fail_after(EXPIRED_S):
                while newest in registry_of(leader).resolve("payments"):  # noqa: ASYNC110  # a test may look
                    await trio.sleep(0.1)
            await until_listed(leader, "here", within_s=1.0)
            for server in (two, one):
                await until_listed(first, "here", within_s=1.0)
                await server.stop()
            await until_listed(leader, within_s=1.0)
        nursery.cancel_scope.cancel()
        taken = [line for line in logs if line["event"].startswith("service address taken over")]
        assert 2 <= len(taken) <= 4
        assert {level} == {line["log_level"] for line in taken}


async def test_a_returning_service_does_not_take_over_a_reused_address(autojump_clock: trio.abc.Clock) -> None:
    """A process that registered the address in the meantime keeps it until it deregisters."""
    async with running(request_timeout_s=2.0) as peers, trio.open_nursery() as nursery:
        leader = await peers.leader()
        victim, other = peers.without(leader)
        await serve(nursery, victim, "here")
        peers.network.isolate(id_of(victim))
        await until_listed(other)
        (successor,) = await serve(nursery, other, "here")
        (listed,) = registry_of(other).resolve("payments")
        peers.network.heal()
        await trio.sleep(EXPIRED_S)
        assert [listed] == registry_of(victim).resolve("payments")
        await successor.stop()
        await until_listed(other, "here", within_s=1.0)
        nursery.cancel_scope.cancel()


async def test_an_edited_entry_is_still_deleted_with_its_registration(autojump_clock: trio.abc.Clock) -> None:
    """The new value is listed although it was written without the lease, and is removed when the ``with``
    block exits.
    """
    async with Cluster("a") as cluster:
        async with registry_of(cluster).register("payments", "here", metadata={"n": 1}):
            await cluster.store.put("services/payments/here", {"draining": True})
            await trio.sleep(1.0)
            assert [{"draining": True}] == [endpoint.metadata for endpoint in registry_of(cluster).resolve("payments")]
        assert ([], 0) == left_behind(cluster)


async def test_the_metadata_can_be_replaced(autojump_clock: trio.abc.Clock) -> None:
    """Invalid metadata changes nothing. If the address was registered again since, the update raises an error."""
    async with Cluster("a") as cluster:
        registry = registry_of(cluster)
        async with registry.register("payments", "here") as registration:
            assert {} == registry.resolve("payments")[0].metadata
            await registration.update({"weight": 3})
            with pytest.raises(EncodingError):
                await registration.update({"weight": object()})
            assert {"weight": 3} == registration.metadata == registry.resolve("payments")[0].metadata
            async with registry.register("payments", "here", metadata={"weight": 9}):
                with pytest.raises(
                    LeaseExpiredError, match="this registration of here for 'payments' is not currently listed"
                ):
                    await registration.update({"weight": 4})
                assert {"weight": 9} == registry.resolve("payments")[0].metadata


async def test_a_metadata_update_with_an_unknown_outcome_eventually_takes_effect(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with running() as peers:
        leader = await peers.leader()
        async with registry_of(leader).register("payments", "here", metadata={"n": 1}) as registration:
            peers.network.isolate(id_of(leader))
            with pytest.raises(OutcomeUnknownError):
                await registration.update({"n": 2})
            assert {"n": 2} == registration.metadata
            peers.network.heal()
            await trio.sleep(EXPIRED_S)
            assert [{"n": 2}] == [endpoint.metadata for endpoint in registry_of(leader).resolve("payments")]


async def test_an_update_waits_for_a_registration_that_is_under_way(autojump_clock: trio.abc.Clock) -> None:
    """Otherwise the old metadata could be registered after the new one."""
    async with running() as peers:
        await peers.leader()
        cluster = (await peers.followers())[0]
        async with registry_of(cluster).register("payments", "here", metadata={"n": 1}) as registration:
            (before,) = (endpoint.registration for endpoint in registry_of(cluster).resolve("payments"))
            leases = peer_of(cluster).replica.map.leases
            peers.network.set_faults(delay_s=(0.05, 0.05))
            await cluster.store.revoke_lease(before)
            with trio.fail_after(EXPIRED_S):
                while not leases.table.keys() - {before}:  # noqa: ASYNC110  # a test may look
                    await trio.sleep(0.001)
            await trio.sleep(0.01)  # the lease is granted, and the put is sent
            assert [] == addresses(cluster)
            await registration.update({"n": 2})
            assert [{"n": 2}] == [endpoint.metadata for endpoint in registry_of(cluster).resolve("payments")]


async def test_invalid_arguments_are_refused(autojump_clock: trio.abc.Clock) -> None:
    """Nothing is written, and an error from the initial registration propagates unwrapped."""
    async with Cluster("a") as cluster:
        registry = registry_of(cluster)
        for service in ("", "a/b"):
            with pytest.raises(ConfigurationError, match="names of services must be"):
                registry.resolve(service)
            with pytest.raises(ConfigurationError, match="names of services must be"):
                async with registry.register(service, "here"):
                    pytest.fail("entered")
        with pytest.raises(EncodingError):
            async with registry.register("payments", "here", metadata={"x": object()}):
                pytest.fail("entered")
        with pytest.raises(ConfigurationError, match="ttl_s"):
            ServiceRegistry(cluster.store, ttl_s=0)
        with pytest.raises(ConfigurationError, match="retry_after_s"):
            registry.balancer("payments", retry_after_s=-1)
        assert ([], 0) == left_behind(cluster)


# -- watches -----------------------------------------------------------------------------------------------------------


async def test_a_watch_yields_the_endpoints_and_each_change(autojump_clock: trio.abc.Clock) -> None:
    """The current list comes first, even if it is empty. Other services and writes that change nothing yield no new
    list.
    """
    async with running() as peers, trio.open_nursery() as nursery:
        await peers.leader()
        told: list[list[tuple[str, dict[str, Any]]]] = []

        async def look() -> None:
            async for endpoints in registry_of(peers["b"]).watch("payments"):
                told.append([(endpoint.address, endpoint.metadata) for endpoint in endpoints])  # noqa: PERF401  # endless

        nursery.start_soon(look)
        await trio.sleep(1.0)
        async with registry_of(peers["a"]).register("payments", "one") as one:
            await trio.sleep(1.0)
            async with registry_of(peers["c"]).register("payments", "two"):
                await trio.sleep(1.0)
                async with registry_of(peers["c"]).register("mails", "three"):
                    await one.update({"n": 1})
                    await trio.sleep(1.0)
                    await one.update({"n": 1})
                    await peers["a"].store.put("other", 1)
        await trio.sleep(1.0)
        expected = [[], [("one", {})], [("one", {}), ("two", {})], [("one", {"n": 1}), ("two", {})]]
        assert expected == told[:4]
        assert [] == told[-1]
        assert len(told) <= 6
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_slow_reader_gets_only_the_newest_endpoints(autojump_clock: trio.abc.Clock) -> None:
    """This holds even after a thousand changes that have been compacted. Cancelling ``anext`` loses nothing."""
    with trio.fail_after(600.0):
        async with Cluster("a", settings=Settings(history_revisions=100)) as cluster:
            watch = registry_of(cluster).watch("payments")
            assert [] == await anext(watch)
            await nothing_to_tell(watch)
            async with registry_of(cluster).register("payments", "here") as registration:
                for number in range(1000):
                    await registration.update({"n": number})
                await trio.sleep(10.0)
                with pytest.raises(CompactedError):
                    await cluster.store.get("key", revision=1)
                assert [{"n": 999}] == [endpoint.metadata for endpoint in await anext(watch)]
                await nothing_to_tell(watch)
                await registration.update({"n": "last"})
                assert [{"n": "last"}] == [endpoint.metadata for endpoint in await anext(watch)]


async def test_a_watch_yields_copies(autojump_clock: trio.abc.Clock) -> None:
    """Mutating a yielded list does not affect later ones."""
    async with Cluster("a") as cluster:
        watch = registry_of(cluster).watch("payments")
        async with registry_of(cluster).register("payments", "here", metadata={"n": 1}) as registration:
            endpoints = await anext(watch)
            endpoints[0].metadata["n"] = 2
            endpoints.clear()
            await registration.update({"n": 1})
            await nothing_to_tell(watch)
            await registration.update({"n": 2})
            assert [{"n": 2}] == [endpoint.metadata for endpoint in await anext(watch)]


async def nothing_to_tell(watch: EndpointWatch) -> None:
    with trio.move_on_after(1.0) as waiting:
        await anext(watch)
    assert waiting.cancelled_caught


# -- balancers ---------------------------------------------------------------------------------------------------------


def picked(balancer: Balancer, count: int) -> str:
    return "".join(balancer.pick().address for _ in range(count))


async def test_endpoints_are_picked_round_robin_as_they_change(autojump_clock: trio.abc.Clock) -> None:
    """They are picked in the order of their addresses, after the one that was picked last."""
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        balancer = registry_of(cluster).balancer("payments", random_start=False)
        with pytest.raises(NoEndpointError, match="the service 'payments' has no endpoint"):
            balancer.pick()
        with pytest.raises(LookupError):
            balancer.pick()
        await serve(nursery, cluster, "a", "c")
        assert "acac" == picked(balancer, 4)
        (b,) = await serve(nursery, cluster, "b")
        assert "abca" == picked(balancer, 4)
        await b.stop()
        assert "cac" == picked(balancer, 3)
        nursery.cancel_scope.cancel()


async def test_a_failed_endpoint_is_skipped_for_a_time(autojump_clock: trio.abc.Clock) -> None:
    """If all have failed, the one that failed longest ago is picked. After ``retry_after_s``, an endpoint rejoins the
    rotation.
    """
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        await serve(nursery, cluster, "a", "b", "c")
        balancer = registry_of(cluster).balancer("payments", retry_after_s=5.0, random_start=False)

        async def fail() -> str:
            with contextlib.suppress(OSError):
                async with balancer.endpoint() as endpoint:
                    raise OSError
            return endpoint.address

        assert "a" == await fail()
        assert "bcbc" == picked(balancer, 4)
        await trio.sleep(1.0)
        assert "b" == await fail()
        assert "ccc" == picked(balancer, 3)
        await trio.sleep(1.0)
        assert "c" == await fail()
        assert "a" == await fail()  # two seconds ago; and now it is the last that failed
        assert "b" == balancer.pick().address
        async with balancer.endpoint() as endpoint:
            assert "b" == endpoint.address  # and it works
        assert "bbb" == picked(balancer, 3)
        await trio.sleep(4.9)
        assert "bb" == picked(balancer, 2)
        await trio.sleep(0.2)
        assert "cabc" == picked(balancer, 4)
        nursery.cancel_scope.cancel()


async def test_a_failed_endpoint_is_picked_again_after_exactly_retry_after_s(autojump_clock: trio.abc.Clock) -> None:
    """With ``retry_after_s=0``, it is never skipped."""
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        for address in ("one", "two"):
            await nursery.start(Server(cluster, address).run)
        for retry_after_s in (0.0, 2.0):
            balancer = registry_of(cluster).balancer("payments", retry_after_s=retry_after_s, random_start=False)
            balancer.report_failure(balancer.pick())
            await trio.sleep(retry_after_s)
            assert ["two", "one", "two"] == [balancer.pick().address for _ in range(3)]
        nursery.cancel_scope.cancel()


async def test_an_outside_cancellation_does_not_count_as_an_endpoint_failure(autojump_clock: trio.abc.Clock) -> None:
    """A timeout inside the ``with`` block does count."""
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        await serve(nursery, cluster, "a", "b")
        balancer = registry_of(cluster).balancer("payments", random_start=False)
        with trio.move_on_after(1.0):
            async with balancer.endpoint():
                await trio.sleep_forever()
        assert "bab" == picked(balancer, 3)
        with pytest.raises(trio.TooSlowError):
            async with balancer.endpoint():
                with trio.fail_after(1.0):
                    await trio.sleep_forever()
        assert "bbb" == picked(balancer, 3)
        nursery.cancel_scope.cancel()


async def test_a_new_registration_clears_the_failures_of_its_address(autojump_clock: trio.abc.Clock) -> None:
    """An endpoint that failed and was restarted at the same address is picked at once."""
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        _, b = await serve(nursery, cluster, "a", "b")
        balancer = registry_of(cluster).balancer("payments", random_start=False)
        for endpoint in registry_of(cluster).resolve("payments"):
            if endpoint.address == "b":
                balancer.report_failure(endpoint)
        assert "aa" == picked(balancer, 2)
        await b.stop()
        await serve(nursery, cluster, "b")
        assert "ba" == picked(balancer, 2)
        nursery.cancel_scope.cancel()


async def test_an_endpoint_without_a_lease_is_new_after_it_was_missing_during_a_pick(autojump_clock):
    async with Cluster("a") as cluster:
        await cluster.store.update({"services/payments/a": {}, "services/payments/b": {}})
        balancer = registry_of(cluster).balancer("payments", random_start=False)
        failed = balancer.pick()
        assert ("a", 0) == (failed.address, failed.registration)
        balancer.report_failure(failed)
        await cluster.store.put("services/payments/a", {})
        assert "bb" == picked(balancer, 2)
        await cluster.store.delete("services/payments/a")
        assert "b" == picked(balancer, 1)
        await cluster.store.put("services/payments/a", {})
        assert "ab" == picked(balancer, 2)


async def test_a_write_with_a_ttl_counts_as_a_new_endpoint(autojump_clock):
    async with Cluster("a") as cluster:
        await cluster.store.put("services/payments/a", {}, ttl_s=60)
        await cluster.store.put("services/payments/b", {})
        balancer = registry_of(cluster).balancer("payments", random_start=False)
        balancer.report_failure(balancer.pick())
        assert "bb" == picked(balancer, 2)
        await cluster.store.put("services/payments/a", {}, ttl_s=60)
        assert "ab" == picked(balancer, 2)


async def test_a_registration_keeps_its_failure_while_it_is_drained(autojump_clock):
    async with Cluster("a") as cluster:
        registry = registry_of(cluster)
        balancer = registry.balancer("payments", retry_after_s=60.0, random_start=False)
        async with registry.register("payments", "a"), registry.register("payments", "b"):
            balancer.report_failure(balancer.pick())
            await registry.drain("payments", "a")
            assert "b" == picked(balancer, 1)
            await registry.resume("payments", "a")
            await until_listed(cluster, "a", "b")
            assert "bb" == picked(balancer, 2)


async def test_the_balancer_waits_until_an_endpoint_is_registered(autojump_clock: trio.abc.Clock) -> None:
    async with running() as peers, trio.open_nursery() as nursery:
        await peers.leader()
        called_at = []

        async def call() -> None:
            async with registry_of(peers["a"]).balancer("payments").endpoint() as endpoint:
                called_at.append((endpoint.address, trio.current_time()))

        nursery.start_soon(call)
        await trio.sleep(15.0)
        assert [] == called_at
        registered = trio.current_time()
        async with registry_of(peers["b"]).register("payments", "here"):
            await trio.sleep(1.0)
        ((address, at),) = called_at
        assert "here" == address
        assert at - registered < 0.5


# -- the balancer and a model ------------------------------------------------------------------------------------------


STEPS = st.one_of(
    st.tuples(st.just("list"), st.frozensets(st.sampled_from("abcde"))),
    st.tuples(st.just("fail"), st.sampled_from("abcde")),
    st.tuples(st.just("sleep"), st.integers(1, 7)),
    st.tuples(st.just("pick"), st.integers(1, 3)),
)


@pytest.mark.portable
@settings(max_examples=60)
@given(steps=st.lists(STEPS, max_size=25))
@example(steps=[("fail", "a"), ("list", frozenset("b")), ("list", frozenset("ab"))])
@example(steps=[("fail", "c"), ("fail", "b"), ("sleep", 1), ("fail", "a")])
@example(steps=[("fail", "a"), ("sleep", 5)])
def test_picks_are_fair_among_healthy_endpoints(steps: list[tuple[str, Any]]) -> None:
    """Each is picked equally often. If all have failed, the one that failed longest ago is picked."""
    trio.run(pick_as_the_model, steps, clock=trio.testing.MockClock(autojump_threshold=0))


async def pick_as_the_model(steps: list[tuple[str, Any]]) -> None:
    listed: frozenset[str] = frozenset()
    failed: dict[str, float] = {}
    async with Cluster("a") as cluster:
        balancer = registry_of(cluster).balancer("payments", retry_after_s=5.0)
        for step in [("list", frozenset("abc")), *steps, ("pick", 2)]:
            match step:
                case ("list", wanted):
                    for name in listed - wanted:
                        await cluster.store.delete(f"services/payments/{name}")
                    await cluster.store.update({f"services/payments/{name}": {} for name in wanted - listed})
                    listed = wanted
                    if listed:
                        assert balancer.pick().address in listed
                        failed = {name: at for name, at in failed.items() if name in listed}
                case ("fail", name) if name in listed:
                    balancer.report_failure(Endpoint("payments", name, {}, 0))
                    failed[name] = trio.current_time()
                case ("sleep", seconds):
                    await trio.sleep(seconds)
                case ("pick", rounds) if listed:
                    fit = {name for name in listed if trio.current_time() >= failed.get(name, -9.0) + 5.0}
                    last = fit or {min(sorted(listed), key=failed.__getitem__)}
                    picks = sorted(picked(balancer, rounds * len(last)))
                    assert sorted(list(last) * rounds) == picks


async def test_the_endpoint_context_manager_calls_overridden_report_methods(autojump_clock):
    async with Cluster("a") as cluster:
        registry, failures, successes = ServiceRegistry(cluster.store), [], []
        balancer = registry.balancer("payments")
        balancer.report_failure, balancer.report_success = failures.append, successes.append
        async with registry.register("payments", "a:1"):
            async with balancer.endpoint() as endpoint:
                pass
            with pytest.raises(ConnectionError):
                async with balancer.endpoint():
                    raise ConnectionError
        assert ([endpoint], [endpoint]) == (failures, successes)
