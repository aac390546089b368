"""Child processes for the systems that replikv is compared with: etcd, Redis and PySyncObj.

Servers run in separate processes, with the child acting as the client.
"""

import contextlib
import functools
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import trio

import replikv
from benchmarks.children import Pipe, answer, answer_asyncio, run_asyncio, run_child
from benchmarks.load import KEYS, UPDATES, VALUE, Load, Window, in_asyncio, window
from benchmarks.member import Member
from replikv.etcd.rpc import PutRequest, RangeRequest, RangeResponse, StatusRequest, StatusResponse

__all__ = ["etcd_command", "serve_etcd", "serve_gateway", "serve_pysyncobj", "serve_redis"]

START_TIMEOUT_S: Final = 20.0


@contextlib.contextmanager
def _running(command: Sequence[str], cwd: Path | None = None) -> Iterator[int]:
    """Run a server for the duration of the ``with`` block and yield its process ID."""
    with subprocess.Popen(command, cwd=cwd, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process.pid
        finally:
            process.terminate()


def _cpu_s(pid: int) -> float | None:
    """Return the combined CPU time of this process and process ``pid``, or None if the OS does not report it."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    except OSError:
        return None
    return time.process_time() + (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


# -- etcd --------------------------------------------------------------------------------------------------------------


def etcd_command(member: Member) -> list[str]:
    """Return the command line that starts an etcd member."""
    peer, client = f"http://{member.address}", f"http://{member.client_address}"
    cluster = ",".join(f"{name}=http://{address}" for name, address in member.addresses.items())
    command = ["etcd", "--name", member.name, "--data-dir", str(member.directory), "--initial-cluster", cluster]
    command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
    command += ["--listen-client-urls", client, "--advertise-client-urls", client]
    return command


def serve_etcd(pipe: Pipe, member: Member) -> None:
    """Run an etcd member and act as its client."""
    with _running(etcd_command(member)) as pid:
        run_asyncio(_call_etcd, pipe, member.client_address, pid)


def serve_gateway(pipe: Pipe, member: Member) -> None:
    """Run a replikv peer with an etcd gateway and act as its etcd client."""
    members = [f"{name}={address}" for name, address in member.addresses.items()]
    command = [sys.executable, "-m", "replikv", "run", "--node-id", member.name, "--data-dir", str(member.directory)]
    source = Path(replikv.__file__).parents[1]  # `python -m` finds the same version of replikv there
    with _running([*command, "--members", *members, "--etcd", member.client_address], cwd=source) as pid:
        run_asyncio(_call_etcd, pipe, member.client_address, pid)


async def _call_etcd(pipe: Pipe, address: str, pid: int) -> None:
    """Run the fastest available Python etcd client: grpcio on asyncio, with one channel and pre-encoded requests."""
    import grpc.aio  # noqa: PLC0415 - only etcd and the gateway need it

    puts = {key: PutRequest(key=key.encode(), value=VALUE).SerializeToString() for key in KEYS}
    gets = {key: RangeRequest(key=key.encode()).SerializeToString() for key in KEYS}
    async with grpc.aio.insecure_channel(address) as channel:
        put, get = (channel.unary_unary(f"/etcdserverpb.KV/{method}") for method in ("Put", "Range"))
        status = channel.unary_unary("/etcdserverpb.Maintenance/Status")
        # The servers start listening at different times, and the first put has to wait for a leader to be elected.
        try:
            await put(puts[KEYS[0]], wait_for_ready=True, timeout=START_TIMEOUT_S)
        except grpc.RpcError as error:
            raise TimeoutError(f"the server did not accept a put within {START_TIMEOUT_S:.0f} s") from error
        found = RangeResponse.FromString(await get(gets[KEYS[0]]))
        assert found.kvs[0].value == VALUE

        async def leads() -> bool:
            answered = StatusResponse.FromString(await status(StatusRequest().SerializeToString()))
            assert answered.header is not None
            return answered.leader == answered.header.member_id

        async def cpu() -> float | None:
            return _cpu_s(pid)

        async def put_one(key: str) -> None:
            await put(puts[key])

        async def get_one(key: str) -> None:
            await get(gets[key])

        commands: dict[str, Any] = {
            "leads": leads,
            "cpu": cpu,
            "fill": functools.partial(window, put_one, 512, 60.0, keys=KEYS, gather=in_asyncio),
            "put": functools.partial(window, put_one, gather=in_asyncio),
            "get": functools.partial(window, get_one, gather=in_asyncio),
        }
        await answer_asyncio(pipe, commands)


# -- Redis -------------------------------------------------------------------------------------------------------------


def serve_redis(pipe: Pipe, member: Member) -> None:
    """Run a Redis server that fsyncs every write. The first member is the primary and the other two are replicas."""
    member.directory.mkdir(parents=True)
    host, _, port = member.client_address.rpartition(":")
    command = ["redis-server", "--bind", host, "--port", port, "--dir", str(member.directory)]
    command += ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
    primary = min(member.client_addresses)
    if member.name != primary:
        primary_host, _, primary_port = member.client_addresses[primary].rpartition(":")
        command += ["--replicaof", primary_host, primary_port]
    with _running(command) as pid:
        run_child(_call_redis, pipe, host, int(port), pid, member.name == primary)


async def _call_redis(pipe: Pipe, host: str, port: int, pid: int, is_primary: bool) -> None:
    idle: list[trio.SocketStream] = []

    async def put_one(key: str) -> None:
        stream = idle.pop() if idle else await trio.open_tcp_stream(host, port)
        # WAIT returns once a replica has received the write. Counting the primary, two of three servers then have it.
        await stream.send_all(
            b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n" % (len(key), key.encode(), len(VALUE), VALUE)
            + b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n"
        )
        answers = b""
        while answers.count(b"\r\n") < 2:
            answers += await stream.receive_some()
        if not answers.startswith(b"+OK\r\n:"):
            raise AssertionError(f"unexpected reply from Redis: {answers!r}")
        idle.append(stream)

    async def leads() -> bool:
        return is_primary

    async def cpu() -> float | None:
        return _cpu_s(pid)

    async def fill() -> Window:
        with trio.fail_after(START_TIMEOUT_S):
            while True:
                try:
                    await put_one(KEYS[0])
                except OSError:  # the server is not listening yet
                    await trio.sleep(0.05)
                else:
                    return await window(put_one, 512, 60.0, keys=KEYS)

    await answer(pipe, {"leads": leads, "cpu": cpu, "fill": fill, "put": functools.partial(window, put_one)})


# -- PySyncObj ---------------------------------------------------------------------------------------------------------


def serve_pysyncobj(pipe: Pipe, member: Member, *, batches: bool) -> None:
    """Run a PySyncObj node with a replicated dict and a journal. PySyncObj does not fsync the journal."""
    run_child(_serve_pysyncobj, pipe, member, batches)


async def _serve_pysyncobj(pipe: Pipe, member: Member, batches: bool) -> None:
    from pysyncobj import SyncObj, SyncObjConf  # noqa: PLC0415 - only this system needs it
    from pysyncobj.batteries import ReplDict  # noqa: PLC0415

    token = trio.lowlevel.current_trio_token()
    values = ReplDict()
    settings = SyncObjConf(journalFile=str(member.directory), appendEntriesUseBatch=batches)
    node = SyncObj(member.address, member.others, settings, consumers=[values])

    async def call(method: Callable[..., object], *arguments: object) -> None:
        answered = trio.Event()
        errors = []

        def on_answer(_result: object, error: int) -> None:  # runs in PySyncObj's thread
            errors.append(error)
            token.run_sync_soon(answered.set)

        method(*arguments, callback=on_answer)
        await answered.wait()
        if errors != [0]:
            raise AssertionError(f"PySyncObj returned the error codes {errors}")

    async def put_one(key: str) -> None:
        await call(values.set, key, VALUE)

    async def fill() -> None:
        for update in UPDATES:
            await call(values.update, update)

    async def leads() -> bool:
        return bool(node._isLeader())

    async def read(_concurrency: int, seconds: float) -> Window:
        load = Load(seconds)
        for _ in load.read(lambda key: values[key]):
            await trio.lowlevel.checkpoint()
        return load.window()

    await answer(pipe, {"leads": leads, "fill": fill, "put": functools.partial(window, put_one), "read": read})
