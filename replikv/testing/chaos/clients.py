"""The clients of one peer. Each does one operation after the other, and records the answers.

An operation with an unknown outcome may take effect at any later time. After one, its client continues under another
name, so that each name in the history has one operation at a time.

Values are unique. So the history shows a put that is applied twice, or one that takes effect after its failure.
Counters are only incremented, so their sums show an increment that is applied twice.
"""

from __future__ import annotations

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
"""Prefix of keys -> their operations. Repeated ones are more frequent."""
_KINDS: Final = (REGISTERS, REGISTERS, REGISTERS, COUNTERS, COUNTERS, PAIRS)

_CANCELLED: Final = 0.02
"""The share of operations that are cancelled within milliseconds."""


class Clients:
    """All clients of one process.

    Args:
        name: the prefix of their names, different for each start.
        keys: the number of registers, of counters and of pairs.
        pause_s: average pause of a client between two operations.
        chance: the source of random choices.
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
        """Number of successful operations of all clients."""

    async def run(self, count: int) -> None:
        """Run ``count`` clients until they are stopped and their last operations have ended."""
        async with trio.open_nursery() as nursery:
            for number in range(count):
                nursery.start_soon(self._work, f"{self._name}/{number}")

    def stop(self) -> None:
        """Let no client begin another operation."""
        self._stopping = True

    async def read_all(self) -> dict[str, Any]:
        """Read every key once, linearizably. Return key -> value of the existing keys."""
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
            except UnavailableError:  # recorded for the judge, as are the errors below
                known = True
            except OutcomeUnknownError:
                known = False
            except ClusterClosedError:
                return
            if not known:
                unknown += 1
                client = f"{name}.{unknown}"
            with contextlib.suppress(KeyError):  # a local read is not judged, but must not fail
                self._store[key]
            await trio.sleep(self._pause_s * self._rng.uniform(0.5, 1.5))

    async def _do(self, client: str, op: str, key: str, value: str, seen: dict[str, Any]) -> None:
        """Do one operation, and record the resulting value in ``seen``."""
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
        """Set both keys if the first one still has the last seen value."""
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
        """Ask the cluster for the outcome of an operation. The answer is judged like any other."""
        try:
            outcome = await self._cluster.outcome(token)
        except UnavailableError as exc:  # the question failed, not the operation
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
