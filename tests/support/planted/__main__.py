"""Run simulator seeds with one planted bug, until one of them fails. The exit code is then 1, and otherwise 0."""

import argparse
import shlex
import sys
from collections.abc import Sequence

from replikv.testing.simulator import run
from support.planted import CATALOGUE, planted


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser("python -m support.planted", description=__doc__)
    parser.add_argument("bug", choices=sorted(CATALOGUE), metavar="BUG", help="its function's name, with hyphens")
    parser.add_argument("--seed", type=int, help="run only this seed (default: the seeds of the bug's entry)")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="set a simulator option")
    parser.add_argument("--transcript", action="store_true", help="print every event of each run, one per line")
    given = parser.parse_args(arguments)
    bug, values = CATALOGUE[given.bug], dict(text.partition("=")[::2] for text in given.set)
    for seed in range(1, bug.seeds + 1) if given.seed is None else [given.seed]:
        try:
            options = bug.options_of(seed).with_values(values)
        except ValueError as exc:
            parser.error(str(exc))
        with planted(bug.name):
            report = run(options, transcript=given.transcript)
        sys.stdout.writelines(f"{line}\n" for line in report.transcript or ())
        sys.stdout.write(f"seed {seed}: {report.failure or 'passed'}\n")
        if report.failure is not None:
            words = shlex.join([bug.name, "--seed", str(seed), *(f"--set={text}" for text in given.set)])
            sys.stdout.write(f"  PYTHONPATH=tests {parser.prog} {words} --transcript\n")
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
