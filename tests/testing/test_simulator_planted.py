"""The simulator detects each planted bug of the catalogue within the number of seeds that its entry states."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from replikv.testing.simulator.planted import CATALOGUE, find
from replikv.testing.simulator.planted.catalogue import planted
from replikv.testing.simulator.simulation import run

QUICK = (
    "acknowledge-before-sync",
    "admit-a-peer-that-has-lost-its-disk",
    "apply-before-it-is-durable",
    "count-half-as-a-majority",
    "elect-by-one-vote",
    "forget-the-position-in-a-snapshot",
    "found-with-any-that-are-enough",
    "store-a-received-snapshot-without-its-end",
    "take-equal-arguments-for-one-cluster",
    "tell-no-previous-value",
)
"""Bugs that are detected fast enough for the short run."""


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("name", QUICK)
def test_a_planted_bug_is_detected(name: str) -> None:
    """A planted bug is detected, and removed afterwards."""
    report = find(name, range(2, 5))

    assert report is not None
    assert find(name, []) is None


@pytest.mark.interpreted
def test_every_bug_can_be_planted() -> None:
    """Patches name their targets by string, so a rename would otherwise go unnoticed until the long run."""
    for name in CATALOGUE:
        with planted(name):
            pass


@pytest.mark.long
@pytest.mark.parametrize("name", sorted(CATALOGUE))
def test_each_planted_bug_is_detected(name: str) -> None:
    """Each bug is detected within its number of seeds, and the same run succeeds without it."""
    report = find(name)

    assert report is not None, f"none of {CATALOGUE[name].seeds} seeds detects: {CATALOGUE[name].description}"
    assert run(report.options).failure is None


def test_the_catalogue_describes_each_bug() -> None:
    """Each entry has a description and a number of seeds, and the page has the number of entries."""
    page = " ".join((Path(__file__).parents[2] / "docs" / "reliability.md").read_text("utf-8").split())
    assert f"a catalogue of {len(CATALOGUE)} bugs" in page
    assert f"detect {sum(not bug.options for bug in CATALOGUE.values())} of them" in page
    assert [] == [
        bug.name
        for bug in CATALOGUE.values()
        if not bug.description.endswith(")") and not bug.description.endswith(".")
    ]
    assert all(0 < bug.seeds <= 100 for bug in CATALOGUE.values()), os.linesep.join(CATALOGUE)
