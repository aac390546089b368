"""Ranges of keys: bounds, prefixes, and continuing after a key."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replikv.machine.ranges import KeyRange
from replikv.machine.sorted_keys import SortedKeys

KEYS = ["", "a", "a/", "a/b", "a0", "b", "\ud7ff", "\ue000", "\U0010ffff", "\U0010ffffa", "\U0010ffff\U0010ffff"]
some_key = st.sampled_from(KEYS)


def sorted_keys() -> SortedKeys:
    keys = SortedKeys()
    for key in KEYS:
        keys.add(key)
    return keys


@given(
    start=some_key,
    stop=st.none() | some_key,
    prefix=some_key,
    after=st.none() | some_key,
    reverse=st.booleans(),
    limit=st.integers(0, 12),
)
def test_select_matches_a_brute_force_filter(
    start: str, stop: str | None, prefix: str, after: str | None, reverse: bool, limit: int
) -> None:
    """The filter applies start <= key < stop, the prefix and ``after`` to every key."""
    wanted = KeyRange(start, stop, prefix)
    inside = [key for key in KEYS if key >= start and (stop is None or key < stop) and key.startswith(prefix)]
    assert inside == [key for key in KEYS if key in wanted]
    assert len(inside) == wanted.count(sorted_keys())
    if after is not None and after not in inside:
        return  # scans go on behind keys that they have seen
    behind = [key for key in inside if after is None or (key < after if reverse else key > after)]
    expected = sorted(behind, reverse=reverse)[:limit]

    assert expected == wanted.select(sorted_keys(), limit, after=after, reverse=reverse)


@pytest.mark.parametrize("prefix", ["\U0010ffff", "\U0010ffff\U0010ffff"])
def test_a_prefix_of_maximum_code_points_has_no_upper_bound(prefix: str) -> None:
    """No string sorts after all the strings that start with such a prefix."""
    assert KeyRange(prefix=prefix).stop is None
