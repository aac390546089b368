"""Placeholders for the fragments of docs/watches.md."""

import trio


async def set_up(names, nursery):
    """Keep creating and deleting the watched keys, so that every branch of the loops runs."""
    store = names["store"]

    async def keep_changing():
        while True:
            for key in ("flags/chat", "routes/shop", "orders/1"):
                await store.put(key, "new")
                await trio.sleep(1)
                await store.delete(key)

    await store.update({"flags/search": "beta", "routes/home": "/", "orders/0": "paid", "api-token": "secret"})
    nursery.start_soon(keep_changing)
