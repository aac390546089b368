"""The clients of one peer. Each client performs operations sequentially and records the responses.

An operation with an unknown outcome may take effect at any later time. After such an operation the client continues
under a new name, so that no name in the history has more than one operation in progress.

Written values are unique, so the history reveals a put that was applied twice or that took effect after being reported
as failed. Counters are only ever incremented, so their totals reveal an increment that was applied twice.
"""

import contextlib
import itertools
import random
from typing import Any, Final

import trio

from replikv.cluster.cluster import Cluster
from replikv.errors import ClusterClosedError, OutcomeUnknownError, UnavailableError
from replikv.machine.commands import decode_increment_result
from replikv.machine.values import decode_value
from replikv.store.entry import ABSENT
from replikv.store.transact import Transaction
from replikv.store.txn import Compare, Get, Put, TxnResult
from replikv.testing.chaos.records import OperationFile
from replikv.testing.linearizability import Call

__all__ = ["COUNTERS", "PAIRS", "REGISTERS", "Clients"]

REGISTERS: Final = "register/"
COUNTERS: Final = "counter/"
PAIRS: Final = "pair/"

_OPERATIONS: Final = {
    REGISTERS: ("put", "put", "put", "get", "get", "get", "cas", "cas", "delete", "pop", "setdefault"),
    COUNTERS: ("increment", "increment", "increment", "get"),
    PAIRS: ("update", "txn", "txn", "transact"),
}
"""Maps each key prefix to the operations used on its keys. An operation that is listed several times is chosen
proportionally more often."""
_KINDS: Final = (REGISTERS, REGISTERS, REGISTERS, COUNTERS, COUNTERS, PAIRS)

_CANCELLED: Final = 0.02
"""The fraction of operations that are cancelled after a few milliseconds."""


class Clients:
    """All clients of one process.

    Args:
        name: the prefix for client names, which is unique to each process start.
        keys: the number of keys of each kind (registers, counters and pairs).
        pause_s: a client's average pause between operations.
        rng: the random number generator.
    """

    def __init__(
        self, name: str, cluster: Cluster, file: OperationFile, keys: int, pause_s: float, rng: random.Random
    ) -> None:
        self._name = name
        self._cluster = cluster
        self._store = cluster.store
        self._file = file
        self._keys = keys
        self._pause_s = pause_s
        self._rng = rng
        self._stopping = False
        self.succeeded = 0
        """The total number of successful operations across all clients."""

    async def run(self, count: int) -> None:
        """Run ``count`` clients until they are stopped and their last operations have finished."""
        async with trio.open_nursery() as nursery:
            for number in range(count):
                nursery.start_soon(self._work, f"{self._name}/{number}")

    def stop(self) -> None:
        """Prevent the clients from starting new operations."""
        self._stopping = True

    async def read_all(self) -> dict[str, Any]:
        """Read every key with a linearizable read, and return a dict of the existing keys and their values."""
        found: dict[str, Any] = {}
        for kind in _OPERATIONS:
            for number in range(self._keys):
                for key in [f"{kind}{number}"] if kind != PAIRS else _pair(number):
                    value = await self._get(f"{self._name}/reader", key)
                    if value is not ABSENT:
                        found[key] = value
        return found

    async def _work(self, name: str) -> None:
        seen: dict[str, Any] = {}
        client, unknown = name, 0
        for number in itertools.count():
            if self._stopping:
                return
            kind = self._rng.choice(_KINDS)
            op = self._rng.choice(_OPERATIONS[kind])
            key = f"{kind}{self._rng.randrange(self._keys)}"
            timeout_s = self._rng.uniform(0, 0.01) if self._rng.random() < _CANCELLED else float("inf")
            try:
                with trio.move_on_after(timeout_s) as timeout:
                    await self._do(client, op, key, f"{name}:{number}", seen)
                    self.succeeded += 1
                known = not timeout.cancelled_caught
            except UnavailableError:  # this error and those below are already recorded in the history
                known = True
            except OutcomeUnknownError:
                known = False
            except ClusterClosedError:
                return
            if not known:
                unknown += 1
                client = f"{name}.{unknown}"
            with contextlib.suppress(KeyError):  # local reads are not checked, but they must not fail
                self._store[key]
            await trio.sleep(self._pause_s * self._rng.uniform(0.5, 1.5))

    async def _do(self, client: str, op: str, key: str, value: str, seen: dict[str, Any]) -> None:
        """Perform one operation and record the resulting value in ``seen``."""
        store, call = self._store, self._file.call
        match op:
            case "get":
                seen[key] = await self._get(client, key)
            case "put":
                with call(client, op, key, value=value) as done:
                    try:
                        done.ok(rev=await store.put(key, value))
                    except OutcomeUnknownError as exc:
                        await self._settle(done, exc.token)
                seen[key] = value
            case "cas":
                expected = seen.get(key, ABSENT)
                with call(client, op, key, value=value, expect=expected) as done:
                    done.ok(await store.compare_and_set(key, expected, value))
                seen[key] = value
            case "delete":
                with call(client, op, key) as done:
                    done.ok(await store.delete(key))
                seen[key] = ABSENT
            case "pop":
                with call(client, op, key) as done:
                    done.ok(await store.pop(key, ABSENT))
                seen[key] = ABSENT
            case "setdefault":
                with call(client, op, key, value=value) as done:
                    seen[key] = await store.setdefault(key, value)
                    done.ok(seen[key])
            case "increment":
                with call(client, op, key, value=1) as done:
                    try:
                        done.ok(await store.increment(key))
                    except OutcomeUnknownError as exc:
                        await self._settle(done, exc.token)
            case "update":
                with call(client, op, value=dict.fromkeys(_pair(key), value)) as done:
                    done.ok(rev=await store.update(dict.fromkeys(_pair(key), value)))
            case "txn":
                await self._txn(client, _pair(key), value, seen)
            case _:
                await self._transact(client, _pair(key), value)

    async def _get(self, client: str, key: str) -> Any:
        with self._file.call(client, "get", key) as done:
            value = await self._store.get(key, ABSENT)
            done.ok(value)
        return value

    async def _txn(self, client: str, pair: list[str], value: str, seen: dict[str, Any]) -> None:
        """Set both keys if the first key still has the value that this client last saw."""
        first = pair[0]
        expected = seen.get(first, ABSENT)
        request = {"compares": [[first, "==", expected]], "then": dict.fromkeys(pair, value), "reads": pair}
        gets = [Get(key) for key in pair]
        with self._file.call(client, "txn", value=request) as done:
            result: TxnResult = await self._store.txn(
                [Compare.value(first, "==", expected)], [*gets, *(Put(key, value) for key in pair)], gets
            )
            entries = result.results[: len(pair)]
            reads = {key: ABSENT if entry is None else entry.value for key, entry in zip(pair, entries, strict=True)}
            done.ok({"succeeded": result.succeeded, "reads": reads}, rev=result.revision if result.succeeded else None)
        seen[first] = value if result.succeeded else reads[first]

    async def _transact(self, client: str, pair: list[str], value: str) -> None:
        """Read and set both keys in one transaction."""

        def function(tx: Transaction) -> dict[str, Any]:
            reads = {key: tx.get(key, ABSENT) for key in pair}
            for key in pair:
                tx.put(key, value)
            return reads

        request = {"then": dict.fromkeys(pair, value), "reads": pair}
        with self._file.call(client, "txn", value=request) as done:
            done.ok({"succeeded": True, "reads": await self._store.transact(function)})

    async def _settle(self, done: Call, token: tuple[int, int]) -> None:
        """Query the cluster for an operation's outcome, and record it to be checked like any other response."""
        try:
            outcome = await self._cluster.outcome(token)
        except UnavailableError as exc:  # the query failed, not the operation
            raise OutcomeUnknownError(str(exc), token) from exc
        if not outcome:
            done.fail()
        elif done.operation.op == "increment":
            done.ok(decode_value(decode_increment_result(outcome.result).value))
        else:
            done.ok()


def _pair(key: str | int) -> list[str]:
    name = key if isinstance(key, str) else f"{PAIRS}{key}"
    return [f"{name}/left", f"{name}/right"]
