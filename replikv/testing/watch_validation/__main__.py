"""``python -m replikv.testing.watch_validation FILE...``: check that recorded watch streams agree on one history."""

import argparse
import sys
from collections.abc import Sequence

from replikv.testing.watch_validation.history import ChangeHistory
from replikv.testing.watch_validation.streams import read_streams
from replikv.testing.watch_validation.validation import validate

__all__ = ["main"]


def main(arguments: Sequence[str] | None = None) -> int:
    """Validate the files and return the exit code: 0 if valid, 1 for a violation, or 2 for an unreadable file."""
    parser = argparse.ArgumentParser(
        prog="python -m replikv.testing.watch_validation",
        description="Validate recorded watch streams. The reference history is built from the unfiltered streams,"
        " so record one from revision 0 at the end of the test. Exit code: 0 valid, 1 invalid, 2"
        " unreadable.",
    )
    parser.add_argument("files", nargs="+", metavar="FILE", help="a JSON Lines file of recorded streams")
    options = parser.parse_args(arguments)
    try:
        streams = [stream for file in options.files for stream in read_streams(file)]
        if not any(stream.whole for stream in streams):
            raise ValueError(
                f"{', '.join(options.files)}: no stream has all changes to all keys, so there is nothing to check the"
                f" {len(streams)} streams against; record one that starts at revision 0"
            )
    except (OSError, ValueError) as exc:
        sys.stderr.write(f"{exc}\n")
        return 2
    try:
        history = ChangeHistory.of_streams(stream for stream in streams if stream.whole)
    except ValueError as exc:
        sys.stdout.write(f"{exc}\n")
        return 1
    violations = validate(streams, history)
    sys.stdout.writelines(f"{violation}\n" for violation in violations)
    events = sum(len(stream.events) for stream in streams)
    sys.stdout.write(
        f"{len(streams)} streams with {events} events, {history.newest} revisions of which {len(history.unknown)} are"
        f" unknown: {len(violations) or 'no'} violations\n"
    )
    return int(bool(violations))


if __name__ == "__main__":
    sys.exit(main())
