"""gRPC servers start and stop, and a client discovers them through the map.

python examples/service_discovery

Each server is a process with an embedded peer. The client also embeds a peer, so it looks up servers in its own memory.
It calls them round-robin and prints how many calls each one answered.

Besides replikv, this example needs the grpcio package. docs/etcd.md explains how to run the Go server in go/.
"""

import sys
from collections import Counter
from functools import partial
from pathlib import Path

import grpc
import trio

from replikv import Cluster
from replikv.recipes import ServiceRegistry

CLIENT = "127.0.0.1:7000"
PEERS = {"a": "127.0.0.1:7001", "b": "127.0.0.1:7002", "c": "127.0.0.1:7003", "d": "127.0.0.1:7004"}
SERVICES = {"a": "127.0.0.1:8001", "b": "127.0.0.1:8002", "c": "127.0.0.1:8003", "d": "127.0.0.1:8004"}


def call(address: str) -> str:
    """Call a server and return its name. A real application would reuse the channel."""
    with grpc.insecure_channel(address) as channel:
        answer: bytes = channel.unary_unary("/Greeter/Greet")(b"Ann", timeout=5)
    return answer.decode().split()[-1]


async def main() -> None:
    async with Cluster("client", address=CLIENT) as cluster, trio.open_nursery() as nursery:
        registry = ServiceRegistry(cluster.store)
        greeter = registry.balancer("greeter")

        async def start(name: str) -> trio.Process:
            program = str(Path(__file__).with_name("server.py"))
            command = [sys.executable, program, name, SERVICES[name], PEERS[name], CLIENT]
            # If a server fails, the program exits. The exception is c, which is killed on purpose.
            return await nursery.start(partial(trio.run_process, command, check=name != "c"))

        async def wait_registered(*names: str) -> None:
            async for endpoints in registry.watch("greeter"):
                if {endpoint.address for endpoint in endpoints} == {SERVICES[name] for name in names}:
                    return

        async def greet(title: str) -> None:
            answers: Counter[str] = Counter()
            for _ in range(60):
                try:
                    async with greeter.endpoint() as endpoint:  # an exception marks the endpoint as failed
                        answers[await trio.to_thread.run_sync(call, endpoint.address)] += 1
                except grpc.RpcError:
                    answers["failed"] += 1
            print(f"{title:34}", *(f"{name}: {count}" for name, count in sorted(answers.items())), sep="  ")

        _, b, c = [await start(name) for name in "abc"]
        await wait_registered("a", "b", "c")
        await greet("three servers")

        await start("d")
        await wait_registered("a", "b", "c", "d")
        await greet("d has joined")

        b.terminate()
        await wait_registered("a", "c", "d")
        await greet("b has stopped, and is not listed")

        await cluster.wait_ready()  # now the cluster can survive the loss of another peer
        c.kill()
        await greet("c was killed, and is still listed")
        await wait_registered("a", "d")
        await greet("c's lease has expired")
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main)
