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

from replikv import Cluster, ClusterClosedError, ConfigurationError, EncodingError, ValueTooLargeError, aio, blocking
from replikv.aio import recipes as aio_recipes
from replikv.blocking import recipes as blocking_recipes
from replikv.recipes import NoEndpointError, ServiceRegistry


def listed(registry):
    return [endpoint.metadata for endpoint in registry.resolve("api")]


# -- register ----------------------------------------------------------------------------------------------------------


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
            registry.register("other", "here"),
            registry.register("api", "here", withdraw_on_stop=True) as registration,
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
            registry.register("api", "here", metadata={"worker": 1}),
            registry.register("api", "here", metadata={"worker": 2}, withdraw_on_stop=True),
        ):
            sigterm()
            await until(lambda: listed(registry) == [{"worker": 1}], 0.5)


@pytest.mark.parametrize(("handler", "count"), [(None, 0), (signal.SIG_DFL, 0), (lambda *_: None, 1)])
async def test_a_signal_handler_that_hides_the_stop_is_reported_once(autojump_clock, sigterm, handler, count):
    """The default action is not reported: it terminates the process at once, and is in place while some servers import
    the application.
    """
    async with Cluster("a") as cluster:
        with capture_logs() as logs:
            async with ServiceRegistry(cluster.store).register("api", "here", withdraw_on_stop=True):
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
        async with registry.register("api", "here", withdraw_on_stop=True):
            await trio.sleep(1)
            assert [{}] == listed(registry)
            sigterm()
            await until(lambda: not listed(registry), 0.5)


async def test_a_stopping_worker_does_not_take_over_from_another(autojump_clock, sigterm):
    async with Cluster("a") as cluster:
        registry = ServiceRegistry(cluster.store)
        async with registry.register("api", "here", withdraw_on_stop=True):
            async with registry.register("api", "here"):
                await trio.sleep(0.01)
                sigterm()
            revision = cluster.store.revision
            await trio.sleep(1)
            assert ([], revision) == (listed(registry), cluster.store.revision)


@pytest.mark.parametrize("wait", [False, True])
async def test_a_server_that_is_already_stopping_does_not_stay_listed(autojump_clock, sigterm, wait):
    sigterm()
    async with Cluster("a") as cluster:
        registry = ServiceRegistry(cluster.store)
        async with registry.register("api", "here", wait=wait, withdraw_on_stop=True):
            await trio.sleep(0.5)
            assert [] == listed(registry)


# -- balancer ----------------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def registry_with(addresses, kind=ServiceRegistry):
    """Yield a registry, in a scope with other services, whose upper-case addresses are in the zone "upper"."""
    async with Cluster("a") as cluster:
        store = cluster.store.scoped("team/")
        await store.update({f"services/{name}/other:80": {} for name in ("ap", "apis")})
        await store.update({f"services/api/{each}": {"Addr": each, "upper": each.isupper()} for each in addresses})
        yield kind(store)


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
        (lambda exc: not isinstance(exc, urllib.error.HTTPError), NOT_FOUND, False),
        (lambda exc: not isinstance(exc, urllib.error.HTTPError), ExceptionGroup("", [NOT_FOUND]), False),
        (lambda exc: not isinstance(exc, urllib.error.HTTPError), urllib.error.URLError("refused"), True),
    ],
)
async def test_only_the_named_failures_count(autojump_clock, failures, error, counts):
    async with registry_with("ab") as registry:
        balancer = registry.balancer("api", failures=failures)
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
        {"failures": None},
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


class Subclass(ServiceRegistry):
    lookups = 0

    def resolve(self, service):
        self.lookups += 1
        return super().resolve(service)


async def test_a_subclass_resolves_once_for_each_pick(autojump_clock):
    async with registry_with("a", Subclass) as registry:
        assert ("aaa", 3) == (picks(registry.balancer("api", random_start=True), 3), registry.lookups)


@pytest.mark.parametrize("kind", [ServiceRegistry, Subclass])
async def test_the_where_filter_applies_even_if_all_matching_endpoints_have_failed(autojump_clock, kind):
    async with registry_with("ABab", kind) as registry:
        balancer = registry.balancer("api", where=lambda endpoint: endpoint.metadata["upper"])
        assert "ABAB" == picks(balancer, 4)
        for _ in range(2):
            balancer.report_failure(balancer.pick())
            await trio.sleep(1)
        assert "AA" == picks(balancer, 2)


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
    ("kind", "where", "starts"),
    [
        (ServiceRegistry, None, {"ABab", "BabA", "abAB", "bABa"}),
        (Subclass, None, {"ABab", "BabA", "abAB", "bABa"}),
        (ServiceRegistry, lambda endpoint: endpoint.metadata["upper"], {"ABAB", "BABA"}),
    ],
)
async def test_a_random_start_is_uniform_and_then_rotates_in_order(autojump_clock, kind, where, starts):
    async with registry_with("ABab", kind) as registry:
        state = random.getstate()
        counts = Counter(picks(registry.balancer("api", where=where, random_start=True), 4) for _ in range(1000))
        assert starts == counts.keys()
        assert all(abs(count - 1000 / len(starts)) < 120 for count in counts.values())  # over seven standard deviations
        assert state == random.getstate()


async def test_a_random_start_reads_one_endpoint_and_survives_an_empty_service(autojump_clock):
    async with registry_with([f"host-{number:03}" for number in range(500)]) as registry:
        with counting_calls() as calls:
            registry.balancer("api", random_start=True).pick()
        assert 1 == calls["Entry.__init__"]
        for where in (None, lambda _: True):
            with pytest.raises(NoEndpointError):
                registry.balancer("none", where=where, random_start=True).pick()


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
        balancer = blocking_recipes.ServiceRegistry(cluster.store).balancer("api", random_start=True)
        balancer.pick()
        for _ in range(4):
            child = context.Process(target=pick)
            child.start()
            child.join()
            assert 0 == child.exitcode
    assert len({picked.get() for _ in range(4)}) > 1
    picked.close()


# -- the other APIs ----------------------------------------------------------------------------------------------------

OPTIONS = {"failures": (OSError,), "where": lambda endpoint: endpoint.address != "c:1", "random_start": True}
ENDPOINTS = {f"services/api/{name}:1": {} for name in "abc"}


def test_the_options_work_on_threads(sigterm):
    with blocking.Cluster("a") as cluster:
        registry = blocking_recipes.ServiceRegistry(cluster.store)
        with registry.register("api", "here", wait=False, withdraw_on_stop=True):
            wait_until(lambda: listed(registry))
            assert (True, []) == (registry.drain("api", "here", ttl_s=600), listed(registry))
            assert registry.resume("api", "here")
            wait_until(lambda: listed(registry))
            sigterm()
            wait_until(lambda: not listed(registry))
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
            async with registry.register("api", "here", wait=False, withdraw_on_stop=True):
                await aio_until(lambda: listed(registry))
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
