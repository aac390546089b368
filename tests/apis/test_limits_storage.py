"""The storage for ``limits``, used through its strategies, Flask-Limiter and slowapi."""

import asyncio
import contextlib
import itertools
import math
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import flask
import flask_limiter.commands
import pytest
from fastapi import FastAPI, Request, Response
from fastapi.responses import JSONResponse
from fastapi.testclient import TestClient
from limits import parse
from limits.errors import StorageError
from limits.storage import MemoryStorage, storage_from_string
from limits.strategies import STRATEGIES
from slowapi import _rate_limit_exceeded_handler
from slowapi.errors import RateLimitExceeded
from support.pages import files_of
from support.polling import wait_until
from support.tiers import long

import replikv
from replikv import ClusterClosedError, ConfigurationError, QuotaExceededError, Settings, aio, blocking
from replikv.demo.ports import HOST, free_ports
from replikv.limits import PREFIX
from replikv.testing import isolated
from replikv.testing.thread_peers import ThreadPeers

pytestmark = pytest.mark.filterwarnings("ignore:'asyncio.iscoroutinefunction' is deprecated")  # slowapi uses it

FIXED, MOVING, SLIDING = "fixed-window", "moving-window", "sliding-window-counter"
every_strategy = pytest.mark.parametrize("strategy", [FIXED, MOVING, SLIDING])
ONE, TWO = parse("1/hour"), parse("2/hour")


def limiter_of(cluster, strategy=MOVING, timeout_s=60, **options):
    return STRATEGIES[strategy](storage_from_string("replikv://", cluster=cluster, timeout_s=timeout_s, **options))


@pytest.fixture
def cluster():
    with blocking.Cluster("a", settings=Settings(election_timeout_s=60, request_timeout_s=600)) as cluster:
        yield cluster


@pytest.fixture
def clock(monkeypatch):
    """The wall clock, which stands still at the start of an hour. TTLs and timeouts do not depend on it."""
    clock = SimpleNamespace(now=1_800_000_000.0)
    monkeypatch.setattr(time, "time", lambda: clock.now)
    return clock


@every_strategy
@pytest.mark.parametrize("limit", ["7/hour", long("100/day"), long("20/month"), long("5/year")])
def test_a_strategy_agrees_with_the_memory_storage(cluster, clock, strategy, limit):
    memory, item, rng = MemoryStorage(), parse(limit), random.Random(limit)
    memory.timer.join()
    memory.timer = threading.current_thread()  # disables its cleanup thread, which races with ``clear``
    model, limiter = STRATEGIES[strategy](memory), limiter_of(cluster, strategy)
    for _ in range(300):
        clock.now += rng.random() * item.get_expiry() * rng.choices([0.01, 0.2, 3], [80, 19, 1])[0]
        key, cost = rng.choice("ab"), rng.choice([1, 1, 1, 2, item.amount // 3, item.amount + 1])
        if rng.random() < 0.02:
            model.clear(item, key)
            limiter.clear(item, key)
        assert model.test(item, key, cost=cost) == limiter.test(item, key, cost=cost)
        assert model.hit(item, key, cost=cost) == limiter.hit(item, key, cost=cost)
        expected, actual = model.get_window_stats(item, key), limiter.get_window_stats(item, key)
        assert expected.remaining == actual.remaining
        if expected.remaining < item.amount:
            assert pytest.approx(expected.reset_time, abs=0.001) == actual.reset_time


def test_competing_peers_admit_exactly_the_limit(monkeypatch):
    """A hit that loses the race for the last units must leave them to a cheaper one."""
    ticks, item = itertools.count(1_800_000_000, 0.0001), parse("62/hour")
    monkeypatch.setattr(time, "time", lambda: next(ticks))
    with ThreadPeers(3) as peers, ThreadPoolExecutor(16) as pool:
        for strategy, cost in itertools.product([FIXED, MOVING, SLIDING], [1, 3]):
            limiters, key = [limiter_of(peer, strategy) for peer in peers.values()], f"{strategy} {cost}"
            hits = [pool.submit(limiter.hit, item, key, cost=cost) for limiter in limiters * 30]
            assert 62 // cost == sum(hit.result() for hit in hits)
            assert limiters[0].storage.check()
            assert (0 if strategy == FIXED else 62 % cost) == limiters[0].get_window_stats(item, key).remaining


@every_strategy
def test_an_allowed_hit_writes_once_and_a_rejected_hit_writes_only_in_a_fixed_window(cluster, clock, strategy):
    """The other strategies know the limit, so they can reject a hit without a write."""
    limiter = limiter_of(cluster, strategy)
    assert [True, True] == [limiter.hit(TWO), limiter.hit(TWO)]
    assert 2 == cluster.store.revision
    with contextlib.nullcontext() if strategy == FIXED else stalled(cluster):
        assert not limiter.hit(TWO)
        assert 0 == limiter.get_window_stats(TWO).remaining
    assert 2 + (strategy == FIXED) == cluster.store.revision


@contextlib.contextmanager
def stalled(cluster):
    cluster.wait_ready()
    resume = threading.Event()
    cluster._caller.peer_loop.call_soon(resume.wait)
    try:
        yield
    finally:
        resume.set()


@pytest.mark.portable
def test_a_large_moving_window_stays_small_and_errs_by_at_most_one_percent(cluster, clock):
    limiter, item, rng, admitted = limiter_of(cluster), parse("300/1000 seconds"), random.Random(1), []
    for _ in range(600):
        clock.now += rng.random() * 5
        if limiter.hit(item):
            admitted.append(clock.now)
        least, most = (sum(at > clock.now - length_s for at in admitted) for length_s in (1000, 1010))
        assert least <= 300 - limiter.get_window_stats(item).remaining <= min(most, 300)
        assert len(str(*cluster.store.values(PREFIX))) < 4300


@every_strategy
def test_zero_and_negative_costs_are_free_and_a_huge_cost_is_rejected(cluster, clock, strategy):
    limiter = limiter_of(cluster, strategy)
    assert [True, True, True, False, False] == [limiter.hit(TWO, cost=cost) for cost in (0, -1, 2, 1, 10**30)]


@every_strategy
def test_a_clock_that_is_behind_admits_nothing_extra(cluster, clock, strategy):
    limiter, results = limiter_of(cluster, strategy), []
    for step_s in (5, -10, 0, 5):
        clock.now += step_s
        results.append(limiter.hit(TWO))
    assert [True, True, False, False] == results


def test_a_change_of_strategy_starts_a_new_window(cluster, clock):
    for pair in itertools.permutations([FIXED, MOVING, SLIDING], 2):
        old, new = (limiter_of(cluster, strategy) for strategy in pair)
        assert old.hit(TWO, *pair)
        assert [True, True, False] == [new.hit(TWO, *pair) for _ in range(3)]


@pytest.mark.portable
def test_arbitrary_keys_work_and_are_hidden_from_the_application(cluster):
    limiter, store = limiter_of(cluster), cluster.store
    keys = ["", "\0", "?", "\ud800", "\ud801", "\ud83d\ude00", "😀", "token" * 10**5, "token" * 10**5 + "x"]
    keys += map(str, range(300))
    with store.watch() as changes:
        assert all(limiter.hit(ONE, key) and not limiter.hit(ONE, key) for key in keys)
        store["mine"] = 1
        assert ["mine"] == list(store) == [next(changes).key]
    assert "token" not in str(list(store.items(PREFIX)))
    assert len(keys) == limiter.storage.reset()
    assert (0, ["mine"]) == (store.count(PREFIX), list(store))


def test_the_stored_form_is_as_documented(cluster, clock):
    storage = limiter_of(cluster).storage
    assert all(storage.acquire_entry("abc", 10, 60, cost) for cost in (3, 2))
    entry = cluster.store.entry("_replikv/limits/1/ba7816bf8f01cfea414140de5dae2223/moving")
    assert 2 | 7 << 128 | 1_800_000_060_000_000 << 192 | 3 << 256 == entry.value
    assert 60 < cluster.store.time_to_live(entry.lease).ttl_s < 61


@every_strategy
def test_a_full_quota_affects_only_new_keys(clock, strategy):
    with blocking.Cluster("a", settings=Settings(leases_max=4)) as cluster:
        limiter = limiter_of(cluster, strategy)
        assert all(limiter.hit(TWO, key) for key in "abcd")
        with pytest.raises(QuotaExceededError, match="leases_max"):
            limiter.hit(TWO, "e")
        with pytest.raises(QuotaExceededError):
            cluster.store.put("mine", 1, ttl_s=60)
        clock.now += 1
        with cluster.lock("lock"), cluster.leading("job"):
            assert [True, False] == [limiter.hit(TWO, "a"), limiter.hit(TWO, "a")]


def test_windows_that_outlast_a_ttl_are_bounded_and_swept(clock):
    with blocking.Cluster("a", settings=Settings(leases_max=4)) as cluster:
        limiter, item = limiter_of(cluster), parse("1/year")
        assert all(limiter.hit(item, key) for key in "abcd")
        assert [] == cluster.store.leases()
        with pytest.raises(QuotaExceededError, match="leases_max"):
            limiter.hit(item, "e")
        clock.now += item.get_expiry()
        assert limiter.hit(item, "e")
        assert 1 == cluster.store.count(PREFIX)


@pytest.mark.portable
def test_a_partitioned_peer_fails_instead_of_refusing_from_stale_data():
    with ThreadPeers(3) as peers:
        leader = peers.leader()
        node = min(set(peers) - {leader})
        limiter, hasty = limiter_of(peers[node]), limiter_of(peers[node], timeout_s=0.05)
        assert limiter.hit(ONE)
        with peers.partition(node):
            limiter_of(peers[leader]).clear(ONE)
            wait_until(lambda: not peers[node].ready())
            for call in (hasty.hit, hasty.test, hasty.get_window_stats):
                with pytest.raises(replikv.UnavailableError, match="no quorum"):
                    call(ONE)
            assert not hasty.storage.check()
        assert limiter.storage.check()
        assert limiter.hit(ONE)


def test_the_timeout_fires_even_if_the_peers_thread_is_stalled(cluster):
    with stalled(cluster), pytest.raises(TimeoutError, match="timeout_s"):
        limiter_of(cluster, timeout_s=0.05).hit(ONE)
    assert limiter_of(cluster).hit(ONE)


def test_cluster_startup_continues_after_the_call_that_triggered_it_times_out(tmp_path, monkeypatch):
    members = {node: f"{HOST}:{port}" for node, port in zip("ab", free_ports(2), strict=True)}
    monkeypatch.setenv("REPLIKV_MEMBERS", ",".join(map("=".join, members.items())))
    monkeypatch.setenv("REPLIKV_NODE", "a")
    monkeypatch.setenv("REPLIKV_SECRET", "only for this test")
    cluster = blocking.Cluster.from_env(data_dir=tmp_path)
    limiter = limiter_of(cluster, timeout_s=0.05)
    try:
        wait_until(lambda: not limiter.storage.check() and cluster._lifecycle.is_running)
        with pytest.raises(replikv.UnavailableError, match="still starting"):
            limiter.hit(ONE)
        assert cluster._lifecycle.is_running
    finally:
        cluster.shutdown()


@every_strategy
def test_the_storage_works_whenever_its_cluster_runs(strategy):
    cluster = blocking.Cluster("a")
    limiter = limiter_of(cluster, strategy, wrap_exceptions=True)
    for _ in range(2):
        assert not limiter.storage.check()
        for call in (limiter.hit, limiter.test, limiter.clear, lambda _: limiter.storage.reset()):
            with pytest.raises(StorageError) as raised:
                call(ONE)
            assert isinstance(raised.value.storage_error, ClusterClosedError)
        with cluster:
            assert limiter.hit(ONE)


def test_only_the_storage_may_block_an_event_loop():
    async def main(peers):
        assert limiter_of(peers.aio["a"]).hit(ONE)
        assert not limiter_of(peers["a"]).hit(ONE)
        with pytest.raises(replikv.WrongThreadError):
            peers["a"].store.put("key", 1)

    with ThreadPeers(1) as peers:
        asyncio.run(main(peers))


def test_invalid_options_are_explained(cluster):
    for uri, options, message in [
        ("replikv://", {}, "storage_options"),
        ("replikv://", {"cluster": replikv.Cluster("b")}, "trio"),
        ("replikv://", {"cluster": cluster, "timeout_s": 0}, "positive"),
        ("replikv://?timeout_s=3", {"cluster": cluster}, "exactly"),
        ("async+replikv://", {"cluster": cluster}, "async"),
    ]:
        with pytest.raises(ConfigurationError, match=message):
            storage_from_string(uri, **options)


def documented_limiter(cluster, package, timeout_s=60):
    [code] = files_of("docs/frameworks.md", "Rate limits").values()
    code = code.replace("flask_limiter", package).replace("from shop.cluster import cluster", "")
    exec(code.replace("1.0},", f"{timeout_s}}}, headers_enabled=True,"), names := {"cluster": cluster})
    return names["limiter"]


def flask_client(cluster):
    app, limiter = flask.Flask(__name__), documented_limiter(cluster, "flask_limiter")
    limiter.init_app(app)
    app.get("/")(limiter.limit("2/hour")(lambda: ""))
    return app.test_client()


def fastapi_client(cluster):
    app = FastAPI(exception_handlers={RateLimitExceeded: _rate_limit_exceeded_handler})
    app.state.limiter = limiter = documented_limiter(cluster, "slowapi")

    @app.get("/")
    @limiter.limit("2/hour")
    async def index(request: Request):
        return Response()

    return TestClient(app)


@pytest.mark.parametrize(("api", "client_of"), [(blocking, flask_client), (aio, fastapi_client)])
def test_the_documented_limiter_works_in_isolated_tests_and_with_its_fallback(clock, api, client_of):
    client = client_of(cluster := api.Cluster("a"))
    clock.now += 600
    for context in (isolated(cluster), isolated(cluster), contextlib.nullcontext()):
        with context:
            responses = [client.get("/") for _ in range(3)]
        assert [200, 200, 429] == [response.status_code for response in responses]
        assert ["1", "0", "0"] == [response.headers["X-RateLimit-Remaining"] for response in responses]
        assert pytest.approx(3000, abs=1) == int(responses[2].headers["Retry-After"])


def test_the_documented_limiter_serves_all_requests_that_wait_when_an_outage_begins(cluster):
    app, limiter = flask.Flask(__name__), documented_limiter(cluster, "flask_limiter", timeout_s=0.1)
    limiter.init_app(app)
    app.get("/")(limiter.limit("100/hour")(lambda: ""))
    with stalled(cluster), ThreadPoolExecutor(4) as pool:
        assert [200] * 4 == list(pool.map(lambda _: app.test_client().get("/").status_code, range(4)))


def test_slowapi_blocks_the_event_loop_while_a_write_waits(cluster):
    app = FastAPI()
    app.state.limiter = limiter = documented_limiter(cluster, "slowapi", timeout_s=0.1)
    scheduled = []

    def client_address(request):
        if not scheduled:
            scheduled.append((time.monotonic(), asyncio.ensure_future(asyncio.sleep(0))))
        return "client"

    @app.get("/")
    @limiter.limit("100/hour", key_func=client_address)
    async def index(request: Request):
        [(began, other_task)] = scheduled
        has_run = other_task.done()
        await other_task
        return JSONResponse({"has_waited": time.monotonic() - began > 0.08, "other_task_has_run": has_run})

    with stalled(cluster):
        assert {"has_waited": True, "other_task_has_run": False} == TestClient(app).get("/").json()


@pytest.mark.parametrize(("has_middleware", "statuses"), [(False, [200, 500]), (True, [200, 200])])
def test_slowapi_needs_a_middleware_to_serve_requests_that_wait_when_an_outage_begins(
    cluster, has_middleware, statuses
):
    app = FastAPI()
    app.state.limiter = limiter = documented_limiter(cluster, "slowapi", timeout_s=1)
    together = threading.Barrier(2)

    def client_address(request):
        if not hasattr(request.state, "has_waited"):  # the fallback asks again
            request.state.has_waited = True
            if together.wait(60):
                time.sleep(0.2)  # if both timed out at the same moment, both could switch to the fallback
        return "client"

    @app.get("/")
    @limiter.limit("100/hour", key_func=client_address)
    def index(request: Request):
        return Response()

    if has_middleware:

        @app.middleware("http")
        async def set_rate_limit(request: Request, call_next):
            request.state.view_rate_limit = None
            return await call_next(request)

    client = TestClient(app, raise_server_exceptions=False)
    with stalled(cluster), ThreadPoolExecutor(2) as pool:
        assert statuses == sorted(pool.map(lambda _: client.get("/").status_code, range(2)))


@every_strategy
@pytest.mark.parametrize(("cost", "admitted"), [(1.0, 4), (1.5, 2), (4.5, 0), (0.0, 6), (math.inf, 0), (math.nan, 0)])
def test_a_float_cost_is_rounded_up(cluster, clock, strategy, cost, admitted):
    limiter = limiter_of(cluster, strategy)
    assert admitted == sum(limiter.hit(parse("4/hour"), cost=cost) for _ in range(6))


@every_strategy
@pytest.mark.parametrize("cost", [0.5, 1.5, 2.5, 4.5])
def test_deducting_a_fractional_cost_exhausts_the_limit(cluster, clock, strategy, cost):
    """``deduct_when`` admits a request if ``test`` passes, and ignores the result of ``hit``."""
    limiter, item = limiter_of(cluster, strategy), parse("5/hour")
    for _ in range(6):
        if limiter.test(item, cost=cost):
            limiter.hit(item, cost=cost)
    assert not limiter.test(item, cost=cost)


@pytest.mark.parametrize("strategy", [MOVING, SLIDING])
def test_a_cost_above_the_limit_consumes_nothing(cluster, clock, strategy):
    limiter = limiter_of(cluster, strategy)
    assert [False, True] == [limiter.hit(TWO, cost=2.5), limiter.hit(TWO, cost=2)]


def test_flask_limiter_shows_its_configuration_without_the_secret():
    address, app = f"{HOST}:{free_ports(1)[0]}", flask.Flask("shop")
    with blocking.Cluster("a", address=address, secret="swordfish" * 4) as cluster:
        options = {"cluster": cluster, "timeout_s": 60}
        flask_limiter.Limiter(lambda: "client", app=app, storage_uri="replikv://", storage_options=options)
        result = app.test_cli_runner().invoke(flask_limiter.commands.config, env={"COLUMNS": "200"})
    assert (0, True, False) == (result.exit_code, "OK" in result.output, "swordfish" in result.output)
