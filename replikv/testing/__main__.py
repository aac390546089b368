"""``python -m replikv.testing COMMAND``: run replikv's own fault injection tests.

- ``simulate``: run many simulated clusters on all CPU cores and print a summary
- ``chaos``: run a cluster of real processes
- ``check-trace``: check a Raft trace against etcd's specification
"""

import argparse
import collections
import contextlib
import multiprocessing
import os
import shlex
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from pathlib import Path
from typing import Final

from replikv.testing.chaos.command import INTERRUPTED, add_arguments, run_command
from replikv.testing.linearizability import write_history
from replikv.testing.simulator.chaos import FAULTS
from replikv.testing.simulator.options import FIELDS, Options
from replikv.testing.simulator.reach import RULES
from replikv.testing.simulator.shrinking import shrink
from replikv.testing.simulator.simulation import Report, Simulation, run
from replikv.testing.simulator.workers import init_worker, run_seed
from replikv.testing.traces import check_trace, tracing
from replikv.testing.watch_validation import write_streams

__all__ = ["main"]

_NAMED: Final = ("machine", "commands")
"""Simulation options that have a dedicated command-line flag."""
_FAILURES_MAX: Final = 10
"""The maximum number of failures to print. Further failures are only counted."""
_LINES: Final = 40
"""The number of transcript lines to print below a failure."""
_OPERATION: Final = "operation "
"""The name prefix of the operation counters."""
_BAR: Final = 30
"""Width of the progress bar."""
_SEEDS_AHEAD: Final = 8
"""The number of seeds to queue per worker process, so that one slow run does not hold up the others."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code.

    The code is 0 for success, 1 for a violation, 2 for invalid arguments, and 130 after Ctrl-C.
    """
    parser = argparse.ArgumentParser(prog="python -m replikv.testing", description="Test replikv under faults.")
    commands = parser.add_subparsers(required=True, metavar="COMMAND", dest="command")
    chaos = commands.add_parser(
        "chaos",
        help="run a cluster of real processes under faults",
        description="Kill, pause, partition, add and remove processes under load, and fill their disks. Then check the"
        " data recorded by clients, watchers and lock holders. See docs/reliability.md.",
    )
    add_arguments(chaos)
    simulate = commands.add_parser(
        "simulate",
        help="run clusters in a simulator",
        description="Simulate one cluster per seed. The seed determines its settings, workload and faults.",
    )
    simulate.add_argument(
        "--seeds",
        type=_seeds,
        default=range(1, 101),
        metavar="A..B",
        help="a range of seeds, or a single seed (default: 1..100)",
    )
    simulate.add_argument(
        "--jobs",
        type=_jobs,
        default=os.cpu_count() or 1,
        metavar="N",
        help="number of worker processes (default: one per CPU core)",
    )
    simulate.add_argument(
        "--seconds", type=_seconds, metavar="S", help="stop starting new seeds after this many seconds"
    )
    simulate.add_argument(
        "--set", action="append", default=[], metavar="NAME=VALUE", help="set an option for all seeds"
    )
    simulate.add_argument(
        "--machine",
        metavar="MODULE:CLASS",
        help="run this StateMachine alongside the map and check its contract (see docs/extending.md)",
    )
    simulate.add_argument(
        "--commands",
        metavar="MODULE:FUNCTION",
        help="a function that takes a random.Random and returns a command (default: CLASS.commands from --machine)",
    )
    simulate.add_argument("--transcript", action="store_true", help="print every event of each run, one per line")
    simulate.add_argument(
        "--history",
        metavar="FILE",
        help="write the first seed's client operations to FILE, for replikv.testing.linearizability",
    )
    simulate.add_argument(
        "--watches",
        metavar="FILE",
        help="write the first seed's watch events to FILE, for replikv.testing.watch_validation",
    )
    simulate.add_argument(
        "--trace",
        metavar="FILE",
        help="write the first seed's Raft trace to FILE, in etcd's format. The run is short and uses only what"
        " etcd's specification covers: no restarts, duplicate messages, snapshots, pre-votes or joint consensus."
        " --set overrides these restrictions",
    )
    simulate.add_argument(
        "--all-rules", action="store_true", help="fail unless every rule is exercised by at least one seed"
    )
    simulate.add_argument("--no-shrink", action="store_true", help="do not shrink failing runs")
    checking = commands.add_parser(
        "check-trace",
        help="check a Raft trace against etcd's specification",
        description="Check that each line of a trace (see simulate --trace) is a valid step of the specification.",
    )
    checking.add_argument("trace", metavar="FILE", type=Path)
    options = parser.parse_args(arguments)
    if options.command == "chaos":
        return run_command(options)
    if options.command == "check-trace":
        return _check_trace(options.trace)
    try:
        values = dict(_setting(text) for text in options.set)
        values |= {name: value for name in _NAMED if (value := getattr(options, name)) is not None}
        Simulation(Options.draw(options.seeds[0]).with_values(values))  # rejects invalid settings
        if options.transcript or options.history or options.watches or options.trace:
            return _write_runs(options.seeds, values, options)
        return _simulate(options.seeds, values, options)
    except (OSError, ValueError) as exc:
        sys.stderr.write(f"{exc}\n")
        return 2
    except KeyboardInterrupt:
        sys.stderr.write("stopped\n")
        return INTERRUPTED


def _seeds(text: str) -> range:
    first, dots, last = text.partition("..")
    try:
        seeds = range(int(first), int(last if dots else first) + 1)
    except ValueError:
        seeds = range(0)
    if not seeds:
        raise argparse.ArgumentTypeError(f"expected a number or a range such as 1..100, not {text!r}")
    return seeds


def _jobs(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"must be 1 or more, not {text!r}")
    return int(text)


def _seconds(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1
    if not seconds > 0:
        raise argparse.ArgumentTypeError(f"must be more than 0, not {text!r}")
    return seconds


def _setting(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals or name not in FIELDS:
        raise ValueError(f"--set takes NAME=VALUE, where NAME is one of {', '.join(FIELDS)}, not {text!r}")
    return name, value


def command_of(options: Options) -> str:
    """Return the command line that reproduces a run and prints its transcript."""
    words = ["python", "-m", "replikv.testing", "simulate", "--seeds", str(options.seed)]
    for name, value in options.differences().items():
        words += [f"--{name}", value] if name in _NAMED else ["--set", f"{name}={value}"]
    return shlex.join([*words, "--transcript"])


def _write_runs(seeds: range, values: dict[str, str], options: argparse.Namespace) -> int:
    """Run the seeds sequentially, printing their transcripts and writing the output files for the first seed."""
    files = bool(options.history or options.watches or options.trace)
    failed = False
    for seed in seeds if options.transcript else seeds[:1]:
        report = (
            _run_with_files(seed, values, options) if files and seed == seeds[0] else _run_seed(seed, values, options)
        )
        if options.transcript:
            sys.stdout.write(f"{report.options}\n")
            sys.stdout.writelines(f"{line}\n" for line in report.transcript or ())
        elif report.failure is not None:
            sys.stdout.write(f"seed {seed}: {report.failure}\n  {command_of(report.options)}\n")
        failed |= report.failure is not None
    return int(failed)


def _run_seed(seed: int, values: dict[str, str], options: argparse.Namespace, drawn: Options | None = None) -> Report:
    return run((drawn or Options.draw(seed)).with_values(values), transcript=options.transcript)


def _run_with_files(seed: int, values: dict[str, str], options: argparse.Namespace) -> Report:
    """Run one seed and write its output files. The files are opened first, so that an invalid path fails early."""
    with contextlib.ExitStack() as stack:
        history, watches, trace = (
            None if path is None else stack.enter_context(Path(path).open("w", encoding="utf-8"))
            for path in (options.history, options.watches, options.trace)
        )
        if trace is None:
            report = _run_seed(seed, values, options)
        else:
            with tracing(trace) as tracer:
                report = _run_seed(seed, values, options, Options.draw(seed).traceable())
            if tracer.ended is not None:
                sys.stderr.write(
                    f"the trace stopped early, at an event that the specification does not cover: {tracer.ended}\n"
                )
        if history is not None:
            write_history(report.history, history)
        if watches is not None:
            write_streams(report.streams, watches)
    return report


def _check_trace(path: Path) -> int:
    try:
        with path.open(encoding="utf-8") as file:
            verdict = check_trace(file)
        if not verdict.lines:
            raise ValueError("the file is empty")
    except (OSError, ValueError) as exc:
        sys.stderr.write(f"{path} cannot be read: {exc}\n")
        return 2
    if verdict.accepted:
        sys.stdout.write(f"{path}: {verdict.lines} lines, all valid steps of the specification\n")
        return 0
    sys.stdout.write(f"{path}:{verdict.line}: {verdict.reason}\n")
    return 1


def _simulate(seeds: range, values: dict[str, str], options: argparse.Namespace) -> int:
    began = time.monotonic()
    counts: collections.Counter[str] = collections.Counter()
    failures: list[Report] = []
    simulated_s = 0.0
    done = 0
    terminal = sys.stderr.isatty()
    with _interruptions() as interruptions, _pool(options.jobs) as pool:
        for report in _reports(pool, seeds, values, options, began):
            done += 1
            counts += report.counts
            simulated_s += report.simulated_s
            if report.failure is not None:
                failures.append(report)
                sys.stderr.write(f"{chr(10) * terminal}seed {report.options.seed}: {report.failure}\n")
            if terminal or done % 100 == 0:
                elapsed = time.monotonic() - began
                bar = f"\r[{'#' * (_BAR * done // len(seeds)):.<{_BAR}}] " if terminal else ""
                sys.stderr.write(
                    f"{bar}{done} of {len(seeds)} seeds, {simulated_s / 3600:.2f} h simulated in"
                    f" {elapsed:.0f} s, {len(failures)} failed{' ' if terminal else chr(10)}"
                )
                sys.stderr.flush()
            if interruptions:
                sys.stderr.write(f"{chr(10) * terminal}stopped: waiting for the running seeds\n")
                pool.shutdown(cancel_futures=True)
                break
    stopped = bool(interruptions)
    if terminal:
        sys.stderr.write("\n")
    for report in failures[:_FAILURES_MAX]:
        _print_failure(report, small=not (options.no_shrink or stopped))
    _print_summary(done, simulated_s, time.monotonic() - began, counts, len(failures))
    unreached = sorted(name for name in RULES if not counts[name]) if options.all_rules else []
    if unreached:
        sys.stdout.write(f"never reached: {'; '.join(unreached)}\n")
    return INTERRUPTED if stopped else int(bool(failures or unreached))


def _pool(jobs: int) -> ProcessPoolExecutor:
    # The whole program shares one fork server, which would keep the signal mask of _sigint_blocked() for good.
    method = multiprocessing.get_start_method()
    context = multiprocessing.get_context("spawn" if method == "forkserver" else method)
    return ProcessPoolExecutor(jobs, context, initializer=init_worker)


@contextlib.contextmanager
def _interruptions() -> Iterator[list[int]]:
    """Record Ctrl-C instead of raising KeyboardInterrupt.

    The exception could interrupt the process pool while it holds a lock, which would then never be released.
    """
    signals: list[int] = []
    before = signal.signal(signal.SIGINT, lambda number, _: signals.append(number))
    try:
        yield signals
    finally:
        signal.signal(signal.SIGINT, before)


@contextlib.contextmanager
def _sigint_blocked() -> Iterator[None]:
    """Delay Ctrl-C until the end of the block, except on Windows, which has no signal masks.

    A worker that starts in the block inherits the mask. This protects it while it imports the simulator, before
    ``init_worker`` can ignore the signal.
    """
    if sys.platform == "win32":
        yield
    else:
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _reports(
    pool: ProcessPoolExecutor, seeds: range, values: dict[str, str], options: argparse.Namespace, began: float
) -> Iterator[Report]:
    waiting: collections.deque[Future[Report]] = collections.deque()
    for seed in seeds:
        if options.seconds is not None and time.monotonic() - began >= options.seconds:
            break
        with _sigint_blocked():  # submit() may start a worker
            waiting.append(pool.submit(run_seed, seed, values))
        if len(waiting) >= _SEEDS_AHEAD * options.jobs:
            yield waiting.popleft().result()
    while waiting:
        yield waiting.popleft().result()


def _print_failure(report: Report, *, small: bool) -> None:
    write = sys.stdout.write
    write(f"seed {report.options.seed}: {report.failure}\n  {command_of(report.options)}\n")
    if not small:
        return
    shrunk = run(shrink(report).options, transcript=True)
    write(f"  smaller: {shrunk.failure}\n  {command_of(shrunk.options)}\n")
    for line in (shrunk.transcript or [])[-_LINES:]:
        write(f"    {line}\n")


def _print_summary(
    seeds: int, simulated_s: float, elapsed_s: float, counts: collections.Counter[str], failed: int
) -> None:
    write = sys.stdout.write
    write(
        f"{seeds} seeds, {failed} failed; {simulated_s / 3600:.2f} hours simulated in {elapsed_s:.0f} s:"
        f" {simulated_s / max(elapsed_s, 0.001):.0f} times real time\n"
    )
    for group, names in _grouped(counts).items():
        if names:
            write(f"{group}\n")
        for name in names:
            write(f"  {counts[name]:>12,} {name.removeprefix(_OPERATION)}\n")


def _grouped(counts: collections.Counter[str]) -> dict[str, list[str]]:
    """Sort the counter names into the summary's sections: client operations, faults, rules and other events.

    A rule counter records how often a run exercised that rule. These counters are listed even if they are zero.
    """
    operations = sorted(name for name in counts if name.startswith(_OPERATION))
    faults = sorted(name for name in counts if name in FAULTS)
    others = sorted(counts.keys() - FAULTS - RULES - set(operations))
    return {
        "client operations": operations,
        "faults": faults,
        "rules reached": sorted(RULES),
        "other events": others,
    }


if __name__ == "__main__":
    sys.exit(main())
