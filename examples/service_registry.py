"""Servers register their addresses, and clients discover them. A failed server is avoided and later removed.

In this example, all peers run in one process. In a real application, each runs in its own process.
"""

import trio

from replikv import Cluster
from replikv.recipes import ServiceRegistry

MEMBERS = {"a": "127.0.0.1:7001", "b": "127.0.0.1:7002", "c": "127.0.0.1:7003"}
SERVERS = {"b": "127.0.0.1:8002", "c": "127.0.0.1:8003"}


async def serve(cluster: Cluster, name: str, listening: trio.CancelScope, registered: trio.CancelScope) -> None:
    """Run a server that replies with its name, and keep it registered while it runs."""

    async def greet(stream: trio.SocketStream) -> None:
        async with stream:
            await stream.send_all(f"hello from {name}".encode())

    async def listen(task_status: trio.TaskStatus[list[trio.SocketListener]]) -> None:
        host, _, port = SERVERS[name].rpartition(":")
        with listening:
            await trio.serve_tcp(greet, int(port), host=host, task_status=task_status)

    async with trio.open_nursery() as nursery:
        await nursery.start(listen)  # listen before registering, because clients connect immediately
        with registered:
            async with ServiceRegistry(cluster.store).register("greetings", SERVERS[name], metadata={"by": name}):
                await trio.sleep_forever()


async def call(address: str) -> str:
    host, _, port = address.rpartition(":")
    with trio.fail_after(2):
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            return b"".join([data async for data in stream]).decode()


async def main() -> None:
    async with (
        Cluster("a", members=MEMBERS) as a,
        Cluster("b", members=MEMBERS) as b,
        Cluster("c", members=MEMBERS) as c,
        trio.open_nursery() as nursery,
    ):
        registry = ServiceRegistry(a.store)
        greetings = registry.balancer("greetings", retry_after_s=5)

        async def wait_servers(*names: str) -> None:
            async for endpoints in registry.watch("greetings"):
                if list(names) == sorted(endpoint.metadata["by"] for endpoint in endpoints):
                    print("registered:", *names)
                    return

        async def greet(times: int) -> None:
            for _ in range(times):
                try:
                    async with greetings.endpoint() as endpoint:  # an exception marks the endpoint as failed
                        print("a received:", await call(endpoint.address))
                except OSError:
                    print("a could not reach", endpoint.metadata["by"])

        listening, registered = trio.CancelScope(), trio.CancelScope()
        nursery.start_soon(serve, b, "b", listening, registered)
        nursery.start_soon(serve, c, "c", trio.CancelScope(), trio.CancelScope())
        await wait_servers("b", "c")
        await greet(4)

        listening.cancel()  # b fails but is still registered
        await greet(5)

        registered.cancel()
        await wait_servers("c")
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main)
