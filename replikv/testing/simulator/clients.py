"""Simulated clients, which record their operations for the linearizability check."""

import math
from typing import Any, Final

import trio

from replikv.errors import OutcomeUnknownError, UnavailableError
from replikv.machine import commands, txn
from replikv.machine.custom import was_applied
from replikv.machine.envelope import CommandKind
from replikv.machine.values import decode_value, encode_value
from replikv.settings import Settings
from replikv.store.entry import ABSENT
from replikv.testing.linearizability import Operation
from replikv.testing.simulator.actors import Actor
from replikv.testing.simulator.host import Site
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.world import violated

__all__ = ["Client"]

_PAUSE_MAX_S: Final = 8.0
_BYTES_MAX: Final = 512
_CUSTOM_COMMAND_SHARE: Final = 0.7
"""The fraction of operations that go to the application's state machine, if the run has one."""
_UNRECORDED_OPERATIONS: Final = frozenset({"compact", "propose"})
"""Operations that are not recorded in the history."""
_OUTCOME_QUERIES_MAX: Final = 3
"""The maximum number of times a client queries the outcome of one operation."""
_OVERDUE_TICKS_MAX: Final = 3
"""The number of ticks by which a response may be late, since a process that was paused needs time to catch up."""
type Answer = tuple[Any, int | None]
"""An operation's result and revision."""


class _RefusedError(Exception):
    """The command was rejected and had no effect."""


def _encode(value: object) -> bytes:
    return encode_value(value, _BYTES_MAX)


def _decode(data: bytes | None) -> Any:
    return ABSENT if data is None else decode_value(data)


class Client(Actor):
    """A client that performs operations sequentially and records them.

    An operation with an unknown outcome may take effect at any later time. The client therefore continues under a new
    name after such an operation, so that no name in the history has two concurrent operations. Commands are submitted
    to the peer in encoded form, because only the encoded results include revisions.
    """

    def __init__(self, site: Site, name: str) -> None:
        super().__init__(site, name)
        self.answered = 0
        """The number of successful operations."""
        self._unknown = 0
        self._seen: dict[str, Any] = {}
        self._number = 0
        self._operation: dict[str, Any] = {}
        # While the client queries an operation's outcome: the token that identifies it, and the query count so far.
        self._token: tuple[int, int] | None = None
        self._outcome_queries = 0

    @property
    def _history_name(self) -> str:
        return f"{self.name}.{self._unknown}" if self._unknown else self.name

    async def work(self, process: Process) -> None:
        """See :meth:`Actor.work`."""
        random, options = self.random, self.world.options
        answer: Answer
        while not self.oracle.closed:
            status, answer = "unknown", (None, None)
            timeout_s = 2 * random.random() if random.random() < options.give_up else math.inf
            try:
                with trio.move_on_after(timeout_s) as scope:
                    answer = await (
                        self._call(process) if self._token is None else self._query_outcome(process, self._token)
                    )
                    status = "ok"
                self.world.counts["operations cancelled"] += scope.cancelled_caught
            except _RefusedError:
                status = "fail"
            except UnavailableError:
                status = "fail" if self._token is None else "ask"
            except OutcomeUnknownError as exc:
                status, self._token = "ask" if self._token is None else "unknown", exc.token
            finally:
                self._number += 1
                if (
                    status != "ask"
                    or self._outcome_queries >= _OUTCOME_QUERIES_MAX
                    or random.random() >= options.settle
                ):
                    self._end("unknown" if status == "ask" or process.exited else status, *answer)
            if random.random() < (0.5 if self._token else 0.02):
                return
            # Client load alone can saturate a small replication window, so that a lagging follower never catches up.
            # Reduce the load if recovery is slow.
            is_narrow = options.inflight_messages_max < Settings().inflight_messages_max
            recovers_slowly = is_narrow and self.world.now > options.chaos_s + options.calm_s / 2
            think_s = max(options.think_s, 1.0) if recovers_slowly else options.think_s
            await trio.sleep(min(random.expovariate(1 / think_s), _PAUSE_MAX_S))

    async def _call(self, process: Process) -> Answer:
        random, options, machine_factory = self.random, self.world.options, self.site.machine_factory
        kind, payload = CommandKind.MAP, b""
        operation: dict[str, Any]
        if (
            machine_factory
            and process.node.replica.cluster_settings.versions.machine
            and random.random() < _CUSTOM_COMMAND_SHARE
        ):
            operation, kind, payload = {"op": "propose"}, CommandKind.CUSTOM, machine_factory.command(random)
        elif random.random() < options.reads:
            key = f"n{random.randrange(2)}" if random.random() < 0.3 else f"r{random.randrange(options.keys)}"
            operation = {"op": "get", "key": key}
        else:
            operation, payload = self._draw_command(process)
        self._operation = operation | {"called": next(self.oracle.moments)}
        self.world.log(f"{self.name} at {process.name}: {operation['op']} {operation.get('key', '')}")
        self.world.after(options.request_timeout_s, self._check_time, process, self._number, trio.current_time())
        if operation["op"] == "get":
            return await process.cluster.store.get(operation["key"], ABSENT), None
        result = await process.cluster.store._replicator.propose(kind, payload)
        if not was_applied(result):
            raise _RefusedError
        return _decode_answer(operation, result[1:])

    async def _query_outcome(self, process: Process, token: tuple[int, int]) -> Answer:
        self._outcome_queries += 1
        found = await process.cluster.outcome(token)
        self.world.counts[f"outcomes settled as {'applied' if found else 'not applied'}"] += 1
        if not found:
            raise _RefusedError
        return _decode_answer(self._operation, found.result)

    def _check_time(self, process: Process, number: int, began: float, overdue_ticks: int = 0) -> None:
        """Check once per tick that a pending operation has not overrun its deadline."""
        options = self.world.options
        if number != self._number:
            return
        if overdue_ticks > _OVERDUE_TICKS_MAX:
            violated(
                "answered in time",
                f"{self.name} waited longer than request_timeout_s for a response from {process.name}",
            )
        overdue = not process.stalled and process.current_time() > began + options.request_timeout_s
        tick_s = process.node.driver.settings.heartbeat_interval_s / process.host.rate + options.turn_s
        self.world.after(tick_s, self._check_time, process, number, began, overdue_ticks + 1 if overdue else 0)

    def _end(self, status: str, result: Any, revision: int | None) -> None:
        world, operation = self.world, self._operation
        if self.oracle.closed:
            return
        self._operation, self._token, self._outcome_queries = {}, None, 0
        operation |= {"status": status, "returned": next(self.oracle.moments) if status != "unknown" else None}
        if status == "ok":
            self.answered += 1
            operation |= {"result": result, "rev": revision}
        if operation["op"] not in _UNRECORDED_OPERATIONS:
            self.oracle.history.append(Operation(client=self._history_name, **operation))
        self._unknown += status == "unknown"
        world.counts[f"operations {status}"] += 1
        world.counts[f"operation {operation['op']}"] += 1
        world.log(f"{self.name}: {operation['op']} {operation.get('key', '')} {status} {result!r} {revision}")
        if status == "ok" and operation["op"] == "get":
            self._seen[operation["key"]] = result
        elif status == "ok" and operation["op"] in ("put", "cas") and result is not False:
            self._seen[operation["key"]] = operation["value"]

    def pending(self) -> Operation | None:
        """Return the in-flight operation, with its outcome marked as unknown, or None if there is none."""
        if not self._operation or self._operation["op"] in _UNRECORDED_OPERATIONS:
            return None
        return Operation(client=self._history_name, **self._operation)

    def _draw_command(self, process: Process) -> tuple[dict[str, Any], bytes]:
        random, options = self.random, self.world.options
        key = f"r{random.randrange(options.keys)}"
        name = key.encode()
        value = f"{self.name}-{self._number}"
        if options.compactions and random.random() < options.compactions:
            floor = max(process.node.replica.keyspace.revision - random.choice((0, 5, 20)), 0)
            return {"op": "compact"}, commands.encode_compact(floor)
        kind = random.random()
        if kind < 0.45:
            return {"op": "put", "key": key, "value": value}, commands.encode_put(name, _encode(value))
        if kind < 0.75:
            key = f"n{random.randrange(2)}"
            return {"op": "increment", "key": key, "value": 1}, commands.encode_increment(key.encode(), _encode(1))
        if kind < 0.87:
            expected = self._seen.get(key, ABSENT)
            wanted = None if expected is ABSENT else _encode(expected)
            return (
                {"op": "cas", "key": key, "expect": expected, "value": value},
                commands.encode_compare_and_set(name, wanted, _encode(value)),
            )
        if kind < 0.9:
            return {"op": "delete", "key": key}, commands.encode_delete(name)
        if kind < 0.92:
            return {"op": "pop", "key": key}, commands.encode_pop(name)
        if kind < 0.94:
            return {"op": "setdefault", "key": key, "value": value}, commands.encode_setdefault(name, _encode(value))
        if kind < 0.95:
            items = {f"r{number}": value + f"+{number}" for number in range(options.keys)}
            encoded = {key.encode(): _encode(value) for key, value in items.items()}
            return {"op": "update", "value": items}, commands.encode_update(encoded)
        other = f"r{random.randrange(options.keys)}"
        expected = self._seen.get(key, ABSENT)
        writes = {other: value + "+", key: value}
        asked = {"compares": [[key, "==", expected]], "then": writes, "otherwise": {}, "reads": [key]}
        operand = None if expected is ABSENT else _encode(expected)
        compare = txn.Comparison(txn.Target.VALUE, key, txn.Relation.EQUAL, operand)
        puts = [txn.Put(written, _encode(value), 0) for written, value in writes.items()]
        choice = txn.RawTxn([compare], [txn.Get(key), *puts], [txn.Get(key)])
        return {"op": "txn", "value": asked}, txn.encode_transact(choice)


def _decode_answer(operation: dict[str, Any], data: bytes) -> Answer:
    """Decode the result of an operation's command."""
    match operation["op"]:
        case "put" | "update":
            return None, commands.decode_put_result(data)
        case "increment":
            total = commands.decode_increment_result(data)
            return _decode(total.value), total.revision
        case "cas" | "delete":
            outcome = commands.decode_outcome_result(data)
            return outcome.done, outcome.revision if outcome.done else None
        case "pop":
            old = commands.decode_old_value_result(data)
            return _decode(old.value), old.revision if old.value is not None else None
        case "setdefault":
            old = commands.decode_old_value_result(data)
            return (operation["value"], old.revision) if old.value is None else (_decode(old.value), None)
        case "txn":
            revision, result = txn.decode_transact_result(data)
            (key,) = operation["value"]["reads"]
            found = result.results[0]
            assert isinstance(found, list)
            read = _decode(found[0].value) if found else ABSENT
            answer = {"succeeded": result.succeeded, "reads": {key: read}}
            return answer, revision if result.succeeded else None
    return None, None
