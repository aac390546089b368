"""The 10,000 new simulator seeds that a release must pass, in parts that can be interrupted and resumed."""

import collections
import contextlib
import itertools
import json
import os
import re
from pathlib import Path

import pytest
from support.sweeps import fingerprint, sweep

import replikv

ROOT = Path(__file__).parents[2]
SEEDS_PER_PART = 2000
PARTS = 5
SEEDS = PARTS * SEEDS_PER_PART
MAJOR, MINOR, PATCH = map(int, re.findall(r"\d+", replikv.__version__)[:3])
FIRST_RELEASE_SEED = 10_000_000 * MAJOR + 100_000 * MINOR + SEEDS * PATCH + 1
"""Each version gets its own seeds, because a range whose failures have been fixed says little about other seeds."""
FIRST_SEED = int(os.environ.get("FIRST_SEED", FIRST_RELEASE_SEED))
JOURNALS = Path(os.environ.get("SEED_JOURNALS", ROOT / "build" / "seeds"))

ENOUGH = {
    "operations ok": 20_000,
    "reads confirmed": 30_000,
    "replicas compared": 10_000,
    "changes watched": 6000,
    "snapshots received": 700,
    "power cuts": 700,
    "power cuts in the middle of a call": 80,
    "power cuts while starting": 50,
    "peers ended by CorruptionError": 10,
    "disks lost": 500,
    "disk rollbacks detected": 30,
    "unresponsive members removed": 100,
    "clusters bootstrapped with expect=": 200,
    "items acknowledged": 100,
    "writes rejected for lack of space": 40,
    "peers ended by StorageError": 30,
    "peers joined": 1000,
    "peers ended by RemovedError": 300,
    "frames lost": 6000,
    "frames repeated": 9000,
    "frames late": 1000,
    "stalls": 300,
    "transfers": 200,
    "leases kept alive": 1000,
    "leases expired": 1000,
    "leases revoked": 1000,
    "keys expired": 300,
    "leases renewed late": 200,
    "locks taken": 500,
    "progress notifications": 1000,
    "watches compacted": 100,
    "watches lagged": 100,
    "watchers up to date": 400,
    "outcomes settled as applied": 40,
    "outcomes settled as not applied": 30,
    "programs upgraded": 40,
    "clock_jumps": 60,
    "commands of evicted sessions": 2000,
}
"""The minimum counts for one part, about a quarter of the usual ones. With fewer events, it would prove little."""

TINY = {"chaos_s": "0.5", "peers": "1", "spares": "0", "clients": "1", "disaster": "none", "drills": "0"}


@pytest.mark.long
@pytest.mark.timeout(3 * 3600)
@pytest.mark.parametrize("part", range(PARTS), ids=lambda part: f"part{part + 1}")
def test_all_invariants_hold_for_many_seeds(part):
    """The seeds must pass, and together they must produce enough events of each kind."""
    first = FIRST_SEED + part * SEEDS_PER_PART
    seeds = range(first, first + SEEDS_PER_PART)
    journal = JOURNALS / fingerprint(Path(replikv.__file__).parent) / f"{seeds[0]}..{seeds[-1]}.jsonl"
    print(f"\nrecording results in {journal}", flush=True)  # noqa: T201
    counts = collections.Counter()
    failures = []
    with contextlib.closing(sweep(seeds, journal)) as results:
        for result in results:
            counts.update(result["counts"])
            if result["failure"] is not None:
                failures.append(result["failure"])
                print(failures[-1], flush=True)  # noqa: T201  # without waiting for the rest of the sweep

    assert [] == failures
    assert {} == {name: counts[name] for name, enough in ENOUGH.items() if counts[name] < enough}


def test_the_manual_reports_the_seeds_of_this_version():
    page = (ROOT / "docs" / "reliability.md").read_text("utf-8")

    assert f"--seeds {FIRST_RELEASE_SEED}..{FIRST_RELEASE_SEED + SEEDS - 1}" in page


@pytest.mark.slow
def test_an_interrupted_sweep_resumes_with_the_remaining_seeds(tmp_path):
    journal = tmp_path / "journal.jsonl"
    with contextlib.closing(sweep(range(1, 5), journal, TINY)) as results:
        before = list(itertools.islice(results, 2))
    with journal.open("ab") as file:
        file.write(b'{"seed": 4, "fail')  # as if the sweep had been killed during a write

    after = list(sweep(range(1, 5), journal, TINY))

    assert all(result in after for result in before)
    assert [1, 2, 3, 4] == sorted(result["seed"] for result in after)
    assert [1, 2, 3, 4] == sorted(json.loads(line)["seed"] for line in journal.read_text().splitlines())
    assert [None] * 4 == [result["failure"] for result in after]


@pytest.mark.slow
def test_a_resumed_sweep_still_reports_an_earlier_failure(tmp_path):
    journal = tmp_path / "journal.jsonl"
    [failed] = sweep([1], journal, TINY, bug="acknowledge-before-sync")

    assert failed["failure"].startswith("seed 1: durable before sent: ")
    assert [failed] == list(sweep([1], journal, TINY))


@pytest.mark.slow
def test_an_exception_in_the_simulator_fails_only_its_seed(tmp_path):
    results = list(sweep([1, 2], tmp_path / "journal.jsonl", TINY, bug="no-such-bug"))

    assert [True, True] == ["Traceback" in result["failure"] for result in results]


@pytest.mark.parametrize(
    ("source", "kept"),
    [
        ('"""New."""\nLIMIT = (1)  # why\n"""Its unit."""\ndef f():\n    """New."""\n    return "a"\n', True),
        ('LIMIT = 2\ndef f():\n    return "a"\n', False),
        ('LIMIT = 1\ndef f():\n    return "b"\n', False),
    ],
    ids=["docstrings and comments", "a constant", "a string"],
)
def test_only_a_change_to_the_code_discards_recorded_results(tmp_path, source, kept):
    module = tmp_path / "package" / "module.py"
    module.parent.mkdir()
    module.write_text('LIMIT = 1\ndef f():\n    """Old."""\n    return "a"\n')
    before = fingerprint(tmp_path)

    module.write_text(source)

    assert kept == (before == fingerprint(tmp_path))
