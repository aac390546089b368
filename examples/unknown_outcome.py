"""Find out whether a payment was applied when its response was lost.

A token identifies the request, and can be used to look up the outcome even after the process restarts. All peers run in
this process on a MemoryNetwork, which can drop messages.
"""

import contextlib
import json
import logging

import trio

from replikv import Cluster, MemoryNetwork, MemoryTransport, OutcomeUnknownError, Settings

NAMES = ["a", "b", "c"]

# A short timeout makes the errors appear quickly. The default is 10 s.
SETTINGS = Settings(request_timeout_s=3.0)


async def main() -> None:
    network = MemoryNetwork()
    async with contextlib.AsyncExitStack() as stack:
        clusters = {
            name: await stack.enter_async_context(
                Cluster(
                    name,
                    members={name: name for name in NAMES},  # in memory, any string is an address
                    transport=MemoryTransport(network),
                    settings=SETTINGS,
                )
            )
            for name in NAMES
        }
        with trio.fail_after(60):
            await lose_request(network, clusters)
            await lose_answer(network, clusters)


async def lose_request(network: MemoryNetwork, clusters: dict[str, Cluster]) -> None:
    """Isolate the leader so that the payment reaches only its own log, and the other peers continue without it."""
    leader = await clusters["a"].wait_leader()
    await clusters[leader].store.put("paid", 0)
    network.isolate(leader)
    token = await pay(clusters[leader], 100)
    rest = [name for name in NAMES if name != leader]
    await clusters[rest[0]].store.put("shop", "open")
    network.heal()

    outcome = await clusters[rest[1]].outcome(token)  # works on any peer
    print(f"the first payment: applied={outcome.applied}, {outcome.reason}")
    assert not outcome
    # The first payment will never be applied, so it is safe to pay again.
    await clusters[rest[0]].store.increment("paid", 100)
    print("paid again, total:", await clusters[leader].store.get("paid"))


async def lose_answer(network: MemoryNetwork, clusters: dict[str, Cluster]) -> None:
    """Send a payment from a follower and let the leader apply it, but drop the response."""
    leader = await clusters["a"].wait_leader()
    follower = next(name for name in NAMES if name != leader)
    await clusters[follower].store.barrier()  # now the follower knows the leader
    for name in NAMES:
        if name != follower:
            network.cut(name, follower)  # in one direction only
    # The token is a pair of integers. Store it durably if you need to look up the outcome after a crash.
    stored = json.dumps(await pay(clusters[follower], 50))

    network.heal()

    session, sequence = json.loads(stored)
    outcome = await clusters[follower].outcome((session, sequence))
    print(f"the second payment: applied={outcome.applied}")
    assert outcome
    print("not paid again, total:", await clusters[follower].store.get("paid"))


async def pay(cluster: Cluster, amount: int) -> tuple[int, int]:
    try:
        await cluster.store.increment("paid", amount)
    except OutcomeUnknownError as error:
        print(f"{amount}: no answer")
        return error.token
    raise AssertionError("the payment was answered")


if __name__ == "__main__":
    # replikv logs through the standard library. Silence it, because the failure is intentional.
    logging.getLogger("replikv").setLevel(logging.CRITICAL)
    trio.run(main)
