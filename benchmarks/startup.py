"""Measure how long imports, workers and snapshots take, and how that grows with the number of keys."""

import contextlib
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

import replikv
from benchmarks.children import ChildFailedError
from benchmarks.growth import linear
from benchmarks.results import Cell, Curve, Section

__all__ = ["measure_startup"]

KEYS: Final = (100_000, 300_000, 1_000_000)
WORKERS: Final = 4

_CHILD: Final = Path(__file__).with_name("startup_child.py")
_IMPORTS: Final = ("replikv.aio, replikv.aio.recipes", "trio, asyncio, cbor2, sortedcontainers")
_TIMED_IMPORT: Final = "import time; began = time.perf_counter(); import {}; print(time.perf_counter() - began)"


class Figures(NamedTuple):
    """The measurements for one size of the map."""

    start_s: float
    worker_s: float
    host_s: float
    memory_mb: float | None
    snapshot_cpu_s: float
    restart_cpu_s: float


_LABELS: Final = (
    (f"{WORKERS} workers are serving", "s"),
    ("a killed worker is serving again", "s"),
    ("the same, if it ran the host's peer", "s"),
    (f"memory of all {WORKERS} workers", "MB"),
    ("CPU time to write a snapshot", "s"),
    ("CPU time to restart from it", "s"),
)


def measure_startup(
    directory: Path, *, keys: Sequence[int] = KEYS, rounds: int = 1, baseline: Path | None = None
) -> Section:
    """Measure in an empty directory. ``keys`` needs at least two values. Raise ChildFailedError if a process fails.

    ``baseline`` is a directory that contains another version of the ``replikv`` package to compare with, at the
    largest size.
    """
    sources = [Path(replikv.__file__).parents[1], *([baseline.absolute()] if baseline else [])]
    programs = [_Programs(source, directory / str(number)) for number, source in enumerate(sources)]
    imports = [program.import_ratio(4 * rounds + 1) for program in programs]
    runs = {count: [[programs[0].measure(count)] for _ in range(rounds)] for count in keys[:-1]}
    runs[keys[-1]] = [[one.measure(keys[-1]) for one in programs] for _ in range(rounds)]

    def median(count: int, source: int, figure: int) -> float | None:
        values = [value for run in runs[count] if (value := run[source][figure]) is not None]
        return statistics.median(values) if values else None

    def compared(ours: float | None, theirs: float | None) -> list[Cell]:
        return [theirs, ours / theirs if ours and theirs else None] if baseline else []

    rows: list[list[Cell]] = []
    curves = []
    for figure, (label, unit) in enumerate(_LABELS):
        values = [median(count, 0, figure) for count in keys]
        rows.append([f"{label}, {unit}", *values, *compared(values[-1], median(keys[-1], -1, figure))])
        if measured := [(count, value) for count, value in zip(keys, values, strict=True) if value is not None]:
            expected = "a constant, plus a fixed amount per key"
            curves.append(Curve(f"Startup: {label}", "keys", unit, expected, linear(measured, 2)))
    label = "import, relative to the dependencies alone"
    rows.append([label, *[None] * (len(keys) - 1), imports[0], *compared(imports[0], imports[-1])])
    return Section(
        "Startup",
        f"One worker writes keys with 100-byte values and exits. Then {WORKERS} new interpreters import replikv and"
        " start Cluster.from_env() on that directory, as the workers of a web server do. Memory is the proportional"
        f" set size, and is measured on Linux only. The import is that of {_IMPORTS[0]}. Rounds: {rounds}.",
        ("", *(f"{count:,} keys" for count in keys), *(("baseline", "ratio") if baseline else ())),
        rows,
        curves=curves,
    )


class _Programs:
    """Runs the benchmark's programs with one version of replikv."""

    def __init__(self, source: Path, directory: Path) -> None:
        directory.mkdir()
        self._directory = directory
        self._runs = 0
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("REPLIKV_")}
        inherited.pop("PYTHONDONTWRITEBYTECODE", None)  # installed packages have bytecode
        self._environment = inherited | {"PYTHONPATH": str(source), "PYTHONPYCACHEPREFIX": str(directory / "bytecode")}

    def import_ratio(self, rounds: int) -> float:
        """Return the median time to import replikv, relative to that of its dependencies."""
        times = [[self._number("-c", _TIMED_IMPORT.format(names)) for names in _IMPORTS] for _ in range(rounds + 1)]
        return statistics.median(ours / theirs for ours, theirs in times[1:])  # the first round writes the bytecode

    def measure(self, keys: int) -> Figures:
        """Fill a new data directory with this many keys, and measure everything once."""
        self._runs += 1
        self._environment["REPLIKV_DATA_DIR"] = str(self._directory / f"data-{self._runs}")
        with self._start(_CHILD, "fill", keys) as filling:
            self._finish(filling)
        with contextlib.ExitStack() as stack:
            workers: list[subprocess.Popen[str]] = []

            def start(count: int) -> float:
                began = time.monotonic()
                workers.extend(stack.enter_context(self._start(_CHILD, "work", keys)) for _ in range(count))
                for worker in workers[-count:]:
                    self._line(worker)
                return time.monotonic() - began

            def replace(*, leader: bool) -> float:
                victim = next(worker for worker in workers if self._line(worker, "\n") == f"{leader}\n")
                workers.remove(victim)
                victim.kill()
                victim.wait()
                return start(1)

            start_s = start(WORKERS)
            memory_mb = _memory_mb([worker.pid for worker in workers])
            worker_s, host_s = replace(leader=False), replace(leader=True)
        cpu_s = [self._number(_CHILD, program, keys) for program in ("snapshot", "restart")]
        return Figures(start_s, worker_s, host_s, memory_mb, *cpu_s)

    @contextlib.contextmanager
    def _start(self, *arguments: object) -> Iterator[subprocess.Popen[str]]:
        with (
            (self._directory / "log").open("a") as log,
            subprocess.Popen(
                [sys.executable, *map(str, arguments)],
                cwd=self._directory,
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            ) as process,
        ):
            try:
                yield process
            finally:
                process.kill()

    def _number(self, *arguments: object) -> float:
        with self._start(*arguments) as process:
            number = float(self._line(process))
            self._finish(process)
        return number

    def _line(self, process: subprocess.Popen[str], question: str = "") -> str:
        assert process.stdin is not None
        assert process.stdout is not None
        with contextlib.suppress(BrokenPipeError):
            os.write(process.stdin.fileno(), question.encode())
        return process.stdout.readline() or self._fail()

    def _finish(self, process: subprocess.Popen[str]) -> None:
        if process.wait():
            self._fail()

    def _fail(self) -> NoReturn:
        last_line = (self._directory / "log").read_text().strip().rpartition("\n")[2]
        raise ChildFailedError(f"a process exited unexpectedly: {last_line}")


def _memory_mb(pids: Sequence[int]) -> float | None:
    try:
        lines = [line for pid in pids for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()]
    except OSError:
        return None
    return sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024
