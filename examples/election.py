"""Two servers elect a leader, and clients look up its address. When the leader resigns, the other server takes over.

In this example, all peers run in one process. In a real application, each runs in its own process.
"""

import tempfile

import trio

from replikv import Cluster, Store
from replikv.recipes import Elected, Election

MEMBERS = {"a": "127.0.0.1:7031", "b": "127.0.0.1:7032", "c": "127.0.0.1:7033"}


async def serve(store: Store, name: str, elected: dict[str, Elected]) -> None:
    async with Election(store, "server").campaign(f"http://{name}/starting") as elected[name]:
        print(f"{name} was elected, with token {elected[name].token}")
        await elected[name].proclaim(f"http://{name}/ready")
        await trio.sleep_forever()
    print(f"{name} has resigned")


async def use(store: Store, elected: dict[str, Elected]) -> None:
    """Run a client that sends its requests to the current leader. As a demonstration, make each leader resign."""
    async for leader in Election(store, "server").observe():
        if leader is None:
            print("there is no server")
            if len(elected) == 2:
                return
        elif leader.value.endswith("/ready"):
            print("requests go to", leader.value)
            await elected[leader.value.split("/")[2]].resign()


async def main(directory: str) -> None:
    async with (
        Cluster("a", members=MEMBERS, data_dir=f"{directory}/a") as a,
        Cluster("b", members=MEMBERS, data_dir=f"{directory}/b") as b,
        Cluster("c", members=MEMBERS, data_dir=f"{directory}/c") as c,
    ):
        await c.wait_leader()
        elected: dict[str, Elected] = {}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, a.store, "a", elected)
            nursery.start_soon(serve, b.store, "b", elected)
            await use(c.store, elected)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        trio.run(main, directory)
