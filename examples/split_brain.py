"""A network partition splits five peers into groups of three and two, with the leader in the minority.

All peers run in this process on a MemoryNetwork, which can drop messages. You can also use a MemoryNetwork to test your
own application. Every printed line is checked by an assertion.
"""

import contextlib
import logging

import trio

from replikv import Cluster, MemoryNetwork, MemoryTransport, OutcomeUnknownError, Settings, Store, UnavailableError

NAMES = ["a", "b", "c", "d", "e"]

# Short timeouts make the errors appear quickly. The defaults are 0.1 s, 1 s and 10 s.
SETTINGS = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.3, request_timeout_s=1.0)


async def main() -> None:
    network = MemoryNetwork()
    async with contextlib.AsyncExitStack() as stack:
        clusters = {
            name: await stack.enter_async_context(
                Cluster(
                    name,
                    members={name: name for name in NAMES},  # on a MemoryNetwork, any string is a valid address
                    transport=MemoryTransport(network),
                    settings=SETTINGS,
                )
            )
            for name in NAMES
        }
        with trio.fail_after(20):
            await story(network, clusters)


async def story(network: MemoryNetwork, clusters: dict[str, Cluster]) -> None:
    acknowledged: dict[int, tuple[str, str]] = {}  # maps each revision to (key, value)

    old_leader = await clusters["a"].wait_leader()
    minority = [old_leader, next(name for name in NAMES if name != old_leader)]
    majority = [name for name in NAMES if name not in minority]
    acknowledged[await clusters[minority[1]].store.put("city", "Rome")] = ("city", "Rome")
    for cluster in clusters.values():
        await cluster.store.barrier()
        assert cluster.store["city"] == "Rome"
    old_term = clusters[old_leader].status().term
    print(f"{old_leader} leads in term {old_term}, and all five have city = Rome")

    network.partition(minority, majority)
    print(f"\nThe network is split: {' and '.join(minority)} | {', '.join(majority)}")
    for name in minority:
        await refuses(clusters[name])

    store = clusters[majority[0]].store
    acknowledged[await store.put("city", "Cairo")] = ("city", "Cairo")
    acknowledged[await store.put("river", "Nile")] = ("river", "Nile")
    status = clusters[majority[0]].status()
    assert status.leader in majority, status
    assert status.term > old_term, status
    print(f"\n{', '.join(majority)} continue: {status.leader} leads in term {status.term}, and city = {store['city']}")

    network.heal()
    print("\nThe network is repaired")
    for cluster in clusters.values():
        assert await cluster.store.get("city") == "Cairo"
        assert await history(cluster.store) == acknowledged
    status = clusters[old_leader].status()
    assert status.role == "follower", status
    assert status.term > old_term, status
    print(f"{old_leader} has stepped down: a follower of {status.leader}, in term {status.term}")
    print("all five have the same history, with the acknowledged puts only:", list(acknowledged.values()))
    digests = {cluster.digest() for cluster in clusters.values()}
    while len(digests) > 1:  # wait for a heartbeat to bring every peer the latest commit index
        await trio.sleep(SETTINGS.heartbeat_interval_s)
        digests = {cluster.digest() for cluster in clusters.values()}
    print("the replicas are equal, byte for byte:", store.local)


async def refuses(cluster: Cluster) -> None:
    """Check that a peer in the minority rejects puts and linearizable reads."""
    name, store, led = cluster.status().node_id, cluster.store, cluster.is_leader
    try:
        await store.put("city", "Paris")
    except OutcomeUnknownError as error:
        # The put is in the old leader's log. Whether it is ever committed depends on the peers in the majority.
        assert led
        print(f"put on {name}: OutcomeUnknownError: {error}")
    except UnavailableError as error:
        assert not led
        print(f"put on {name}: UnavailableError: {error}")
    else:
        raise AssertionError("a minority acknowledged a put")
    try:
        await store.get("city")
    except UnavailableError as error:
        print(f"get on {name}: UnavailableError: {error}")
    else:
        raise AssertionError("a minority answered a linearizable read")
    assert store["city"] == "Rome"
    print(f"reads of {name}'s own replica still work: city =", store["city"])


async def history(store: Store) -> dict[int, tuple[str, str]]:
    """Return all the changes in this replica's history."""
    seen: dict[int, tuple[str, str]] = {}
    async with store.watch(since=0) as changes:
        while max(seen, default=0) < store.revision:
            change = await anext(changes)
            seen[change.revision] = (change.key, change.value)
    return seen


if __name__ == "__main__":
    # replikv logs through the standard library. Silence it, because the failure is intentional.
    logging.getLogger("replikv").setLevel(logging.CRITICAL)
    trio.run(main)
