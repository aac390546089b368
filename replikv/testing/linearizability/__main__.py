"""``python -m replikv.testing.linearizability FILE``: check a recorded history."""

import argparse
import sys
from collections.abc import Sequence
from typing import Final

from replikv.testing.linearizability.checker import check, check_revisions
from replikv.testing.linearizability.history import read_history

__all__ = ["main"]

_EXIT_CODES: Final = {"ok": 0, "violation": 1, "unknown": 2}
"""Maps each outcome to its exit code. An unreadable file also gives 2, argparse's code for invalid arguments."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Check one file and return the exit code: 0 if linearizable, 1 for a violation, or 2 if inconclusive."""
    parser = argparse.ArgumentParser(
        prog="python -m replikv.testing.linearizability",
        description="Check whether a JSON Lines history is linearizable. Exit code: 0 yes, 1 no, 2 inconclusive.",
    )
    parser.add_argument("file", help="the history file, or - for stdin")
    parser.add_argument(
        "--timeout", type=float, metavar="SECONDS", help="give up after this many seconds (default: no limit)"
    )
    parser.add_argument(
        "--revisions", action="store_true", help="also check that writes took effect in the order of their revisions"
    )
    options = parser.parse_args(arguments)
    try:
        history = read_history(sys.stdin if options.file == "-" else options.file)
        if not history:
            raise ValueError("the history contains no operations, so there is nothing to check")
        verdict = check(history, timeout_s=options.timeout)
        if options.revisions and verdict.outcome == "ok":
            verdict = check_revisions(history, timeout_s=options.timeout)
    except (OSError, ValueError) as exc:
        sys.stderr.write(f"{options.file}: {exc}\n")
        return 2
    sys.stdout.write(f"{verdict}\n")
    return _EXIT_CODES[verdict.outcome]


if __name__ == "__main__":
    sys.exit(main())
