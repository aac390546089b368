"""Use a watch to maintain an index of orders by state, without missing any changes.

The watch starts with the current values (snapshot=True), reports the value before and after each change, and can resume
after an interruption (progress=True, since=). For a slow reader, it can skip all but the latest change to each key
(coalesce=True).
"""

from collections import defaultdict

import trio

from replikv import Change, Cluster, Store


class OrdersByState:
    """An index of orders by state. It also records the revision up to which all changes have been applied."""

    def __init__(self) -> None:
        self.orders: defaultdict[str, set[str]] = defaultdict(set)
        self.bookmark: int | None = None

    def apply(self, change: Change) -> None:
        """Move the order from its previous state to the new one."""
        self.bookmark = change.revision
        if change.previous is not None:
            self.orders[change.previous].discard(change.key)
        if change.kind == "put":
            self.orders[change.value].add(change.key)
        if change.kind == "progress":
            print(f"complete up to revision {change.revision}: {self}")
        elif change.created:
            print(f"{change.key} was created as {change.value}")
        elif change.previous is not None:
            print(f"{change.key} went from {change.previous} to {change.value or 'deleted'}")

    def __str__(self) -> str:
        return ", ".join(f"{state}: {' '.join(sorted(keys))}" for state, keys in sorted(self.orders.items()) if keys)


async def follow(store: Store, index: OrdersByState, until: int) -> None:
    """Keep the index up to date. For this example, stop at revision ``until``.

    The first call starts from the current values. Later calls resume after the last change that was applied.
    """
    first = index.bookmark is None
    async with store.watch("", since=index.bookmark, snapshot=first, progress=True) as changes:
        async for change in changes:
            index.apply(change)
            if change.kind == "progress" and change.revision >= until:
                break


async def main() -> None:
    async with Cluster("a") as cluster:
        store = cluster.store.scoped("orders/")
        await store.update({"1": "paid", "2": "new", "3": "new"})
        index = OrdersByState()
        await follow(store, index, until=1)

        # No watch is open during these changes. The next watch replays them from the history.
        await store.put("2", "paid")
        await store.delete("1")
        revision = await store.put("4", "new")
        await cluster.store.put("elsewhere", 1)
        await follow(store, index, until=revision)

        # A slow reader receives one merged change, from the last value that it saw to the latest value.

        async with store.watch(key="4", coalesce=True, buffer=1) as changes:
            for percent in range(0, 101, 10):
                await store.put("4", f"{percent} % packed")
            change = await anext(changes)
            print(f"the display: {change.key} went from {change.previous} to {change.value}")


if __name__ == "__main__":
    trio.run(main)
