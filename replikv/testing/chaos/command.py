"""``python -m replikv.testing chaos``: run a chaos test, or recheck the results of an earlier one."""

import argparse
import dataclasses
import random
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import trio

from replikv.testing.chaos.judge import judge
from replikv.testing.chaos.options import Options
from replikv.testing.chaos.run import Report, run

__all__ = ["INTERRUPTED", "add_arguments", "describe", "run_command"]

INTERRUPTED: Final = 130
"""The exit code after Ctrl-C. By shell convention, it is 128 plus the signal number."""


_TEMPORARY: Final = Path()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the chaos command's options to the parser."""
    parser.add_argument("--peers", type=int, default=3, metavar="N", help="number of initial members (default: 3)")
    parser.add_argument(
        "--seconds", type=float, default=60.0, metavar="S", help="how long to inject faults (default: 60)"
    )
    parser.add_argument("--seed", type=int, metavar="N", help="seed for all random choices (default: random)")
    parser.add_argument("--clients", type=int, default=3, metavar="N", help="clients per process (default: 3)")
    parser.add_argument(
        "--pause", type=float, default=0.02, metavar="S", help="pause between a client's calls (default: 0.02)"
    )
    parser.add_argument(
        "--dir", type=Path, metavar="DIR", help="new or empty output directory (default: a temporary one)"
    )
    parser.add_argument(
        "--judge", type=Path, metavar="DIR", help="recheck the files of an earlier run instead of starting a new one"
    )


def run_command(arguments: argparse.Namespace) -> int:
    """Run the command and return its exit code.

    The code is 0 for success, 1 for a violation, 2 for invalid arguments, and 130 after Ctrl-C.
    """
    directory: Path = arguments.judge or arguments.dir or _TEMPORARY
    try:
        if arguments.judge is not None:
            report = _judge_again(arguments.judge)
        elif sys.platform != "linux" or not Path("/proc/self/fd").exists():
            sys.stderr.write("chaos needs Linux to pause processes and mount disks; use simulate on other systems\n")
            return 2
        else:
            seed = random.randrange(1 << 31) if arguments.seed is None else arguments.seed  # noqa: S311
            options = Options(
                directory=directory,
                peers=arguments.peers,
                seconds=arguments.seconds,
                seed=seed,
                clients=arguments.clients,
                pause_s=arguments.pause,
            )
            if directory is _TEMPORARY:
                directory = Path(tempfile.mkdtemp(prefix="replikv-chaos-"))
                options = dataclasses.replace(options, directory=directory)
            sys.stderr.write(f"seed {seed}, {options.peers} peers, {options.seconds:g} s, in {directory}\n")
            report = trio.run(run, options)
    except (OSError, ValueError) as exc:
        sys.stderr.write(f"{exc}\n")
        return 2
    except BaseExceptionGroup as exc:
        if exc.subgroup(KeyboardInterrupt) is None:
            raise
        sys.stderr.write(f"stopped: all processes have exited; their files are in {directory}\n")
        return INTERRUPTED
    sys.stdout.write(describe(report))
    return int(bool(report.failures))


def _judge_again(directory: Path) -> Report:
    for name, lack in (("options.json", "it does not contain a chaos run"), ("final.json", "the run did not finish")):
        if not (directory / name).exists():
            raise FileNotFoundError(f"{directory} has no {name}: {lack}")
    options = Options.load(directory)
    began = time.monotonic()
    verdicts, counts = judge(directory, options.check_s)
    return Report(options, {}, counts, verdicts, time.monotonic() - began)


def describe(report: Report) -> str:
    """Format the report as human-readable text."""
    options = report.options
    lines = [f"seed {options.seed}, {options.peers} peers, {options.seconds:g} s: checked in {report.judged_s:.1f} s"]
    for counts in (report.counts, report.faults):
        lines += [f"  {count:>12,} {name}" for name, count in sorted(counts.items())]
    lines += [f"  {'ok' if not found else 'BROKEN':>12} {name}" for name, found in report.verdicts.items()]
    lines += report.failures
    if report.failures:
        lines += [
            f"all files are in {options.directory}; to check them again:",
            f"  python -m replikv.testing chaos --judge {options.directory}",
            f"  python -m replikv.testing.linearizability {options.directory / 'history.jsonl'}",
        ]
    return "\n".join(lines) + "\n"
