"""Peers and the application use separate threads."""

import contextlib
import socket
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from replikv import Cluster, Settings
from replikv.demo.ports import free_ports
from replikv.process import threads
from replikv.transport.dialing import Dialer

THREADS = 40
"""What trio lends to whoever asks, by default."""


async def test_an_application_that_exhausts_trios_thread_limiter_does_not_block_the_peer(tmp_path: Path) -> None:
    """The peer starts, takes a snapshot and a backup, and stops, while every thread of the default limiter is
    in use.
    """
    done = threading.Event()
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            for _ in range(THREADS):
                nursery.start_soon(trio.to_thread.run_sync, done.wait)
            await trio.testing.wait_all_tasks_blocked()
            try:
                async with Cluster("a", address=f"localhost:{free_ports(1)[0]}", data_dir=tmp_path / "a") as cluster:
                    await cluster.store.put("key", 1)
                    await cluster.snapshot()
                    await cluster.backup(tmp_path / "backup")
            finally:
                done.set()


async def test_a_busy_event_loop_does_not_starve_the_disk_thread(tmp_path: Path) -> None:
    """A task that is always runnable, in steps of a millisecond, delays puts and snapshots by only a few
    milliseconds.
    """

    async def work() -> None:
        while True:
            step_end = time.perf_counter() + 0.001
            while time.perf_counter() < step_end:
                pass
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery, Cluster("a", data_dir=tmp_path / "a") as cluster:
        nursery.start_soon(work)
        with trio.fail_after(20):
            for number in range(50):
                await cluster.store.put("key", number)
            await cluster.snapshot()
        nursery.cancel_scope.cancel()


@pytest.mark.portable
@pytest.mark.parametrize("refusal", ["can't start new thread", "can't create new thread at interpreter shutdown"])
async def test_the_peer_keeps_running_if_the_process_cannot_start_more_threads(
    refusal: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A container may limit threads, and Python starts none during interpreter shutdown. Short calls then run in the
    event loop, and host names are resolved later.
    """
    done = threading.Event()
    start = threading.Thread.start

    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError(refusal)

    async def take_idle_thread() -> None:
        with contextlib.suppress(RuntimeError):
            await trio.to_thread.run_sync(done.wait, limiter=trio.CapacityLimiter(1))

    with trio.fail_after(30):
        async with (
            trio.open_nursery() as nursery,
            Cluster(
                "a",
                address=f"127.0.0.1:{free_ports(1)[0]}",
                data_dir=tmp_path / "a",
                settings=Settings(control_socket=""),  # opened by a thread, which may become idle late
            ) as cluster,
        ):
            monkeypatch.setattr(threading.Thread, "start", refuse)
            monkeypatch.setattr(threads, "THREAD_WAIT_S", 0.05)
            for _ in range(THREADS + 32):
                nursery.start_soon(take_idle_thread)
            try:
                await trio.testing.wait_all_tasks_blocked()
                await cluster.store.put("key", 1)
                async with cluster.store.lease(5.0):
                    await cluster.snapshot()
                await cluster.backup(tmp_path / "backup")
                with pytest.raises(OSError, match="cannot start more threads"):
                    await Dialer().look_up("localhost", 1)
                await cluster.shutdown()
            finally:
                monkeypatch.setattr(threading.Thread, "start", start)
                done.set()
        async with Cluster(data_dir=tmp_path / "a") as cluster:
            assert 1 == cluster.store["key"]


@pytest.fixture
def dead_names(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Let look-ups of names in ``.dead`` hang until the event is set. ``asked`` counts them."""
    real = socket.getaddrinfo
    answered = threading.Event()
    asked: list[str] = []

    def look_up(host: Any, port: Any, family: int = 0, kind: int = 0, proto: int = 0, flags: int = 0) -> Any:
        if flags & socket.AI_NUMERICHOST or not str(host).endswith(".dead"):
            return real(host, port, family, kind, proto, flags)
        asked.append(host)
        answered.wait(20)
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    yield asked
    answered.set()


async def test_hanging_name_lookups_take_one_thread_each(dead_names: list[str]) -> None:
    """Repeating a lookup takes no further thread. The application keeps all its threads, and other names resolve
    immediately.
    """
    dialer = Dialer()

    async def try_name(host: str) -> None:
        for _ in range(3):
            with trio.move_on_after(0.05):
                await dialer.look_up(host, 1)

    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            for number in range(THREADS + 9):
                nursery.start_soon(try_name, f"{number}.dead")
        assert THREADS + 9 == len(dead_names)
        assert 0 == trio.to_thread.current_default_thread_limiter().borrowed_tokens
        assert "127.0.0.1" in [address[4][0] for address in await dialer.look_up("localhost", 1)]


class Resolver(trio.abc.HostnameResolver):
    async def getaddrinfo(self, host: Any, port: Any, *_: Any, **__: Any) -> Any:
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.7", port))]

    async def getnameinfo(self, sockaddr: Any, flags: int) -> Any:
        raise NotImplementedError


async def test_the_applications_custom_hostname_resolver_is_used() -> None:
    """A resolver set with ``trio.socket.set_custom_hostname_resolver`` also stays in place."""
    resolver = Resolver()
    trio.socket.set_custom_hostname_resolver(resolver)
    try:
        assert [("127.0.0.7", 5)] == [address[4] for address in await Dialer().look_up("some.name", 5)]
        assert resolver is trio.socket.set_custom_hostname_resolver(resolver)
    finally:
        trio.socket.set_custom_hostname_resolver(None)


async def test_the_next_address_of_a_host_name_is_tried_if_one_does_not_answer() -> None:
    silent_port = free_ports(1)[0]
    listener = (await trio.open_tcp_listeners(0, host="127.0.0.1"))[0]
    port = listener.socket.getsockname()[1]

    class Several(Resolver):
        async def getaddrinfo(self, host: Any, port: Any, *_: Any, **__: Any) -> Any:
            found = [silent_port, port]
            return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", found_port)) for found_port in found]

    trio.socket.set_custom_hostname_resolver(Several())
    try:
        async with listener, await Dialer().connect("some.name", port) as stream:
            assert ("127.0.0.1", port) == stream.socket.getpeername()
        with pytest.raises(OSError, match=r"cannot connect to any address of some\.name") as caught:
            await Dialer().connect("some.name", port)
        assert isinstance(caught.value.__cause__, ExceptionGroup)
    finally:
        trio.socket.set_custom_hostname_resolver(None)
