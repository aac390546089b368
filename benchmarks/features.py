"""Measure the CPU time that each replikv feature adds to a put."""

import collections
import contextlib
import inspect
import itertools
import math
import shutil
import statistics
import textwrap
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.children import Child, Pipe, answer, run_child
from benchmarks.frames import SECRET, make_certificate, run_frames, tls_contexts
from benchmarks.load import KEYS, VALUE
from benchmarks.results import Cell, Section
from benchmarks.systems import SYSTEMS
from replikv import Settings
from replikv.machine.cluster_settings import KNOWN_VERSION, Versions, encode_upgrade
from replikv.machine.commands import encode_compact, encode_put
from replikv.machine.envelope import CommandKind, Envelope, pack_commands
from replikv.machine.keyspace import Keyspace
from replikv.machine.keyvalue import KeyValueMachine
from replikv.machine.replica import Replica
from replikv.machine.values import encode_value

__all__ = ["Cost", "measure_features"]

IN_FLIGHT: Final = 64
"""The number of concurrent puts.

This is also the number of puts in each log entry. All callers receive their results at the same time, so the leader
batches their next puts together.
"""

CLUSTER_WINDOW_S: Final = 0.05

PUTS: Final = 20 * IN_FLIGHT
"""The number of puts in one measurement of a replica or a pair of transports. This many puts take about 10 ms."""

WARM_UP: Final = 4 * IN_FLIGHT
"""The number of warm-up puts to run before measuring a replica, whose process is idle between measurements."""

ACKNOWLEDGEMENT_BYTES: Final = 32
"""The size of the frame that a follower sends to acknowledge an entry."""

HISTORY: Final = Settings().history_revisions

_METHOD: Final = (
    "CPU time in µs per put, with {in_flight} puts in flight on the leader. Results are medians of {rounds}"
    " interleaved windows. The cluster has three members, and the clients run in the leader's process.\n"
    "Divergence alarm, sessions, history, limits: replicas in separate processes apply the same puts with and without"
    " the feature's code. Commands without a session still carry sequence numbers, which a peer uses to match results"
    " to callers. Revisions pinned by readers add no cost to a put.\n"
    "Secret, TLS: two transports exchange an entry of {in_flight} puts and its acknowledgement. Each side is assumed to"
    " do half of the work, and the leader does its half once for each of two followers."
)


class Cost(NamedTuple):
    """The median of paired differences, with its 95% confidence interval."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, with_feature: Sequence[float], without: Sequence[float]) -> Cost:
        """Compute a feature's cost from paired samples. Values at the same index were measured back to back."""
        differences = sorted(one - other for one, other in zip(with_feature, without, strict=True))
        # The rank of the true median among n samples is binomially distributed, with standard deviation sqrt(n) / 2.
        middle, margin = (len(differences) - 1) / 2, math.sqrt(len(differences))
        low = differences[max(0, math.floor(middle - margin))]
        high = differences[min(len(differences) - 1, math.ceil(middle + margin))]
        return cls(statistics.median(differences), low, high)

    def scaled(self, factor: float) -> Cost:
        """Return the cost multiplied by ``factor``, to convert it to another unit."""
        return Cost(*(value * factor for value in self))

    def cell(self) -> Cell:
        """Return the median cost. If it is below 0.1 or indistinguishable from noise, return an upper bound instead."""
        if self.low > 0 and self.median >= 0.1:
            return self.median
        return f"under {max(1, math.ceil(self.high * 10)) / 10}"


def measure_features(directory: Path, *, rounds: int) -> Section:
    """Return a table with the cost of each feature, first on the leader and then on a follower."""
    secured = ["secret", "TLS"] if shutil.which("openssl") else ["secret"]
    notes = []
    if "TLS" in secured:
        make_certificate(directory)
    else:
        notes.append("TLS was not measured because the openssl command is not installed.")
    taken = _measure(directory, secured, rounds)
    rows: list[list[Cell]] = []
    for role, connections in (("leader", 2), ("follower", 1)):
        total = statistics.median(taken[role])
        for feature in PARTS:
            cost = Cost.of(taken["all features"], taken[feature])
            rows.append([feature, role, *_cells(total, total - cost.median, cost)])
        for feature in secured:
            cost = Cost.of(taken[feature], taken["plain"]).scaled(connections / 2)
            rows.append([feature, role, *_cells(total + cost.median, total, cost)])
    return Section(
        "The cost of each feature",
        _METHOD.format(in_flight=IN_FLIGHT, rounds=rounds),
        ("feature", "member", "with", "without", "cost", "cost in %"),
        rows,
        notes=notes,
    )


def _cells(with_feature: float, without: float, cost: Cost) -> list[Cell]:
    return [with_feature, without, cost.cell(), cost.scaled(100 / with_feature).cell()]


def _measure(directory: Path, secured: Sequence[str], rounds: int) -> dict[str, list[float]]:
    """Return samples of the CPU time per put, in µs.

    The leader and one follower each have a list of samples. So does each replica variant and each pair of transports
    in the comparison.
    """
    taken = collections.defaultdict[str, list[float]](list)
    with contextlib.ExitStack() as stack:
        system = stack.enter_context(SYSTEMS["replikv"].run("replikv", directory / "cluster"))
        system.roles()["leader"].call("fill")
        replicas = {
            name: stack.enter_context(Child(f"replica, {name}", _serve_replica, name))
            for name in ("all features", *PARTS)
        }
        for replica in replicas.values():
            replica.call("apply", HISTORY)  # fill the history before measuring
        transports = stack.enter_context(Child("transports", _serve_transports, directory))
        for number in range(rounds):
            roles = system.roles()
            before = {role: member.call("cpu") for role, member in roles.items()}
            puts = roles["leader"].call("put", IN_FLIGHT, CLUSTER_WINDOW_S).operations
            for role, member in roles.items():
                taken[role].append((member.call("cpu") - before[role]) / puts * 1e6)
            for name in _rotated(list(replicas), number):
                taken[name].append(replicas[name].call("apply", PUTS) * 1e6)
            for kind in _rotated(["plain", *secured], number):
                taken[kind].append(transports.call("exchange", kind) * 1e6)
    return taken


def _rotated(names: Sequence[str], number: int) -> Sequence[str]:
    """Rotate the names so that a different one is measured first in each round, when the CPU caches are still cold."""
    first = number % len(names)
    return [*names[first:], *names[:first]]


# -- a replica without a feature ---------------------------------------------------------------------------------------


class Edit(NamedTuple):
    """A source patch that removes a feature from a method."""

    owner: type
    method: str
    lines: Mapping[str, str]
    """The lines to replace. Each key is the start of a source line, and its value is the replacement line."""


PARTS: Final[Mapping[str, Sequence[Edit]]] = {
    "divergence alarm": [
        Edit(Keyspace, "put", {"new, old = ": "new = _crc32(record, seed)", "self._digest += ": ""}),
        Edit(
            Replica,
            "_apply_some",
            {
                "if upgraded:": "",
                "self.cluster_settings.checksum = ": "",
                "if not self.position % ": "",
                "self._record_digest()": "",
            },
        ),
    ],
    "sessions": [],  # no patch is needed, because commands without a session take a different code path
    "history": [
        Edit(
            Keyspace,
            "put",
            {
                "if not new & _SKIP_MASK:": "",
                "self._add_skip(": "",
                "self.changed_bytes = ": "",
                "self._log[revision] = ": "",
                "if self._trim_target - ": "",
                "self.trim(": "",
            },
        )
    ],
    "limits": [
        Edit(KeyValueMachine, "execute", {"or keyspace.state_bytes + ": "", "or keyspace.key_count >= ": ""}),
        Edit(Keyspace, "put", {"self.state_bytes += ": ""}),
    ],
}
"""For each feature, the source patches that remove that feature from the put code path."""


def _apply(edit: Edit) -> None:
    """Monkey-patch the method. This affects the whole process, which must not be used for anything else."""
    function = getattr(edit.owner, edit.method)
    source = textwrap.dedent(inspect.getsource(function)).splitlines()
    for beginning, replacement in edit.lines.items():
        found = [number for number, line in enumerate(source) if line.lstrip().startswith(beginning)]
        if len(found) != 1:
            raise RuntimeError(
                f"{edit.owner.__name__}.{edit.method} has {len(found)} lines that start with {beginning!r};"
                " update PARTS in benchmarks/features.py"
            )
        line = source[found[0]]
        source[found[0]] = line[: len(line) - len(line.lstrip())] + replacement
    names: dict[str, Any] = {}
    exec("\n".join(source), function.__globals__, names)
    setattr(edit.owner, edit.method, names[edit.method])


def _serve_replica(pipe: Pipe, without: str) -> None:
    """Run a replica in a child process. If ``without`` names a feature, remove that feature's code first."""
    for edit in PARTS.get(without, ()):
        _apply(edit)
    run_child(_answer_replica, pipe, without)


async def _answer_replica(pipe: Pipe, without: str) -> None:
    replica = Replica()
    upgrade = Envelope(CommandKind.CLUSTER, 0, 0, 0, encode_upgrade(Versions(KNOWN_VERSION, 0)))
    register = Envelope(CommandKind.REGISTER, 0, 1, 0, b"a")
    replica.apply_many([upgrade.encode(), register.encode()])
    session = 0 if without == "sessions" else replica.position
    puts = _puts(session)

    def commands(count: int) -> list[list[bytes]]:
        """Return ``count`` put commands in batches, preceded by a command that compacts ``count`` old revisions."""
        taken = list(itertools.islice(puts, count))
        if without != "history":
            compact = encode_compact(replica.keyspace.floor + count)
            taken.insert(0, Envelope(CommandKind.MAP, 0, 0, 0, compact).encode())
        return [taken[start : start + IN_FLIGHT] for start in range(0, len(taken), IN_FLIGHT)]

    async def apply(count: int) -> float:
        """Apply ``count`` puts and return the CPU time per put, in seconds."""
        for batch in commands(WARM_UP):
            replica.apply_many(batch)
        batches = commands(count)
        revision = replica.keyspace.revision + count
        began = time.thread_time()
        for batch in batches:
            replica.apply_many(batch)
        taken = time.thread_time() - began
        if replica.keyspace.revision != revision:
            raise RuntimeError(f"puts fail with {without!r} removed; update PARTS in benchmarks/features.py")
        return taken / count

    await answer(pipe, {"apply": apply})


def _puts(session: int) -> Iterator[bytes]:
    """Yield the commands that a peer would send with ``IN_FLIGHT`` puts in flight at all times."""
    value = encode_value(VALUE, 2 * len(VALUE))
    for sequence, key in enumerate(itertools.cycle(KEYS), 1):
        payload = encode_put(key.encode(), value)
        yield Envelope(CommandKind.MAP, session, sequence, max(0, sequence - IN_FLIGHT), payload).encode()


# -- transports with a secret and with TLS -----------------------------------------------------------------------------


def _serve_transports(pipe: Pipe, directory: Path) -> None:
    """Run a child process that contains both the sending and the receiving transport."""
    run_child(_answer_transports, pipe, directory)


async def _answer_transports(pipe: Pipe, directory: Path) -> None:
    entry_bytes = len(pack_commands(itertools.islice(_puts(1), IN_FLIGHT)))

    async def exchange(kind: str) -> float:
        """Exchange entries and acknowledgements, and return the CPU time per put in seconds."""
        credentials: dict[str, Any] = {"secret": SECRET} if kind == "secret" else {}
        if kind == "TLS":
            credentials["tls"] = tls_contexts(directory)
        return await run_frames(credentials, entry_bytes, PUTS // IN_FLIGHT, ACKNOWLEDGEMENT_BYTES) / IN_FLIGHT

    await answer(pipe, {"exchange": exchange})
