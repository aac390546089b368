"""The output that ``ReleaseProcess`` reads. Each line has a prefix, because early releases also log to stdout."""

import json
import sys

ANSWER, EVENT = "answer ", "event "


def tell(**facts: object) -> None:
    """Answer a request. A program's first answer says that it has started, and names its ``package``."""
    _write(ANSWER, facts)


def report(kind: str, **facts: object) -> None:
    """Report an event. Once this returns, the test gets the event even if the process is killed."""
    _write(EVENT, {"kind": kind, **facts})


def _write(prefix: str, facts: dict[str, object]) -> None:
    sys.stdout.write(f"{prefix}{json.dumps(facts)}\n")
    sys.stdout.flush()
