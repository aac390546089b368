"""Divides the cases of a test between the tiers of the suite."""

import pytest


def slow(*values: object, id: str | None = None) -> object:  # noqa: A002  # named as in pytest.param
    """A case of ``parametrize`` that runs in the slow tier."""
    return pytest.param(*values, id=id, marks=pytest.mark.slow)


def long(*values: object, id: str | None = None) -> object:  # noqa: A002  # named as in pytest.param
    """A case of ``parametrize`` that runs in the long tier."""
    return pytest.param(*values, id=id, marks=pytest.mark.long)


def assign_tiers(cases: list[pytest.Function]) -> None:
    """Apply the ``slow_cases``, ``fast_cases`` and ``portable`` markers to all the cases of one test function.

    Raises ValueError if a marker names a case that its tier does not have.
    """
    in_ci = [case for case in cases if not case.get_closest_marker("long")]
    slow_cases = [case for case in in_ci if case.get_closest_marker("slow")]
    fast_cases = [case for case in in_ci if case not in slow_cases]
    if marker := cases[0].get_closest_marker("slow_cases"):
        for case in _all_except(slow_cases, *marker.args, **marker.kwargs):
            case.add_marker("long")
    if marker := cases[0].get_closest_marker("fast_cases"):
        for case in _all_except(fast_cases, *marker.args, **marker.kwargs):
            case.add_marker("portable")
    for case in cases:
        if case.get_closest_marker("portable"):
            case.add_marker("slow")


def _all_except(
    cases: list[pytest.Function], *ids: str, first: int | None = None, every: int = 1
) -> list[pytest.Function]:
    by_id = {case.callspec.id: case for case in cases}
    kept = ids or list(by_id)[:first:every]
    if unknown := set(kept) - by_id.keys():
        raise ValueError(f"the marker names {sorted(unknown)}, but must choose from {list(by_id)}")
    return [case for name, case in by_id.items() if name not in kept]
