"""The options of ``register`` and ``balancer``. tests/multiprocess/test_discovery.py has the real servers."""

import asyncio
import contextlib
import multiprocessing
import random
import signal
import typing
import urllib.error
from collections import Counter

import pytest
import trio
import uvicorn
from structlog.testing import capture_logs
from support.clusters import id_of, running
from support.costs import counting_calls
from support.polling import aio_until, until, wait_until
from uvicorn.supervisors.basereload import BaseReload

from replikv import (
    Cluster,
    ClusterClosedError,
    ConfigurationError,
    EncodingError,
    OutcomeUnknownError,
    QuotaExceededError,
    Settings,
    UnavailableError,
    ValueTooLargeError,
    aio,
    blocking,
)
from replikv.aio import recipes as aio_recipes
from replikv.blocking import recipes as blocking_recipes
from replikv.recipes import NoEndpointError, ServiceRegistry


def listed(registry):
    return [endpoint.metadata for endpoint in registry.resolve("api")]


# -- register ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("outage_s", "request_timeout_s", "waited_s"),
    [(8, 10.0, (0, 0)), (0, 10.0, (3, 6)), (0, 2.0, (1.5, 2.5))],
    ids=["known", "just begun", "first attempt fails"],
)
async def test_register_enters_during_an_outage_and_is_listed_after_it(
    autojump_clock, outage_s, request_timeout_s, waited_s
):
    async with running(request_timeout_s=request_timeout_s) as peers:
        cluster = peers.without(await peers.leader())[0]
        registry = ServiceRegistry(cluster.store)
        peers.network.isolate(id_of(cluster))
        await trio.sleep(outage_s)
        began = trio.current_time()
        with capture_logs() as logs:
            async with registry.register("api", "here"):
                assert waited_s[0] <= trio.current_time() - began <= waited_s[1]
                assert 1 == [line["event"] for line in logs].count("service not listed")
                peers.network.heal()
                await until(lambda: listed(registry), 5)
        assert [] == listed(registry)


async def test_register_waits_for_an_election(autojump_clock):
    async with running() as peers:
        leader = await peers.leader()
        registry = ServiceRegistry(peers.without(leader)[0].store)
        peers.network.isolate(id_of(leader))
        async with registry.register("api", "here"):
            assert [{}] == listed(registry)


async def test_register_with_wait_true_raises_during_an_outage(autojump_clock):
    async with running() as peers:
        cluster = peers.without(await peers.leader())[0]
        peers.network.isolate(id_of(cluster))
        with pytest.raises((UnavailableError, OutcomeUnknownError)):
            async with ServiceRegistry(cluster.store).register("api", "here", wait=True):
                pytest.fail("entered")


async def test_register_raises_a_first_error_that_is_not_an_outage(autojump_clock):
    async with Cluster("a", settings=Settings(leases_max=1)) as cluster, cluster.store.lease():
        with pytest.raises(QuotaExceededError):
            async with ServiceRegistry(cluster.store).register("api", "here"):
                pytest.fail("entered")


async def test_register_with_wait_false_enters_during_an_outage_and_is_listed_after_it(autojump_clock):
    async with running() as peers:
        cluster = peers.without(await peers.leader())[0]
        registry = ServiceRegistry(cluster.store, ttl_s=600)
        peers.network.isolate(id_of(cluster))
        await trio.sleep(5)
        began = trio.current_time()
        with capture_logs() as logs:
            async with registry.register("api", "here", metadata={"n": 1}, wait=False) as registration:
                await registration.update({"n": 2})
                with pytest.raises(EncodingError):
                    await registration.update({"n": object()})
                assert began == trio.current_time()
                await trio.sleep(25)
                peers.network.heal()
                await until(lambda: listed(registry) == [{"n": 2}], 4)
        assert [] == listed(registry)
        assert "service not listed" in [line["event"] for line in logs]


async def test_register_with_wait_false_still_replaces_an_older_registration(autojump_clock):
    async with Cluster("a") as cluster:
        registry = ServiceRegistry(cluster.store)
        async with registry.register("api", "here"), registry.register("api", "here", metadata={"n": 1}, wait=False):
            await until(lambda: listed(registry) == [{"n": 1}], 0.5)


@pytest.mark.parametrize("steps", range(12))
async def test_an_update_right_after_entering_is_never_lost(autojump_clock, steps):
    async with Cluster("a") as cluster:
        registry = ServiceRegistry(cluster.store)
        async with registry.register("api", "here", wait=False) as registration:
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            await registration.update({"n": 1})
            await trio.sleep(1)
            assert [{"n": 1}] == listed(registry)


@pytest.mark.parametrize(
    ("error", "service", "address", "metadata", "ttl_s"),
    [
        (ConfigurationError, "a/b", "here", {}, 10),
        (ConfigurationError, "api", 80, {}, 10),
        (ConfigurationError, "api", "here", {}, 0.001),
        (ValueTooLargeError, "api", "x" * 5000, {}, 10),
        (EncodingError, "api", "here", {"x": object()}, 10),
        (ValueTooLargeError, "api", "here", {"x": bytes(2 << 20)}, 10),
    ],
    ids=["service", "address", "ttl", "long address", "metadata", "large metadata"],
)
async def test_register_with_wait_false_still_rejects_invalid_arguments(
    autojump_clock, error, service, address, metadata, ttl_s
):
    async with Cluster("a") as cluster:
        with pytest.raises(error):
            async with ServiceRegistry(cluster.store, ttl_s=ttl_s).register(
                service, address, metadata=metadata, wait=False
            ):
                pytest.fail("entered")


async def test_register_with_wait_false_still_raises_on_a_closed_cluster(autojump_clock):
    async with Cluster("a") as cluster:
        registry = ServiceRegistry(cluster.store)
    with pytest.raises(ClusterClosedError):
        async with registry.register("api", "here", wait=False):
            pytest.fail("entered")


@pytest.fixture
def sigterm():
    """Let a uvicorn server handle SIGTERM, and return a function that raises the signal."""
    previous = signal.signal(signal.SIGTERM, uvicorn.Server(uvicorn.Config(None, log_config=None)).handle_exit)
    yield lambda: signal.raise_signal(signal.SIGTERM)
    signal.signal(signal.SIGTERM, previous)


async def test_a_stopping_server_withdraws_within_half_a_second_and_keeps_running(autojump_clock, sigterm):
    async with Cluster("a") as cluster:
        registry = ServiceRegistry(cluster.store)
        async with (
            registry.register("other", "here", withdraw_on_stop=False),
            registry.register("api", "here") as registration,
        ):
            await trio.sleep(30)
            assert [{}] == listed(registry)
            sigterm()
            await until(lambda: not listed(registry), 0.5)
            await registration.update({"n": 1})
            await trio.sleep(30)
            assert (["other"], 1) == (registry.services(), len(cluster.store.leases()))


async def test_another_worker_lists_the_address_that_one_withdraws(autojump_clock, sigterm):
    async with Cluster("a") as cluster:
        registry = ServiceRegistry(cluster.store)
        async with (
            registry.register("api", "here", metadata={"worker": 1}, withdraw_on_stop=False),
            registry.register("api", "here", metadata={"worker": 2}),
        ):
            sigterm()
            await until(lambda: listed(registry) == [{"worker": 1}], 0.5)


async def test_many_registrations_share_one_poll_and_all_withdraw(autojump_clock, sigterm):
    async with Cluster("a") as cluster, contextlib.AsyncExitStack() as stack, trio.open_nursery() as nursery:
        registry = ServiceRegistry(cluster.store)

        async def poll_first_and_leave():
            async with registry.register("other", "here"):
                await trio.sleep(1)

        nursery.start_soon(poll_first_and_leave)
        await trio.sleep(0.5)
        for number in range(20):
            await stack.enter_async_context(registry.register("api", f"host:{number}"))
        with counting_calls() as calls:
            await trio.sleep(3)
        assert 9 <= calls["is_stopping"] <= 12
        sigterm()
        await until(lambda: not listed(registry), 0.5)
        await stack.aclose()


@pytest.mark.parametrize(
    ("option", "handler", "count"),
    [(True, None, 0), (True, signal.SIG_DFL, 0), (True, lambda *_: None, 1), (None, lambda *_: None, 0)],
)
async def test_a_signal_handler_that_hides_the_stop_is_reported_once_and_only_on_request(
    autojump_clock, sigterm, option, handler, count
):
    """The default action is not reported: it terminates the process at once, and is in place while some servers import
    the application.
    """
    async with Cluster("a") as cluster:
        with capture_logs() as logs:
            async with ServiceRegistry(cluster.store).register("api", "here", withdraw_on_stop=option):
                await trio.sleep(7)
                if handler is not None:
                    signal.signal(signal.SIGTERM, handler)
                await trio.sleep(100)
    assert count == [line["event"] for line in logs].count("service will not be withdrawn")


async def test_uvicorns_reloader_withdraws_only_once_it_is_told_to_stop(autojump_clock, sigterm):
    reloader = BaseReload(uvicorn.Config(None, log_config=None), print, [])
    signal.signal(signal.SIGTERM, reloader.signal_handler)
    async with Cluster("a") as cluster:
        registry = ServiceRegistry(cluster.store)
        async with registry.register("api", "here"):
            await trio.sleep(1)
            assert [{}] == listed(registry)
            sigterm()
            await until(lambda: not listed(registry), 0.5)


async def test_a_stopping_worker_does_not_take_over_from_another(autojump_clock, sigterm):
    async with Cluster("a") as cluster:
        registry = ServiceRegistry(cluster.store)
        async with registry.register("api", "here"):
            async with registry.register("api", "here", withdraw_on_stop=False):
                await trio.sleep(0.01)
                sigterm()
            revision = cluster.store.revision
            await trio.sleep(1)
            since = range(revision, cluster.store.revision + 1)
            assert not any(cluster.store.count("services/", revision=each) for each in since)


@pytest.mark.parametrize("wait", [None, False, True])
async def test_a_server_that_is_already_stopping_does_not_stay_listed(autojump_clock, sigterm, wait):
    sigterm()
    async with Cluster("a") as cluster:
        registry = ServiceRegistry(cluster.store)
        async with registry.register("api", "here", wait=wait):
            await trio.sleep(0.5)
            assert [] == listed(registry)


# -- balancer ----------------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def registry_with(addresses):
    """Yield a registry, in a scope with other services, whose upper-case addresses are in the zone "upper"."""
    async with Cluster("a") as cluster:
        store = cluster.store.scoped("team/")
        await store.update({f"services/{name}/other:80": {} for name in ("ap", "apis")})
        await store.update({f"services/api/{each}": {"Addr": each, "upper": each.isupper()} for each in addresses})
        yield ServiceRegistry(store)


def picks(balancer, count):
    return "".join(balancer.pick().address for _ in range(count))


NOT_FOUND = urllib.error.HTTPError("http://here", 404, "Not Found", None, None)


@pytest.mark.parametrize(
    ("failures", "error", "counts"),
    [
        ((OSError,), ConnectionRefusedError(), True),
        ((OSError,), KeyError(), False),
        (OSError, TimeoutError(), True),
        ((), OSError(), False),
        (OSError, ExceptionGroup("", [KeyError(), ExceptionGroup("", [OSError()])]), True),
        (OSError, ExceptionGroup("", [KeyError()]), False),
        (ExceptionGroup, ExceptionGroup("", [KeyError()]), True),
        (OSError, NOT_FOUND, True),
        (Exception, NOT_FOUND, True),
        (None, NOT_FOUND, False),
        (None, KeyError(), True),
        (None, ExceptionGroup("", [NOT_FOUND]), False),
        (None, ExceptionGroup("", [NOT_FOUND, OSError()]), True),
        (lambda exc: not isinstance(exc, urllib.error.HTTPError), NOT_FOUND, False),
        (lambda exc: not isinstance(exc, urllib.error.HTTPError), ExceptionGroup("", [NOT_FOUND]), False),
        (lambda exc: not isinstance(exc, urllib.error.HTTPError), urllib.error.URLError("refused"), True),
    ],
)
async def test_only_the_named_failures_count(autojump_clock, failures, error, counts):
    async with registry_with("ab") as registry:
        balancer = registry.balancer("api", failures=failures, random_start=False)
        with pytest.raises(type(error)) as caught:
            async with balancer.endpoint():
                raise error
        assert error is caught.value
        assert ("bbb" if counts else "bab") == picks(balancer, 3)


async def is_nearby(endpoint):
    return False


@pytest.mark.parametrize(
    "options",
    [
        {"failures": [OSError]},
        {"failures": (OSError, "timeout")},
        {"failures": OSError()},
        {"failures": KeyboardInterrupt},
        {"failures": typing.Union[OSError, KeyError]},  # noqa: UP007
        {"failures": is_nearby},
        {"where": {"zone": "b"}},
        {"where": is_nearby},
    ],
)
async def test_invalid_options_are_refused(autojump_clock, options):
    async with registry_with("a") as registry:
        with pytest.raises(ConfigurationError, match=f"{next(iter(options))} must be"):
            registry.balancer("api", **options)


async def test_the_where_filter_applies_even_if_all_matching_endpoints_have_failed(autojump_clock):
    async with registry_with("ABab") as registry:
        balancer = registry.balancer("api", where=lambda endpoint: endpoint.metadata["upper"], random_start=False)
        assert "ABAB" == picks(balancer, 4)
        for _ in range(2):
            balancer.report_failure(balancer.pick())
            await trio.sleep(1)
        assert "AA" == picks(balancer, 2)


async def test_a_wait_for_an_endpoint_is_logged_once_for_all_calls_and_again_after_a_pick(autojump_clock):
    async def call(timeout_s):
        with trio.move_on_after(timeout_s):
            async with balancer.endpoint():
                pass

    async with Cluster("a") as cluster:
        registry = ServiceRegistry(cluster.store)
        balancer = registry.balancer("api")
        await trio.sleep(5)  # for the peer to finish logging its start
        for timeout_s in (0.4, 5):
            with capture_logs() as logs:
                await call(0.4)
                assert [] == logs
                for _ in range(4):
                    async with trio.open_nursery() as nursery:
                        for _ in range(10):
                            nursery.start_soon(call, timeout_s)
            assert [("waiting for an endpoint", "warning")] == [(line["event"], line["log_level"]) for line in logs]
            assert "'api' has no endpoints" in logs[0]["reason"]
            async with registry.register("api", "here"):
                await call(1)


async def test_the_balancer_waits_until_an_endpoint_passes_the_where_filter(autojump_clock):
    async with Cluster("a") as cluster:
        registry = ServiceRegistry(cluster.store)
        balancer = registry.balancer("api", where=lambda endpoint: endpoint.metadata["version"] == 2)
        async with registry.register("api", "here", metadata={"version": 1}) as server, trio.open_nursery() as nursery:
            with pytest.raises(NoEndpointError, match="no endpoints that pass the filter"):
                balancer.pick()
            nursery.start_soon(server.update, {"version": 2})
            async with balancer.endpoint() as endpoint:
                assert {"version": 2} == endpoint.metadata
            await server.update({})
            with pytest.raises(KeyError):
                balancer.pick()


@pytest.mark.parametrize(
    ("where", "starts"),
    [(None, {"ABab", "BabA", "abAB", "bABa"}), (lambda endpoint: endpoint.metadata["upper"], {"ABAB", "BABA"})],
)
async def test_a_random_start_is_uniform_and_then_rotates_in_order(autojump_clock, where, starts):
    async with registry_with("ABab") as registry:
        state = random.getstate()
        counts = Counter(picks(registry.balancer("api", where=where), 4) for _ in range(1000))
        assert starts == counts.keys()
        assert all(abs(count - 1000 / len(starts)) < 120 for count in counts.values())  # over seven standard deviations
        assert state == random.getstate()


async def test_a_random_start_reads_one_endpoint_and_survives_an_empty_service(autojump_clock):
    async with registry_with([f"host-{number:03}" for number in range(500)]) as registry:
        with counting_calls() as calls:
            registry.balancer("api").pick()
        assert 1 == calls["Entry.__init__"]
        for where in (None, lambda _: True):
            with pytest.raises(NoEndpointError):
                registry.balancer("none", where=where).pick()


@pytest.mark.slow
@pytest.mark.posix("forks")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_workers_start_at_different_endpoints_even_with_one_seed(tmp_path):
    context = multiprocessing.get_context("fork")
    picked = context.SimpleQueue()

    def pick():
        random.seed(0)
        picked.put(balancer.pick().address)

    with blocking.Cluster.from_env(data_dir=tmp_path) as cluster:
        cluster.store.update({f"services/api/host:{port}": {} for port in range(1000)})
        balancer = blocking_recipes.ServiceRegistry(cluster.store).balancer("api")
        balancer.pick()
        for _ in range(4):
            child = context.Process(target=pick)
            child.start()
            child.join()
            assert 0 == child.exitcode
    assert len({picked.get() for _ in range(4)}) > 1
    picked.close()


# -- the other APIs ----------------------------------------------------------------------------------------------------

OPTIONS = {"failures": (OSError,), "where": lambda endpoint: endpoint.address != "c:1"}
ENDPOINTS = {f"services/api/{name}:1": {} for name in "abc"}


@pytest.mark.parametrize(
    ("cluster", "base"),
    [
        (Cluster, ServiceRegistry),
        (aio.Cluster, aio_recipes.ServiceRegistry),
        (blocking.Cluster, blocking_recipes.ServiceRegistry),
    ],
    ids=["trio", "asyncio", "threads"],
)
def test_a_balancer_refuses_only_a_subclass_that_overrides_resolve(cluster, base):
    class Extended(base):
        pass

    class Nearby(base):
        def resolve(self, service):
            return super().resolve(service)[:1]

    store = cluster("a").store
    Extended(store).balancer("api")
    with pytest.raises(ConfigurationError, match=r"Nearby overrides or patches resolve.*where="):
        Nearby(store).balancer("api")


def test_the_options_work_on_threads(sigterm):
    with blocking.Cluster("a") as cluster:
        registry = blocking_recipes.ServiceRegistry(cluster.store)
        with registry.register("api", "here"):
            assert listed(registry)
            assert (True, []) == (registry.drain("api", "here", ttl_s=600), listed(registry))
            assert registry.resume("api", "here")
            wait_until(lambda: listed(registry))
            sigterm()
            wait_until(lambda: not listed(registry))
        with pytest.raises(TimeoutError), registry.balancer("api").endpoint(timeout_s=0.01):
            pytest.fail("entered")
        cluster.store.update(ENDPOINTS)
        balancer = registry.balancer("api", retry_after_s=600, **OPTIONS)
        for error in (KeyError, OSError):
            with pytest.raises(error), balancer.endpoint() as failed:
                raise error
        assert {"a:1", "b:1"} - {failed.address} == {balancer.pick().address for _ in range(4)}


def test_the_options_work_on_asyncio(sigterm):
    async def main():
        async with aio.Cluster("a") as cluster:
            registry = aio_recipes.ServiceRegistry(cluster.store)
            async with registry.register("api", "here"):
                assert listed(registry)
                assert (True, []) == (await registry.drain("api", "here", ttl_s=600), listed(registry))
                assert await registry.resume("api", "here")
                await aio_until(lambda: listed(registry))
                sigterm()
                await aio_until(lambda: not listed(registry))
            await cluster.store.update(ENDPOINTS)
            balancer = registry.balancer("api", retry_after_s=600, **OPTIONS)
            for error in (KeyError, OSError):
                with pytest.raises(error):
                    async with balancer.endpoint() as failed:
                        raise error
            assert {"a:1", "b:1"} - {failed.address} == {balancer.pick().address for _ in range(4)}

    asyncio.run(main())
