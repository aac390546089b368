"""Measure how many one-line bugs the simulator's default seeds detect.

    python tools/bugs/measure.py tools/bugs/training.json [NAME ...]

The file lists each bug as an object with a ``name``, a ``path``, the ``old`` source text, its ``new`` replacement, and
a description of what it ``breaks``. Each bug is planted in a temporary copy of the package, and seeds are run against
that copy until one fails. An undetected bug takes about six minutes on one core. Run ``simulate --seeds 1..200`` first,
because the result is meaningless unless all seeds pass on the unmodified code.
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
from replikv.testing.simulator.workers import init_worker

init_worker()
for options in sorted(map(Options.draw, range(1, {SEEDS + 1})), key=lambda options: options.focus == "none"):
    if kind := run(options).kind:
        print(f"detected by seed {{options.seed}}: {{kind}}")
        break
else:
    print("missed")
"""
"""The script that runs seeds until one fails. Focused seeds run first, because they find bugs faster."""


def search(bug: dict[str, str]) -> str:
    """Plant one bug in a copy of the package and return a verdict that says whether any seed detects it."""
    with tempfile.TemporaryDirectory() as directory:
        shutil.copytree(PACKAGE, Path(directory, "replikv"))
        path = Path(directory, bug["path"])
        source = path.read_text("utf-8")
        if source.count(bug["old"]) != 1:
            return "does not apply"
        path.write_text(source.replace(bug["old"], bug["new"]), "utf-8")
        # With -c, the working directory is first on sys.path, so the modified copy is imported.
        done = subprocess.run([sys.executable, "-c", SEARCH], cwd=directory, capture_output=True, text=True, check=True)
        return done.stdout.strip()


def main() -> None:
    """Print the verdict for each bug, followed by the detection rate."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path)
    parser.add_argument("names", nargs="*", help="measure only the named bugs")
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
