"""Divides the cases of a test between the tiers of the suite."""

from __future__ import annotations

import pytest
from hypothesis import settings


def slow(*values: object) -> object:
    """A case of ``parametrize`` that runs in the second tier."""
    return pytest.param(*values, marks=pytest.mark.slow)


def long(*values: object) -> object:
    """A case of ``parametrize`` that runs in the long tier."""
    return pytest.param(*values, marks=pytest.mark.long)


def examples(count: int) -> int:
    """``max_examples`` of a property test: ``count`` in the second tier, and a share of it in the first."""
    return max(2, count * settings().max_examples // 100)
