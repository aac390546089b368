"""A program that keeps running after its peer fails is notified of the failure."""

import asyncio
import contextlib
import dataclasses
import gc
import logging
import signal
import threading
import traceback
import weakref

import pytest
from structlog.testing import capture_logs
from support.banks import Bank
from support.polling import wait_until
from support.programs import run_program

from replikv import (
    ClusterClosedError,
    FutureRevisionError,
    MemoryNetwork,
    MemoryTransport,
    RemovedError,
    Settings,
    aio,
    blocking,
)

SETTINGS = Settings(election_timeout_s=0.3, heartbeat_interval_s=0.05)


@dataclasses.dataclass
class User:
    name: str = ""


@pytest.fixture
def joining():
    """Creates a cluster that joins a running one as "b". Call ``joining.remove()`` to make its peer fail."""
    network = MemoryNetwork()

    def joining(api, **options):
        transport = MemoryTransport(network)
        return api.Cluster("b", address="b:1", join=["a:1"], transport=transport, settings=SETTINGS, **options)

    with blocking.Cluster("a", address="a:1", transport=MemoryTransport(network), settings=SETTINGS) as first:
        joining.remove = lambda: first.remove_member("b")
        yield joining


@pytest.fixture
def logged():
    """Returns how often the failure has been logged."""
    with capture_logs() as logs:
        yield lambda: [line["event"] for line in logs].count("the peer has failed")


@pytest.fixture
def signals():
    received = []
    previous = signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
    yield received
    signal.signal(signal.SIGTERM, previous)


@contextlib.contextmanager
def started(cluster):
    cluster.start()
    with contextlib.closing(cluster):
        yield


@contextlib.contextmanager
def nested(cluster):
    with started(cluster), cluster:
        yield


def ignore(change):
    pass


@pytest.mark.fast_cases("block")
@pytest.mark.parametrize("enter", [pytest.param(lambda cluster: cluster, id="block"), started, nested])
def test_on_threads_a_failure_is_logged_and_passed_once_to_each_open_subscription(joining, logged, signals, enter):
    cluster, plain, typed, cancelled, ended = joining(blocking), [], [], [], []
    with pytest.raises(RemovedError) as raised, enter(cluster):  # noqa: PT012
        cluster.store.subscribe(ignore)
        cluster.store.subscribe(ignore, on_error=plain.append)
        cluster.store.typed("users/", User).subscribe(ignore, on_error=typed.append)
        cluster.store.subscribe(ignore, on_error=cancelled.append).cancel()
        cluster.store.subscribe(ignore, since=10**6, on_error=ended.append)
        wait_until(lambda: ended)
        joining.remove()
        assert cluster.lost.wait(60)
        assert 1 == logged()
        wait_until(lambda: plain and typed)
    assert ([raised.value], [raised.value], []) == (plain, typed, cancelled)
    assert [FutureRevisionError] == [type(error) for error in ended]
    assert (1, []) == (logged(), signals)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("enter", [lambda cluster: cluster, started], ids=["block", "start"])
def test_an_on_error_that_closes_the_cluster_does_not_hide_the_failure(joining, enter):
    cluster, closed = joining(blocking), threading.Event()
    with pytest.raises(RemovedError), enter(cluster):  # noqa: PT012
        cluster.store.subscribe(ignore, on_error=lambda _: (cluster.close(), closed.set()))
        joining.remove()
        assert closed.wait(60)


def test_a_closed_cluster_does_not_keep_its_callbacks_alive():
    class Owner:
        def apply(self, change):
            pass

    with blocking.Cluster("a") as cluster:
        cluster.store.subscribe((owner := Owner()).apply)
    reference = weakref.ref(owner)
    del owner
    wait_until(lambda: gc.collect() >= 0 and reference() is None)


def test_a_normal_shutdown_is_not_reported(logged):
    errors = []
    with blocking.Cluster("a") as cluster:
        cluster.store.subscribe(ignore, on_error=errors.append)
    assert (0, []) == (logged(), errors)


@pytest.mark.portable
def test_on_error_is_not_called_while_the_callback_is_finishing(joining):
    cluster, calls, entered = joining(blocking), [], threading.Event()

    def callback(change):
        entered.set()
        cluster.lost.wait(60)
        with contextlib.suppress(ClusterClosedError):
            cluster.store.barrier()
        calls.append("callback")

    with pytest.raises(RemovedError), cluster:  # noqa: PT012
        cluster.store.subscribe(callback, key="key", on_error=lambda _: calls.append("on_error"))
        cluster.store["key"] = 1
        assert entered.wait(60)
        joining.remove()
        assert cluster.lost.wait(60)
    assert ["callback", "on_error"] == calls


@pytest.mark.slow
def test_a_hanging_on_error_blocks_neither_other_handlers_nor_shutdown(joining):
    cluster, released, errors = joining(blocking), threading.Event(), []
    with pytest.raises(RemovedError) as raised, cluster:  # noqa: PT012
        cluster.store.subscribe(ignore, on_error=lambda _: released.wait())
        cluster.store.subscribe(ignore, on_error=errors.append)
        joining.remove()
        assert cluster.lost.wait(60)
    released.set()
    assert [raised.value] == errors


@pytest.mark.fast_cases("start-1")
@pytest.mark.parametrize(("form", "lines"), [("block", 0), ("start", 1), ("both", 1), ("lifespan", 1)])
def test_on_asyncio_a_failure_is_logged_unless_only_async_with_is_using_the_cluster(
    joining, logged, signals, caplog, form, lines
):
    errors = []

    async def on_error(error):
        await asyncio.sleep(0)
        errors.append(error)

    async def main():
        cluster = joining(aio)
        async with contextlib.AsyncExitStack() as stack:
            if form != "start":
                await stack.enter_async_context(cluster.lifespan() if form == "lifespan" else cluster)
            if form != "block":
                await cluster.start()
            cluster.store.subscribe(ignore, on_error=on_error)
            await asyncio.to_thread(joining.remove)
            await (cluster.run() if form == "start" else asyncio.Event().wait())

    with pytest.raises(RemovedError) as raised:
        asyncio.run(main())
    gc.collect()
    assert ([raised.value], lines) == (errors, logged())
    assert [] == [record for record in caplog.records if record.name == "asyncio" and record.levelno >= logging.ERROR]


PROGRAM = """
import contextlib, logging, os, pathlib, signal, sys, time
from replikv.blocking import Cluster, StorageError

logging.basicConfig(stream=sys.stdout, format="%(message)s", level=logging.ERROR)
signals, errors = [], []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
cluster = Cluster.from_env(data_dir=".replikv/data", lazy=True)
with contextlib.suppress(StorageError), contextlib.closing(cluster), {enter}:
    if {forks} and (child := os.fork()):
        cluster.close()
        pathlib.Path(".replikv/closed").touch()
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    while {forks} and not os.path.exists(".replikv/closed"):
        time.sleep(0.01)
    cluster.store.subscribe(lambda change: None, on_error=errors.append)
    cluster.store["key"] = 1
    os.unlink(".replikv/data/lock")
    cluster.lost.wait()
print([isinstance(error, StorageError) for error in errors], len(signals))
"""


@pytest.mark.slow
@pytest.mark.posix("deletes an open file, and forks")
@pytest.mark.slow_cases("block", "forked")
@pytest.mark.parametrize(
    ("enter", "forks", "signals"),
    [
        pytest.param("cluster", False, 0, id="block"),
        pytest.param("contextlib.nullcontext(cluster.start())", False, 1, id="start"),
        pytest.param("contextlib.nullcontext()", False, 1, id="first use"),
        pytest.param("contextlib.nullcontext(cluster.start())", True, 1, id="forked"),
    ],
)
def test_a_worker_reports_the_failure_of_its_hosts_peer_once(tmp_path, enter, forks, signals):
    source = "import warnings; warnings.simplefilter('ignore', DeprecationWarning)" + PROGRAM
    output = run_program(source.format(enter=enter, forks=forks), tmp_path)
    assert (1, f"[True] {signals}") == (output.count("the peer has failed"), output.splitlines()[-1])


@dataclasses.dataclass
class Live:
    api_key: str


def test_the_logged_failure_masks_a_secret(joining, signals):
    """The error can come from the application's state machine. Here, the secret is a part of replikv's message."""
    cluster = joining(blocking)
    live = cluster.bind("settings/", Live(api_key="not a member of this cluster"))
    with capture_logs() as logs, pytest.raises(RemovedError, match=live.api_key), cluster:  # noqa: PT012
        joining.remove()
        assert cluster.lost.wait(60)
    (reason,) = [line["reason"] for line in logs if line["event"] == "the peer has failed"]
    assert (False, True) == (live.api_key in reason, "**********" in reason)


def test_the_logged_failure_hides_a_secret_that_arrives_in_a_snapshot(signals):
    network, secret = MemoryNetwork(), "rotated" + "Zq81"

    class Unreadable(Bank):
        def restore(self, chunks):
            if secret.encode() in (state := b"".join(chunks)):
                raise ValueError(f"unknown account in {state}")

    def peer(name, **options):
        settings = dataclasses.replace(SETTINGS, trailing_entries=1, snapshot_log_entries=1)
        return blocking.Cluster(
            name, address=f"{name}:1", transport=MemoryTransport(network), settings=settings, **options
        )

    lagging = peer("b", join=["a:1"], learner=True, machine=Unreadable())
    lagging.bind("settings/", Live(api_key="initial value"))
    first = peer("a", machine=Bank())
    with first, capture_logs() as logs, pytest.raises(ValueError, match=secret), lagging:  # noqa: PT012
        network.partition(["a"], ["b"])
        first.store.put("settings/api_key", secret)
        for _ in range(5):
            first.propose(f"{secret} +1".encode())
            first.snapshot()
        network.heal()
        assert lagging.lost.wait(60)

    (line,) = [line for line in logs if line["event"] == "the peer has failed"]
    text = repr(line) + "".join(traceback.format_exception(line["exc_info"]))
    assert (False, True) == (secret in text, "in restore" in text)
