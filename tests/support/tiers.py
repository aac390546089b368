"""Divides the cases of a test between the tiers of the suite."""

from __future__ import annotations

import pytest


def slow(*values: object, id: str | None = None) -> object:  # noqa: A002  # named as in pytest.param
    """A case of ``parametrize`` that runs in the slow tier."""
    return pytest.param(*values, id=id, marks=pytest.mark.slow)


def long(*values: object, id: str | None = None) -> object:  # noqa: A002  # named as in pytest.param
    """A case of ``parametrize`` that runs in the long tier."""
    return pytest.param(*values, id=id, marks=pytest.mark.long)


def assign_tiers(cases: list[pytest.Function]) -> None:
    """Apply the ``fast_cases`` and ``portable`` markers to all the cases of one test function.

    Raises ValueError if ``fast_cases`` names a case that does not exist, or that has its own tier.
    """
    if marker := cases[0].get_closest_marker("fast_cases"):
        unmarked = {
            case.callspec.id: case
            for case in cases
            if not (case.get_closest_marker("slow") or case.get_closest_marker("long"))
        }
        fast = marker.args or list(unmarked)[: marker.kwargs["first"]]
        if unknown := set(fast) - unmarked.keys():
            raise ValueError(f"fast_cases names {sorted(unknown)}, but must choose from {list(unmarked)}")
        for name in unmarked.keys() - fast:
            unmarked[name].add_marker("portable")
    for case in cases:
        if case.get_closest_marker("portable"):
            case.add_marker("slow")
