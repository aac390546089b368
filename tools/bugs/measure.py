"""Measure how many one-line bugs the simulator's default seeds detect.

    python tools/bugs/measure.py tools/bugs/training.json [NAME ...]

A file lists bugs as objects with ``name``, ``path``, the ``old`` source text, its ``new`` replacement, and what that
``breaks``. Each bug is put into a temporary copy of the package, which runs seeds until one fails. A bug that no seed
detects costs some six minutes of one core. Run ``simulate --seeds 1..200`` first: the result means nothing unless the
seeds pass without a bug.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "replikv"
SEEDS = 200

SEARCH = f"""
from replikv.testing.simulator import Options, run
from replikv.testing.simulator.workers import begin_work

begin_work()
for options in sorted(map(Options.draw, range(1, {SEEDS + 1})), key=lambda options: options.focus == "none"):
    if kind := run(options).kind:
        print(f"detected by seed {{options.seed}}: {{kind}}")
        break
else:
    print("missed")
"""
"""Focused seeds come first, because they find more in less time."""


def search(bug: dict[str, str]) -> str:
    """Return the verdict on one bug."""
    with tempfile.TemporaryDirectory() as directory:
        shutil.copytree(PACKAGE, Path(directory, "replikv"))
        path = Path(directory, bug["path"])
        source = path.read_text("utf-8")
        if source.count(bug["old"]) != 1:
            return "does not apply"
        path.write_text(source.replace(bug["old"], bug["new"]), "utf-8")
        # With -c, the working directory comes first on the path.
        done = subprocess.run([sys.executable, "-c", SEARCH], cwd=directory, capture_output=True, text=True, check=True)
        return done.stdout.strip()


def main() -> None:
    """Print a verdict for each bug, and the rate."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path)
    parser.add_argument("names", nargs="*", help="only these bugs")
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    arguments = parser.parse_args()
    bugs = [bug for bug in json.loads(arguments.file.read_bytes()) if bug["name"] in (arguments.names or [bug["name"]])]
    detected = missed = 0
    with ThreadPoolExecutor(arguments.jobs) as pool:
        for bug, verdict in zip(bugs, pool.map(search, bugs), strict=True):
            sys.stdout.write(f"{bug['name']}: {verdict}\n")
            sys.stdout.flush()
            detected += verdict.startswith("detected")
            missed += verdict == "missed"
    sys.stdout.write(f"{SEEDS} seeds detect {detected} of {detected + missed} bugs\n")


if __name__ == "__main__":
    main()
