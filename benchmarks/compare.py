"""Compares systems: puts, linearizable gets and local reads, by 1 to 512 tasks at a time.

The processes of all systems run all the time, but only one system has load at a time. Their windows alternate, so that
other load on the machine affects all of them equally. So the ratios mean more than the absolute numbers.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.children import ChildFailedError
from benchmarks.load import KEYS, VALUE, Window
from benchmarks.results import Bars, Section
from benchmarks.systems import SYSTEMS, RunningSystem

__all__ = ["IN_FLIGHT", "Comparison", "Workload", "compare"]

IN_FLIGHT: Final = (1, 64, 512)

LATE_S: Final = 30.0
"""How long after the end of a window its last operation may end. PySyncObj sometimes never answers one of 512 puts."""


class Workload(NamedTuple):
    """What a window measures."""

    operation: str
    in_flight: int
    system: str
    role: str
    """The member that the operations are called on: "leader" or "follower"."""


class Measurement(NamedTuple):
    """One window, with the processor time of all processes of the system."""

    window: Window
    cpu_s: float | None


@dataclasses.dataclass(slots=True)
class Comparison:
    """The windows of all systems. Those of a kind are in the order of the rounds."""

    seconds: float
    rounds: int
    found: dict[Workload, list[Measurement]] = dataclasses.field(default_factory=dict)
    notes: list[str] = dataclasses.field(default_factory=list)
    """The systems that are not in the comparison, and why."""

    def per_s(self, workload: Workload) -> float | None:
        """Operations per second. The median of the rounds, as all other values."""
        return self._median(workload, lambda one: one.window.per_s)

    def ratio(self, workload: Workload, other: Workload) -> float | None:
        """The rate of one kind relative to another one in the same round."""
        if not (workload in self.found and other in self.found):
            return None
        pairs = zip(self.found[workload], self.found[other], strict=True)
        return statistics.median(one.window.per_s / two.window.per_s for one, two in pairs)

    def to_pipeline(self, workload: Workload) -> float | None:
        """The rate of a kind relative to that of the bare pipeline."""
        return self.ratio(workload, workload._replace(system="pipeline", role="leader"))

    def _median(self, workload: Workload, value: Callable[[Measurement], float | None]) -> float | None:
        values = [found for one in self.found.get(workload, ()) if (found := value(one)) is not None]
        return statistics.median(values) if values else None

    def leave_out(self, system: str, reason: str) -> None:
        """Forget all windows of a system that failed."""
        self.found = {workload: windows for workload, windows in self.found.items() if workload.system != system}
        self.notes.append(f"{system} is left out, because it failed. {reason}")

    def sections(self) -> list[Section]:
        """Tables of the same form: a row for each system and role, and a column for each operation."""
        first = next(iter(self.found)).system

        def relative(workload: Workload) -> float | None:
            mine = workload._replace(system=first)
            return None if workload.system == first else self.ratio(mine, workload)

        keys = f"{len(KEYS)} keys of {len(KEYS[0])} bytes, values of {len(VALUE)} bytes"
        method = (
            f"Three processes on this machine for each system; {keys}.\n"
            f"Medians of {self.rounds} windows of {self.seconds} s, interleaved."
            " The numbers after the operations: how many are in flight."
        )
        sections = [
            self._section("Operations per second", method, self.per_s),
            self._section(
                "Relative to the bare pipeline", "Operations per second; 1 is the speed limit.", self.to_pipeline
            ),
            self._section(f"{first}, relative to each other system", f"2 means: {first} is twice as fast.", relative),
            self._section("Median latency in ms", "", lambda workload: self._median(workload, _p50_ms)),
            self._section("99th percentile of the latency in ms", "", lambda workload: self._median(workload, _p99_ms)),
            self._section(
                "Processor time in µs",
                "Of all processes of the system, for each operation.",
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
        """Puts per second on the leader, for each number of them in flight."""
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
) -> Comparison:
    """Measure these systems in an empty directory. The first one is compared with each of the others.

    A system that is not installed or fails is left out, and noted.
    """
    comparison = Comparison(seconds, rounds)
    with contextlib.ExitStack() as stack:
        running: list[RunningSystem] = []
        for name in names:
            if SYSTEMS[name].is_installed():
                running.append(stack.enter_context(SYSTEMS[name].run(name, directory / name.replace(" ", "-"))))
            else:
                comparison.notes.append(f"{name} is not installed. To compare it: {SYSTEMS[name].install}")

        def attempt(system: RunningSystem, function: Callable[..., None], *arguments: object) -> None:
            """Call a function with a system. Leave the system out if it fails."""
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
                    continue  # a local read never waits, so there is one at a time
                # Every second round in reverse: what a system leaves to the disk must not always hit the same one.
                for system in tuple(running)[:: -1 if number % 2 else 1]:
                    if operation in system.system.operations:
                        attempt(system, _measure, comparison, operation, count)
    return comparison


def _fill(system: RunningSystem) -> None:
    system.roles()["leader"].call("fill")


def _measure(system: RunningSystem, comparison: Comparison, operation: str, in_flight: int) -> None:
    for role, member in system.roles().items():
        if operation == "read" and role != "leader":
            continue  # all members read alike
        before = system.cpu_s()
        window = member.call(operation, in_flight, comparison.seconds, within_s=comparison.seconds + LATE_S)
        after = system.cpu_s()
        cpu_s = None if before is None or after is None else after - before
        workload = Workload(operation, in_flight, system.name, role)
        comparison.found.setdefault(workload, []).append(Measurement(window, cpu_s))
