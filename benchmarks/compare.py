"""Compare systems on puts, linearizable gets and local reads, with 1 to 512 concurrent tasks.

All systems keep running throughout, but only one is under load at a time. Their measurement windows are interleaved so
that background load on the host affects them equally. The ratios are therefore more reliable than the absolute numbers.
"""

import contextlib
import dataclasses
import itertools
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import replikv
from benchmarks.children import ChildFailedError
from benchmarks.load import KEYS, VALUE, Window
from benchmarks.results import Bars, Section
from benchmarks.systems import SYSTEMS, RunningSystem

__all__ = ["IN_FLIGHT", "Comparison", "Workload", "compare"]

IN_FLIGHT: Final = (1, 64, 512)

LATE_S: Final = 30.0
"""How long to wait for outstanding operations after a window closes.

With 512 puts in flight, PySyncObj sometimes never completes one of them.
"""


class Workload(NamedTuple):
    """The parameters of a measurement window."""

    operation: str
    in_flight: int
    system: str
    role: str
    """The role of the member that issues the operations: "leader" or "follower"."""


class Measurement(NamedTuple):
    """The results of one measurement window, and the CPU time used by all of the system's processes."""

    window: Window
    cpu_s: float | None


@dataclasses.dataclass(slots=True)
class Comparison:
    """The measurements for all systems, grouped by workload and ordered by round."""

    seconds: float
    rounds: int
    found: dict[Workload, list[Measurement]] = dataclasses.field(default_factory=dict)
    notes: list[str] = dataclasses.field(default_factory=list)
    """Notes on which systems were excluded from the comparison, and why."""

    def per_s(self, workload: Workload) -> float | None:
        """Return the throughput in operations per second. Like all reported values, it is the median across rounds."""
        return self._median(workload, lambda one: one.window.per_s)

    def ratio(self, workload: Workload, other: Workload) -> float | None:
        """Return the median ratio between the throughput of ``workload`` and that of ``other`` in the same round."""
        if not (workload in self.found and other in self.found):
            return None
        pairs = zip(self.found[workload], self.found[other], strict=True)
        return statistics.median(one.window.per_s / two.window.per_s for one, two in pairs)

    def to_pipeline(self, workload: Workload) -> float | None:
        """Return the workload's throughput relative to the bare pipeline, the minimal baseline in ``pipeline.py``."""
        return self.ratio(workload, workload._replace(system="pipeline", role="leader"))

    def _median(self, workload: Workload, value: Callable[[Measurement], float | None]) -> float | None:
        values = [found for one in self.found.get(workload, ()) if (found := value(one)) is not None]
        return statistics.median(values) if values else None

    def leave_out(self, system: str, reason: str) -> None:
        """Discard all measurements for a system that failed."""
        self.found = {workload: windows for workload, windows in self.found.items() if workload.system != system}
        self.notes.append(f"{system} was excluded because it failed. {reason}")

    def sections(self) -> list[Section]:
        """Return the result tables, each with one row per system and role and one column per operation."""
        first = next(iter(self.found)).system

        def relative(workload: Workload) -> float | None:
            mine = workload._replace(system=first)
            return None if workload.system == first else self.ratio(mine, workload)

        keys = f"{len(KEYS)} keys of {len(KEYS[0])} bytes and values of {len(VALUE)} bytes"
        method = (
            f"Each system runs as three processes on this host, with {keys}.\n"
            f"Results are medians of {self.rounds} interleaved windows of {self.seconds} s."
            " The number after each operation is how many are in flight."
        )
        sections = [
            self._section("Operations per second", method, self.per_s),
            self._section(
                "Relative to the bare pipeline", "Throughput ratio, where 1 is the upper bound.", self.to_pipeline
            ),
            self._section(
                f"{first} relative to each of the other systems",
                f"A value of 2 means that {first} is twice as fast.",
                relative,
            ),
            self._section("Median latency in ms", "", lambda workload: self._median(workload, _p50_ms)),
            self._section("p99 latency in ms", "", lambda workload: self._median(workload, _p99_ms)),
            self._section(
                "CPU time in µs",
                "Per operation, summed over all of the system's processes.",
                lambda workload: self._median(workload, _cpu_us),
            ),
        ]
        sections[0] = dataclasses.replace(sections[0], notes=self.notes, bars=self._bars())
        return [section for section in sections if section.rows]

    def _section(self, title: str, method: str, value: Callable[[Workload], float | None]) -> Section:
        values = {workload: found for workload in self.found if (found := value(workload)) is not None}
        columns = list(dict.fromkeys((workload.operation, workload.in_flight) for workload in values))
        rows = [
            [system, role, *(values.get(Workload(*column, system, role)) for column in columns)]
            for system, role in dict.fromkeys((workload.system, workload.role) for workload in values)
        ]
        names = [operation if operation == "read" else f"{operation} {in_flight}" for operation, in_flight in columns]
        return Section(title, method, ("system", "called on", *names), rows)

    def _bars(self) -> list[Bars]:
        """Return a bar chart of put throughput on the leader for each concurrency level."""
        puts = [workload for workload in self.found if workload.operation == "put" and workload.role == "leader"]
        return [
            Bars(
                f"{in_flight} at a time",
                "puts/s",
                [
                    (workload.system, self.per_s(workload) or 0.0)
                    for workload in puts
                    if workload.in_flight == in_flight
                ],
            )
            for in_flight in dict.fromkeys(workload.in_flight for workload in puts)
        ]


def _p50_ms(one: Measurement) -> float | None:
    return None if one.window.p50_s is None else one.window.p50_s * 1e3


def _p99_ms(one: Measurement) -> float | None:
    return None if one.window.p99_s is None else one.window.p99_s * 1e3


def _cpu_us(one: Measurement) -> float | None:
    return None if one.cpu_s is None else one.cpu_s / one.window.operations * 1e6


def compare(
    names: Sequence[str],
    operations: Sequence[str],
    directory: Path,
    *,
    seconds: float,
    rounds: int,
    in_flight: Sequence[int] = IN_FLIGHT,
    baseline: Path | None = None,
) -> Comparison:
    """Measure the named systems in an empty directory, and compare the first with each of the others.

    A system that is not installed or that fails is skipped, with a note in the results. ``baseline`` is a directory
    that contains another version of the ``replikv`` package. The first system is then also run with that version.
    """
    comparison = Comparison(seconds, rounds)
    systems = {name: SYSTEMS[name] for name in names}
    packages: dict[str, Path] = {}
    if baseline:  # both versions start in the same way, so that only their code differs
        systems["baseline"] = systems[names[0]]
        packages = {names[0]: Path(replikv.__file__).parent, "baseline": baseline / "replikv"}
    with contextlib.ExitStack() as stack:
        running: list[RunningSystem] = []
        for name, one in systems.items():
            if one.is_installed():
                members = one.run(name, directory / name.replace(" ", "-"), packages.get(name))
                running.append(stack.enter_context(members))
            else:
                comparison.notes.append(one.missing_note(name))

        def attempt(system: RunningSystem, function: Callable[..., None], *arguments: object) -> None:
            """Call ``function`` on a system, and drop the system from the comparison if it fails."""
            try:
                function(system, *arguments)
            except ChildFailedError as error:
                running.remove(system)
                comparison.leave_out(system.name, str(error))

        for system in tuple(running):
            attempt(system, _fill)
        for number in range(rounds):
            for operation, count in itertools.product(operations, in_flight):
                if operation == "read" and count != in_flight[0]:
                    continue  # local reads never block, so concurrency makes no difference
                # Reverse the order in alternate rounds. Otherwise, the disk writes left over from one measurement would
                # always slow down the same system.
                for system in tuple(running)[:: -1 if number % 2 else 1]:
                    if operation in system.system.operations:
                        attempt(system, _measure, comparison, operation, count)
    return comparison


def _fill(system: RunningSystem) -> None:
    system.roles()["leader"].call("fill")


def _measure(system: RunningSystem, comparison: Comparison, operation: str, in_flight: int) -> None:
    for role, member in system.roles().items():
        if operation == "read" and role != "leader":
            continue  # local reads work the same way on every member
        before = system.cpu_s()
        window = member.call(operation, in_flight, comparison.seconds, within_s=comparison.seconds + LATE_S)
        after = system.cpu_s()
        cpu_s = None if before is None or after is None else after - before
        workload = Workload(operation, in_flight, system.name, role)
        comparison.found.setdefault(workload, []).append(Measurement(window, cpu_s))
