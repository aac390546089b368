"""A common but flawed lock: set a key if it is absent, do the work, then delete the key."""

import trio

from replikv import ABSENT, Store


class SimpleLock:
    """A lock that works until a process loses its connection. test_lock.py exposes the bugs."""

    def __init__(self, store: Store, name: str, *, ttl_s: float = 10.0) -> None:
        self.store = store
        self.key = f"simple-locks/{name}"
        self.ttl_s = ttl_s  # a dead process's lock is released after this long

    async def __aenter__(self) -> None:
        while not await self.store.compare_and_set(self.key, ABSENT, "held", ttl_s=self.ttl_s):  # noqa: ASYNC110
            await trio.sleep(0.5)

    async def __aexit__(self, *error: object) -> None:
        await self.store.delete(self.key)
