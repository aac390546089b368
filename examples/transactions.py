"""Transactions in a three-peer shop: orders that reduce the stock, and a name that only one customer can claim."""

import trio

from replikv import Cluster, Compare, Get, MemoryNetwork, MemoryTransport, Put, Store, Transaction, Txn

MEMBERS = {"a": "memory-a", "b": "memory-b", "c": "memory-c"}


# -- functions that read, decide and write, as if no other transaction ran ---------------------------------------------


def order(tx: Transaction, customer: str, item: str, price: int) -> str:
    """Place an order. All reads see the same revision of the map.

    The transaction may be retried, so this function must have no side effects.
    """
    if tx.get(f"stock/{item}", 0) == 0:
        return f"{item} is sold out"
    if tx[f"balance/{customer}"] < price:
        raise ValueError(f"{customer} has only {tx[f'balance/{customer}']}")  # raising discards all writes
    # The number is unique, because the transaction is retried if another order is added concurrently.
    number = len(list(tx.keys("order/"))) + 1
    tx.put(f"stock/{item}", tx[f"stock/{item}"] - 1)
    tx.put(f"balance/{customer}", tx[f"balance/{customer}"] - price)
    tx.put(f"order/{number:03}", {"customer": customer, "item": item})
    return f"order {number}"


def audit(tx: Transaction) -> tuple[int, int]:
    """Read the totals from one consistent revision of the map, which was current at some point during the call."""
    return sum(tx.values("stock/")), len(list(tx.keys("order/")))


async def rush(stores: list[Store]) -> None:
    """Have thirty customers on three peers compete for twenty tickets."""
    sold: list[str] = []

    async def buy(number: int) -> None:
        sold.append(await stores[number % 3].transact(order, f"customer {number}", "ticket", 10))

    async with trio.open_nursery() as nursery:
        for number in range(30):
            nursery.start_soon(buy, number)
    print(f"{len(set(sold) - {'ticket is sold out'})} orders, {sold.count('ticket is sold out')} rejected as sold out")
    print("tickets left, orders:", await stores[0].transact(audit))


# -- comparisons and operations, as in etcd: one round trip ------------------------------------------------------------


async def take_name(store: Store, name: str, owner: str) -> str:
    """Claim a name for a customer. If the name is already taken, report who owns it."""
    result = await store.txn(
        [Compare.version(f"name/{name}", "==", 0)],
        then=[Put(f"name/{name}", owner)],
        otherwise=[Get(f"name/{name}")],
    )
    return f"{name} is yours" if result else f"{name} belongs to {result.results[0].value}"


async def close_shop(store: Store) -> str:
    """Close the shop if everything is sold out. A nested transaction ships the orders, if there are any."""
    result = await store.txn(
        [Compare.value(None, "==", 0, prefix="stock/")],  # all keys with this prefix
        then=[
            Put("open", False),
            Txn([Compare.version(None, ">", 0, prefix="order/")], then=[Put("ship", True)]),
        ],
    )
    return "closed" if result else "still open"


async def main() -> None:
    network = MemoryNetwork()
    async with (
        Cluster("a", members=MEMBERS, transport=MemoryTransport(network)) as a,
        Cluster("b", members=MEMBERS, transport=MemoryTransport(network)) as b,
        Cluster("c", members=MEMBERS, transport=MemoryTransport(network)) as c,
    ):
        stores = [a.store, b.store, c.store]
        await a.store.update({"stock/ticket": 20} | {f"balance/customer {number}": 10 for number in range(30)})

        print(await close_shop(b.store))
        await rush(stores)
        await c.store.put("stock/poster", 1)
        try:
            await c.store.transact(order, "customer 0", "poster", 1000)
        except ValueError as error:
            print("refused:", error)
        await c.store.delete("stock/poster")
        print(await close_shop(b.store))

        print(await take_name(a.store, "shop", "alice"))
        print(await take_name(b.store, "shop", "bob"))


if __name__ == "__main__":
    trio.run(main)
