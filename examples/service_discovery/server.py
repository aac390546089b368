"""A gRPC server that registers itself and runs until SIGTERM or Ctrl-C.

python examples/service_discovery/server.py NAME ADDRESS PEER_ADDRESS JOIN

The service listens on ADDRESS, and its embedded peer on PEER_ADDRESS. JOIN is the address of any cluster member.
Besides replikv, the server needs the grpcio package.
"""

import contextlib
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import trio

from replikv import Cluster, stop_on_signal
from replikv.recipes import ServiceRegistry


@contextlib.contextmanager
def serving(name: str, address: str) -> Iterator[None]:
    """Serve the Greeter/Greet method from a thread pool. The messages are raw bytes, so no generated code is needed."""

    def greet(caller: bytes, _context: grpc.ServicerContext) -> bytes:
        return b"hello %b, this is %b" % (caller, name.encode())

    server = grpc.server(ThreadPoolExecutor(4))
    methods = {"Greet": grpc.unary_unary_rpc_method_handler(greet)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Greeter", methods)])
    server.add_insecure_port(address)
    server.start()
    yield
    time.sleep(1)  # clients need a moment to learn that the address has left the list
    server.stop(grace=1).wait()  # let calls in progress finish


async def main(name: str, address: str, peer_address: str, join: str) -> None:
    endpoint = {"Op": 0, "Addr": address}  # the format that etcd's gRPC resolver expects, for Go clients
    with serving(name, address), stop_on_signal():
        async with (
            Cluster(name, address=peer_address, join=[join]) as cluster,
            ServiceRegistry(cluster.store, ttl_s=5).register("greeter", address, metadata=endpoint),
        ):
            await trio.sleep_forever()


if __name__ == "__main__":
    if len(sys.argv) != 5:
        sys.exit(__doc__)
    trio.run(main, *sys.argv[1:])
